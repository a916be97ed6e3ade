"""Score a model on cases, one row for each, and write and read the tables of results."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
