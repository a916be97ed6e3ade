"""Re-exports the public names of `medvid_core` for ``__init__.pyi``, since lazy_loader takes only relative imports."""

from typing import TYPE_CHECKING

import medvid_core

if TYPE_CHECKING:
    from medvid_core import *  # noqa: F403
else:
    __getattr__ = medvid_core.__getattr__
