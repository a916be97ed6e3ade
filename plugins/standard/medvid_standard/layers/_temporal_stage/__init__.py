"""The temporal stage, which corrects the masks of single frames with those of their neighbours.

- ``views`` bends even and odd frames apart, before the network sees them.
- ``cues`` reduces pictures and masks to what the stage looks at.
- ``stage`` is the network, for clips, whole videos and streams.
- ``examples`` makes disturbed clips, and ``fitting`` trains the stage on them.
"""

CLIP_FRAMES, LEAST_FRAMES = 16, 4
"""The length of the clips that the stage learns from, and the length of the shortest video that is of use."""
