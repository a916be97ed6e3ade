"""A page on which to try a model, and routes through which programs call it."""
