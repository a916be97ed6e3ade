"""Write a model as ONNX, with a script that runs it without PyTorch."""

TOLERANCE = 1e-4
"""Largest difference from PyTorch that is taken for rounding, see `medvid_deploy.export.predict.difference`."""
