"""How pulse differs from unet."""

from torch import nn


def change(network: nn.Module) -> None:
    """Edit the network, which has its pretrained weights already. Put your idea in place of this example."""
    for name, layer in list(network.named_modules(remove_duplicate=False)):
        if isinstance(layer, nn.ReLU | nn.GELU | nn.SiLU):
            network.set_submodule(name, nn.Mish())
        elif isinstance(layer, nn.Dropout):
            network.set_submodule(name, nn.Dropout(0.05))
