"""Switch a network to evaluation mode, and find the layers whose mode the user has set on purpose.

There are two kinds of these: dropout that stays on in prediction, and frozen layers that stay in ``eval()`` in
training.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from torch import nn


@contextmanager
def set_to_evaluation(network: nn.Module, keeps_dropout: bool = False) -> Iterator[None]:
    """Context manager for evaluation mode, which restores each layer's mode. See `set_to_prediction` for dropout."""
    with ExitStack() as stack:
        for module in network.modules():
            stack.callback(setattr, module, "training", module.training)
        if keeps_dropout:
            set_to_prediction(network)
        else:
            network.eval()
        yield


def set_to_prediction(network: nn.Module) -> None:
    """Put a network into evaluation mode, except for the layers of `find_active_dropout`."""
    dropout = find_active_dropout(network)
    network.eval()
    for layer in dropout:
        layer.train()


def find_active_dropout(network: nn.Module) -> list[nn.Module]:
    """Return the layers that a user set to training mode within an evaluating network, as for Monte Carlo dropout.

    Only layers without weights or statistics count, and attention and recurrent layers, which have built-in dropout.
    """
    if network.training:
        return []
    layers = [layer for parent in network.modules() if not parent.training for layer in parent.children()]
    return [layer for layer in layers if layer.training and _may_be_dropout(layer)]


def _may_be_dropout(layer: nn.Module) -> bool:
    return isinstance(layer, nn.MultiheadAttention | nn.RNNBase) or not layer.state_dict()


def find_fixed_layers(network: nn.Module) -> set[str]:
    """Return the names of the layers that were set to ``eval()`` on purpose: frozen modules, and single leaf layers.

    The mode alone is not enough, since libraries return whole pretrained networks in evaluation mode.
    """
    fixed: set[nn.Module] = set()
    for module in network.modules():
        if module.training:
            fixed.update(_list_leaves_set_to_eval(module))
        elif _is_frozen(module):
            fixed.update(module.modules())
    return {name for name, layer in network.named_modules() if layer in fixed and not layer.training}


def _list_leaves_set_to_eval(module: nn.Module) -> list[nn.Module]:
    """List the leaf layers of a module that were set to ``eval()`` one by one, such as a frozen BatchNorm.

    A trainable convolution or linear layer among them shows that all were merely taken from a pretrained network.
    """
    eval_leaves = [child for child in module.children() if not child.training and not list(child.children())]
    weights = [weight for layer in eval_leaves for weight in layer.parameters()]
    is_from_pretrained = any(weight.requires_grad and weight.ndim > 1 for weight in weights)
    return [] if is_from_pretrained else eval_leaves


def _is_frozen(module: nn.Module) -> bool:
    weights = list(module.parameters())
    return bool(weights) and not any(weight.requires_grad for weight in weights)
