"""MediViSTA-SAM (Kim et al., 2023 and 2025) as a medvid plugin, written anew from its published description."""

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)

__version__ = "0.10.0"
THREAD_SAFE = True  # its readers and metrics may run beside the network
