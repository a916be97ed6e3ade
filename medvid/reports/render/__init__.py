"""Rendering of text, tables, plots and videos, independent of runs and their files."""
