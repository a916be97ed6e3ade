"""Published encoders as backbones.

- ``catalogue.py``: the encoders and the clips they expect; ``weights.py``: their published files and terms
- ``framing.py``: how each crops and resizes; ``backbones/``: the networks; ``importer.py``: how files are loaded
- ``features.py``: an encoder under a head, frozen or not, and the cache of its features
- ``probe.py``, ``attentive.py``, ``segmenter.py``: the heads; ``studies.py``: several views as one case
- ``pretrain/``: learning without labels; ``answers.py``: what EchoPrime and PanEcho answer by themselves
"""

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)

__version__ = "0.10.0"
THREAD_SAFE = True  # its readers and metrics may run beside the network
