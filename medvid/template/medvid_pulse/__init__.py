"""A medvid plugin."""
