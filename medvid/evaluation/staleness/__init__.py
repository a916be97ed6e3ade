"""Decide whether a stored result can be reused, or is stale because its inputs have changed. Start at `check`."""
