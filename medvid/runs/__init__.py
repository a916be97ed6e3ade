"""Readers for the parts of a run's folder, and of its model's description, that plugins do not need."""
