"""From a case to a batch: readers, clip sampling and the loader."""

import lazy_loader

PREFETCH = 2
"""The number of batches that each loader worker prefetches."""

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
