"""Vivim (Yang et al., IEEE TCSVT 2025) as a medvid plugin, written anew from its published description."""

__version__ = "0.10.0"
THREAD_SAFE = True  # this plugin's readers and metrics may run in threads while the network runs
