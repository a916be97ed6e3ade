"""From a data set to the cases of a run: the index, patients, pseudonyms, and the split into parts."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
