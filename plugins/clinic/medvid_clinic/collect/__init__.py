"""Build a manifest from a hospital's DICOM export: classify the files, group them into studies, and join labels."""
