"""Data augmentation for training clips. One augmentation, with the parameters sampled for a clip, is a
`ClipAugmentation`.

- ``sampling.py``: samples which augmentations a clip gets, and defines their order
- ``movements.py``, ``anatomy.py``, ``sectors.py``, ``scanners.py``, ``colours.py``: the parameters and the formula of
  each augmentation
- ``on_host.py``, ``on_device.py``: the image operations that these formulas use, in OpenCV and in PyTorch
- ``device_distance.py``, ``device_hull.py``: the distance transform and the convex hull of ``on_device.py``
- ``clips.py``: augments one clip on the CPU
- ``packing.py``: packs a batch with its parameters, for `medvid.training.feeding.augmenter` to augment on a GPU
"""
