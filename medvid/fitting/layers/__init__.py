"""Layers that are fitted after training. Plugin authors import them from ``medvid_standard.layers``."""
