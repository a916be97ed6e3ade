"""Point, box and mask prompts for segmentation: reading them from a file, and propagating them through a video."""
