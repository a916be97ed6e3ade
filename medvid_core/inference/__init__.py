"""Sliding-window inference: run a model over the windows of a whole video, and blend its predictions."""
