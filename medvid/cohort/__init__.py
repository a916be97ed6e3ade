"""From a data set to the cases of a run: indexing, patient identity, pseudonyms, and train/val/test splits."""
