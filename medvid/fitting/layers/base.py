"""The base of the layers that are fitted after training."""

from torch import nn


class FittedLayer(nn.Module):
    """A layer that is not trained by the training loop. A step of `medvid.fitting` sets its tensors afterwards."""

    is_fit_requested = False

    def after_training(self, session: object) -> None:
        """Request the fitting step. A subclass that fits itself overrides this, as any layer of a plugin may."""
        self.is_fit_requested = True
