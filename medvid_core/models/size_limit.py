"""Protect the loading of a model against a file that describes a huge network."""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from medvid_core.errors import CheckpointError


@contextmanager
def limit_model_size(num_tensors: int, file_bytes: int) -> Iterator[None]:
    """Stop the construction of a network far larger than its model file, before its weights are initialised.

    The file declares the widths and the numbers of layers, and may come from an untrusted source. The limits are
    generous, because some networks are built by pruning a larger one.

    Args:
        num_tensors: the number of tensors that the network should have.
        file_bytes: the size of its files.

    Raises:
        CheckpointError: the network exceeds the limits.
    """
    max_parameters = 2 * num_tensors + 2000
    max_bytes = 4 * file_bytes + 2**31
    num_parameters = 0
    num_bytes = 0

    def count_parameter(module: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
        nonlocal num_parameters, num_bytes
        if parameter is not None:
            num_parameters += 1
            num_bytes += parameter.nbytes
        if num_parameters > max_parameters or num_bytes > max_bytes:
            raise CheckpointError("the network that it describes is far larger than the weights that it holds.")

    hook = register_module_parameter_registration_hook(count_parameter)
    try:
        yield
    finally:
        hook.remove()
