"""From a hospital export to a manifest: what each file is, whose study it belongs to, and its labels."""

INCLUDABLE = ("colour", "stress", "short", "other")
"""Cines that are used only on request; ``other`` stands for modalities other than ultrasound."""
