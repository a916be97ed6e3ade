"""Manual annotations of one frame: outlines, boxes and clicks.

- ``marks``: an `ObjectMark` annotates one object on one frame.
- ``drawing``: a `Drawing` holds all annotations of one frame.
- ``layering``: operations that must keep the pixels which an overlapping class hides.
- ``merge``: combines two drawings of the same frame.
- ``hashes``: detects whether a drawing has changed.
"""

from medvid_annotate.drawings.drawing import Drawing
from medvid_annotate.drawings.marks import ObjectMark, Track

__all__ = ["Drawing", "ObjectMark", "Track"]
