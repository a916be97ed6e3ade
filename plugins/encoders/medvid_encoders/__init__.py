"""Pretrained image and video encoders (foundation models) as backbones, with heads for medvid's tasks.

- ``catalogue.py``: the encoders and the clips they expect; ``weights.py``: their published checkpoints and licences
- ``framing.py``: each encoder's cropping and resizing; ``backbones/``: the networks; ``importer.py``: loading weights
- ``features.py``: the base class of an encoder with a head, frozen or not, and the cache of its features
- ``probe.py``, ``attentive.py``, ``segmenter.py``: the heads; ``studies.py``: several views as one case
- ``pretrain/``: self-supervised pretraining; ``answers.py``: the published predictions of EchoPrime and PanEcho
"""

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)

__version__ = "0.10.0"
THREAD_SAFE = True  # its readers and metrics may run beside the network
