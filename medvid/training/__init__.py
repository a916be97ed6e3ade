"""How a run begins, resumes and ends.

`request` turns the user's options into settings and initial weights. `trainer.train` then calls `setup` (with
`pretrained`, `resume` and `advice`), the core's loop (`medvid_core.training.loop`), and `finish`.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
