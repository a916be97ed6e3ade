"""Adapters of public data sets."""
