"""Semi-supervised learning from videos without masks: the mean teacher and its augmentation."""
