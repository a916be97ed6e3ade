"""Masks in any layout: which frame each belongs to, and which class each value means. Start with ``matching.py``."""
