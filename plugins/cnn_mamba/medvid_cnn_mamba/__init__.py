"""CNN-Mamba as a medvid plugin: a design of our own, after the idea of an unpublished project."""

__version__ = "0.10.0"
THREAD_SAFE = True  # this plugin's readers and metrics may run in threads while the network runs
