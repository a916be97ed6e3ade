"""The format COCO: ``reader`` reads a file, ``shapes`` its objects, and ``videos`` joins images to videos."""

from medvid_standard.annotations.coco.reader import read, recognises

__all__ = ["read", "recognises"]
