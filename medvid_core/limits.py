"""Size limits on inputs. A file that exceeds one is rejected before it costs time or memory.

docs/reference/file-formats.md lists them.
"""

FRAME_PIXELS = 36_000_000
"""Pixels of one frame or mask: just above those of 8K video, 8192 x 4320."""

FRAMES = 10_000_000
"""Frames of one video: 46 hours at 60 frames a second."""

PACKING = 10
"""How many times larger than its archive a file of weights may be: trained weights hardly shrink."""

NESTING = 32
"""Levels of a YAML or JSON file that people write."""

YAML_NODES = 100_000
"""Values in a YAML file, with its aliases expanded."""

GRID_POINTS = 10_000
"""Combinations of settings that one cross-validation searches over."""
