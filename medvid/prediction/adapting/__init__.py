"""Test-time normalisation and label-free quality estimation, for videos from other scanners than those of training.

- After training, ``fitting`` stores the appearance statistics of the training videos as a `AppearanceStatistics`
  (``form``). ``appearance`` measures them for one video.
- Before the network, ``timeline`` cuts a video into temporal segments (``stretches``), and ``matching`` normalises each
  to those statistics with a `Warp` (``warp``). If the network's confidence is low, ``choosing`` also tries the segment
  unchanged, flipped and rotated.
- After the network, ``quality`` estimates the Dice of the masks, and ``judging`` flags the unreliable ones.
- ``changes`` simulates other scanners, to fit that estimate and for the robustness test in the report.
- ``levels`` and ``reading`` normalise the intensity range and the orientation of files, and ``unusable`` warns of input
  that no normalisation can repair.

The script that medvid-deploy exports runs unchanged copies of most of these modules without PyTorch. So they read a
block's probabilities with ``np.asarray``, and they follow the rules for imports in ``shipping.py`` of medvid-deploy.
"""
