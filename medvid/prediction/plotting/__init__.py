"""The charts of a prediction, and its figure for a notebook."""
