"""The interface through which a plugin changes what a training step learns from, as in semi-supervised training."""

from collections.abc import Mapping

from medvid_core.data.cases import Batch
from medvid_core.data.sampling import ChosenClip


class TrainingMethod:
    """Chooses clips for a step, and changes its batch. This base class does neither.

    A plugin returns a subclass from the hook ``medvid_method``. A checkpoint holds nothing of it. For a run to resume
    exactly, both methods may therefore depend only on their arguments, the settings and the session's networks.
    """

    def choose_clips(self, step: int) -> Mapping[int, ChosenClip]:
        """Return the clips that replace regularly sampled ones in a step, counted from 0.

        The keys are positions in the whole batch, below ``session.batches.batch_size``. Every process must return the
        same clips. The loader calls this some steps ahead, so the result cannot depend on the weights.
        """
        return {}

    def change_batch(self, batch: Batch, step: int) -> Batch:
        """Return a micro-batch as the network and the loss should get it. Leave the given tensors unchanged.

        The batch is normalised and on the device. PyTorch's generators are seeded from the step, so you may draw from
        them. With ``train.shard``, all processes must call a network equally often.
        """
        return batch
