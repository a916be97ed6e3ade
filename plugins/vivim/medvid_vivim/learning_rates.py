"""The learning rates of Vivim's methods, presets and candidate networks. Imports no torch."""

PUBLISHED_LR = 1e-4
"""The initial rate of the paper, the released code and the ovarian extension."""

PUBLISHED_FINAL_LR = 1e-6
"""The rate at the end of their cosine schedule."""

SEGFORMER_FINE_TUNING_LR = 2e-4
"""AdamW's rate when ``preset=auto`` fine-tunes the published network from SegFormer's weights."""

SHORT_RUN_LR = 2e-3
"""The rate of the ``small`` preset (Adam), and of the shortened methods and the ConvNeXt candidates (Muon)."""

TINY_PRESET_LR = 1e-2
"""The rate of the ``tiny`` preset, which trains a very small network."""

CONVNEXT_LR_SCALE = 0.15
"""The factor on the rate for a pretrained ConvNeXt encoder."""

WIDE_LAYERS_LR_SCALE = 0.1
"""The factor on the rate for the two widest encoder levels in a shortened method."""
