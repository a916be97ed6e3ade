"""``preset=auto``: a survey of the data, rules that follow from it, and the network that the time pays for."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
