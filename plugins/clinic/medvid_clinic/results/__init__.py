"""Predictions as DICOM objects for the PACS: ``predict --format dicom``. Start reading at `writer`."""
