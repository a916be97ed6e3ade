"""Parsers for the settings, rows and columns of a manifest. `medvid_standard.datasets.manifest` builds the index."""
