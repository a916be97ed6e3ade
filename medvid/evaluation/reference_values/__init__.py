"""Compare a model's measurements with reference values in the data. Start at `comparison`."""
