"""Layers that are fitted after training. Plugin authors import them from the `layers` of medvid-standard."""
