"""The JSON format of Label Studio.

``reader`` reads a file. ``media`` finds what a task shows, and ``regions`` what was drawn on it. ``shapes``, ``tracks``
and ``tags`` convert the regions of images, those of videos, and the labels without a region.
"""

from medvid_standard.annotations.label_studio.reader import read, recognises

__all__ = ["read", "recognises"]
