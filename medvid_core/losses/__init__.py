"""The interface of losses. The losses themselves come from plugins."""

from medvid_core.losses.base import ChecksTraining, Loss, build_loss, segmentation_output

__all__ = ["ChecksTraining", "Loss", "build_loss", "segmentation_output"]
