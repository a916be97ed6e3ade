"""Directory layouts that are read without a manifest, and the synthetic (phantom) data sets: one module for each."""
