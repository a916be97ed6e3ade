"""Data set adapters. Each turns one directory layout into an `Index` of cases, opening as few files as possible.

Every adapter has a config dataclass, ``can_read(root)`` (file names only) and ``index(root, config)``. Reading frames
is the job of `medvid_core.data.readers`.

The adapters are ``manifest.py``, whose helpers are in ``manifest_parts/``, and the modules in ``layouts/``. They share
``masks/``, which matches masks to frames, and the other modules here, which find and list clips.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
