"""What most medvid runs need: data, losses, metrics, reports and commands."""

import medvid_core  # noqa: F401  (it serves the old import paths of this package too)

__version__ = "0.8.0"
