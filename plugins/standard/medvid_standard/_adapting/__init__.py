"""Make a model hold on the videos of other scanners, and say when it does not.

- After training, ``fitting`` records the `TrainingForm` (``form``) from the ``appearance`` of the training videos.
- Before the network, ``matching`` brings a video into that form, and ``orientation`` turns it if the network asks for
  that. Both describe the new pixels as a `Warp` (``warp``).
- After the network, ``quality`` estimates the Dice of the masks.
- ``changes`` imitates other scanners, to fit that estimate and to show in the report where a model breaks.
"""
