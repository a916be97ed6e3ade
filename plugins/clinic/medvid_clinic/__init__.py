"""Clinical workflow: manifests from a hospital's DICOM export, public data sets, and DICOM results for the PACS."""

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)

THREAD_SAFE = True  # its readers and metrics may run beside the network
