"""Push a model and its card to a hub, and pull it from there."""
