"""What most medvid runs need: data, losses, metrics, reports and studies."""

__version__ = "0.2.0"
