"""Initialise a run's network from pretrained weights: a model file of medvid, or weights published elsewhere.

- ``network.py``: `build_initial_network`, the entry point
- ``loading.py``: loads each kind of file
- ``inheriting.py``: which calibration, thresholds and other fits of a model file the run keeps
- ``frozen.py``: the weights that training leaves unchanged
"""
