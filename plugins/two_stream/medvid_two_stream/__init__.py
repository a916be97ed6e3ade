"""Two-stream 3D networks of walking people as a medvid plugin."""

__version__ = "0.10.0"

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)

THREAD_SAFE = True  # its readers and metrics may run beside the network
