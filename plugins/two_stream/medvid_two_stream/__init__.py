"""Two-stream 3D networks for gait classification, as a medvid plugin."""

__version__ = "0.10.0"

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)

THREAD_SAFE = True  # this plugin's readers and metrics may run in threads while the network runs
