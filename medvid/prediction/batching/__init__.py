"""Batched inference that keeps a GPU busy, with the windows of one long video or of several short ones."""
