"""The format of CVAT.

``reader`` reads a file, and ``tasks`` its description of the videos. ``tracks`` finds what an annotator meant by a
track, and ``frames`` puts the result on the frames of the video.
"""

from medvid_standard.annotations.cvat.reader import read, recognises

__all__ = ["read", "recognises"]
