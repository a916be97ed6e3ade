"""Anomaly detection without frame labels: the distance of appearance and motion to a memory bank of normal examples.

Appearance is compared patch by patch (Roth et al., PatchCore, CVPR 2022), and motion by a few velocities (Reiss and
Hoshen, AI-VAD, 2022). anomalib has both, but needs Lightning, and its AI-VAD needs a person detector.

Time is measured in "ticks": one tick is the typical interval between the analysed frames of the training videos.
"""
