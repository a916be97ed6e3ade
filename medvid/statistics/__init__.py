"""Statistical methods on plain arrays, independent of runs and their files."""
