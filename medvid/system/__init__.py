"""The machine on which a command runs: its devices, its environment, and the folder of a new run."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
