"""The largest inputs that only this package reads; those of the core are in `medvid_core.limits`.

docs/reference/file-formats.md lists them.
"""

TABLE_ROWS = 10_000_000
TABLE_COLUMNS = 200_000

TABLE_BYTES = 2**30
"""Size of the file of a table; for a workbook, unpacked."""

PROMPTS = 1_000_000
"""Points, boxes and masks in one file of prompts."""

PROMPT_POINTS = 2_000
"""Points of one class in one frame: a network compares each with every other."""

GRID_POINTS = 10_000
"""Combinations of settings that one cross-validation searches over."""
