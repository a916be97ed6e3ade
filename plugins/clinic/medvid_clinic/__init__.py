"""From a hospital's export to results in its viewer."""

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)
