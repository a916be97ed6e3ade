"""From a hospital export to a manifest: what each file is, whose study it belongs to, and its labels."""
