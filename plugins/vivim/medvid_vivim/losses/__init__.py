"""Vivim's losses: the structure loss, with or without the terms of the edge branch."""

from medvid_core.losses import Loss, segmentation_output
from medvid_core.specs import OutputSpec
from medvid_vivim.config import StructureLossConfig
from medvid_vivim.losses.joint import PaperEdgeLoss, ReleasedEdgeLoss
from medvid_vivim.losses.regressor import Regressor
from medvid_vivim.losses.structure import StructureLoss


def build_structure(config: StructureLossConfig, outputs: tuple[OutputSpec, ...]) -> Loss:
    """Make the loss for the one segmentation output.

    Raises:
        ConfigError: there is not exactly one segmentation output, or the released edge terms are requested for several
            classes.
        CheckpointError: the regressor's file cannot be read, or contains no regressor.
    """
    structure = StructureLoss(config, segmentation_output(outputs))
    if config.edge == "none":
        return structure
    regressor = Regressor.read(config.regressor) if config.regressor else None
    if config.edge == "released":
        return ReleasedEdgeLoss(structure, regressor)
    return PaperEdgeLoss(structure, regressor)
