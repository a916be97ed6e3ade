"""The random changes of training clips.

- ``drawing.py``: which changes a clip gets, and in what order
- ``movements.py``, ``anatomy.py``, ``scanners.py``, ``colours.py``: the parameters and the formula of each change
- ``on_host.py``, ``on_device.py``: the image operations of these formulas, in OpenCV and in PyTorch
- ``clips.py``: applies the changes to one clip on the CPU
- ``packing.py``: lays out a batch with its changes, which `medvid.training.feeding.augmenter` applies on a GPU
"""
