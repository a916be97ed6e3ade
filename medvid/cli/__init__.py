"""The command ``medvid-run``: one small module per sub-command. Nothing heavy is imported before it is needed."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
