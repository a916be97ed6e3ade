"""MONAI's baselines, losses and metrics for medvid, and an example of how to wrap a library.

``plugin.py`` declares the components and ``config.py`` their settings. Neither imports MONAI, so that listing plugins
stays quick. ``network.py``, ``losses.py`` and ``metrics.py`` translate between medvid's videos and MONAI's images.
"""
