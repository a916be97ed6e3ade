"""Predictions as tables that the scripts of CardioBench (arXiv 2510.00520) can score."""
