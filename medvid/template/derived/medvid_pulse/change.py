"""How pulse differs from unet."""

from torch import nn


def change(network: nn.Module, elu_alpha: float) -> None:
    """Edit the network, which has its pretrained weights already. Put your idea in place of this example.

    Each setting that plugin.py adds arrives as a keyword argument.
    """
    for name, layer in list(network.named_modules(remove_duplicate=False)):
        if isinstance(layer, nn.ReLU | nn.GELU | nn.SiLU):
            network.set_submodule(name, nn.ELU(elu_alpha))
        elif isinstance(layer, nn.Dropout):
            network.set_submodule(name, nn.Dropout(0.05))
