"""Probabilities that can be acted on: their calibration, thresholds, predictive values and net benefit."""
