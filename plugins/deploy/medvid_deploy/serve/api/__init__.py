"""The routes through which programs call a model."""
