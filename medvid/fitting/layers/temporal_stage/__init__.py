"""The temporal stage: temporal refinement of per-frame masks with the masks of neighbouring frames.

- ``cues`` reduces images and masks to the stage's low-resolution input features.
- ``stage`` is the network, which computes the weights of each frame's ``neighbours``.
- ``fade_out`` reduces these weights where the masks move too much, and ``blending`` applies them.
- ``whole_video`` runs the stage over a video of any length.
- ``views`` warps frames for the stages of release 0.5.0.
"""

CLIP_FRAMES = 16
"""The length of the stage's training clips."""

MIN_VIDEO_FRAMES = 4
"""Shorter videos are not used to train the stage."""

VALIDATION_CLIP_RATIO = 0.5
"""The number of clips that are segmented to validate the stage, per training clip."""
