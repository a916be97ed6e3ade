"""Vivim (Yang et al., IEEE TCSVT 2025) as a medvid plugin, written anew from its published description."""

__version__ = "0.10.0"
THREAD_SAFE = True  # its readers and metrics may run beside the network
