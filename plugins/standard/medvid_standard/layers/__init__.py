"""Layers that several plugins build on: networks over a sequence, and one head per output."""
