"""Experiments that consist of several training runs: cross-validation and model comparison."""
