"""Decode video files and find the ultrasound sector. The core reaches both through the hooks in `medvid.builtin`."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
