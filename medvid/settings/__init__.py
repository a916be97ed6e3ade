"""Read settings from the command line and from files, and merge them with presets and defaults."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
