"""Register a custom network for a new or a stored run, and save and load models.

medvid's files hold weights and the model's name, but no code. So the user passes a custom network again to use its
weights, and it must be registered under the name that the file has. Each function returns a context manager:

    `register_model_temporarily`    for a new run; it chooses a name
    `register_model_for_weights`    to start from stored weights; a derived model may take those of its base model
    `register_trained_model`        to use a stored model as it is; a derived model must be the stored one

A *derived* model is the `ModelSpec` that `medvid.derive` returns: an installed *base* model with another recipe, or
with a ``change`` to its network. A *plain* module is a user's ``nn.Module`` that medvid has not built.
"""

import os
import warnings
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim.swa_utils import AveragedModel

from medvid.hub.published import choose_model_file, warn_if_unfinished
from medvid.own.components import register_loss
from medvid.own.derivation import has_functions
from medvid.own.fingerprints.model_files import fingerprint_model, require_same_network
from medvid.own.naming import choose_free_name
from medvid.own.network import CustomNetwork, Network, describe_unclear_heads, make_trial_batch, set_to_evaluation
from medvid.own.probing import describe_foreign_parameters, describe_probabilities
from medvid.own.reloading import require_tensor_state
from medvid.own.specs import DISTRIBUTION, is_custom_name, register_temporarily
from medvid_core.errors import ConfigError
from medvid_core.io import checkpoint
from medvid_core.models import build, loading, saving
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import normalise_name, registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec

CLIPS_INFO = "_medvid_info"
"""The attribute in which `medvid.clips` stores a `ModelInfo` on a plain module. Copies of the module inherit it."""

_WRAPPERS = (nn.DataParallel, nn.parallel.DistributedDataParallel, AveragedModel)

_INNER_MODULE_NAMES = {"_orig_mod", "_checkpoint_wrapped_module"}
"""The wrappers of torch.compile and of activation checkpointing keep the module under these names."""


def register_model_temporarily(
    model: Network | str | None, name: str = "", out: Path | None = None, row: Path | None = None
) -> AbstractContextManager[str | None]:
    """Return a context manager that makes a model available in the registry, and yields its name.

    Args:
        model: what the user passed. A name or None is yielded as it is.
        name: the name to register it under. By default, one is chosen.
        out: the folder of a cross-validation or a comparison. The model keeps the name that it has there.
        row: the folder of its row in a comparison, if other rows have other models.

    Raises:
        ConfigError: ``model`` is not a name, a module, a spec or a function that builds a module.
    """
    if isinstance(model, str | None):
        return nullcontext(model)
    is_installed_spec = any(model is spec for spec in registry().specs(ModelSpec))
    if isinstance(model, ModelSpec) and is_installed_spec:  # it needs no registration
        return nullcontext(registry().name_of("model", model))
    if isinstance(model, CustomNetwork):
        model = model.network
    if hasattr(model, "medvid"):  # medvid sets this attribute on the networks that it builds
        raise ConfigError(
            "medvid has built this model. To go on from it, save it with save_model, and give weights=FILE."
        )
    if not callable(model) and not isinstance(model, ModelSpec):
        raise ConfigError(
            f"model has the type {type(model).__name__}. Give a name, such as 'unet', a module, or a function that "
            "builds one. list_models() has the names that plugins offer."
        )
    if isinstance(model, ModelSpec) and _is_derived(model):
        return _register_derived_model(model, out, row)
    return register_temporarily("model", name or choose_free_name("model", model, out, row), model)


def _is_derived(spec: ModelSpec) -> bool:
    return bool(spec.base)


@contextmanager
def _register_derived_model(model: ModelSpec, out: Path | None, row: Path | None) -> Iterator[str]:
    """Register a derived model under its own name, together with the loss functions in its recipe."""
    with ExitStack() as stack:
        if has_functions(model.overrides.get("loss.name")):
            loss_name = stack.enter_context(register_loss(model.overrides["loss.name"], out, row))
            model = replace(model, overrides={**model.overrides, "loss.name": loss_name})
        yield stack.enter_context(register_temporarily("model", model.name, model))


def register_model_for_weights(
    stored: os.PathLike[str] | str, model: Network | str | None, out: Path | None = None
) -> AbstractContextManager[str | None]:
    """Like `register_model_temporarily`, but under the network's name in a stored run, cross-validation or file."""
    if isinstance(model, str | None):
        return nullcontext(model)
    if isinstance(model, ModelSpec) and _is_derived(model):
        # It keeps its own name, also with the weights of its base model.
        return register_model_temporarily(model, out=out)
    name = read_model_name(Path(stored))
    is_stored_from_spec = bool(name) and not is_custom_name(name)  # a derived model, or that of a plugin
    if is_stored_from_spec and not isinstance(model, ModelSpec):
        if name.startswith(DISTRIBUTION):  # the prefix of a model that was derived in a script
            raise ConfigError(f"{os.fspath(stored)} holds {name}, which needs what derive returns.")
        raise ConfigError(f"{os.fspath(stored)} holds {name}, which its plugin builds. Leave model out.")
    return register_model_temporarily(model, name, out)


def register_trained_model(
    stored: os.PathLike[str] | str, model: Network | str | None
) -> AbstractContextManager[str | None]:
    """Like `register_model_for_weights`, but also check that a derived model is the one that was stored."""
    path = Path(stored)
    if isinstance(model, ModelSpec) and _is_derived(model):
        name = read_model_name(path).rpartition("/")[2]
        # A derived model without a change has the network of its base model, and is stored under that model's name.
        network_name = model.name if model.change else model.base.rpartition("/")[2]
        if name and normalise_name(name) != normalise_name(network_name):
            raise ConfigError(f"{path} holds {name}, not {model.name}. Give the model that it holds.")
        return register_model_temporarily(model, out=path if path.is_dir() else None)
    return register_model_for_weights(stored, model)


def read_model_name(path: Path) -> str:
    """Return the name of the model in a run, a cross-validation or a file; empty if there is none."""
    folder = StoredRun(path)
    run = next(iter(folder.runs), folder)  # of a cross-validation, the first fold
    file = path if path.is_file() else run.model_file
    record = checkpoint.read_header(file) if file.is_file() else run.training_record
    return str(record["model"].get("name", "")) if isinstance(record.get("model"), dict) else ""


def wrap_plain_module(model: nn.Module) -> nn.Module:
    """Convert a plain module that was passed to `medvid.clips` to a medvid model with the same weights.

    Any other module is returned without PyTorch's wrappers.
    """
    if not isinstance(model, nn.Module):
        return model
    model = _unwrap(model)
    info = vars(model).get(CLIPS_INFO)
    if info is None:
        return model
    with register_temporarily("model", info.name, lambda: model):
        wrapped = build.build_model(info)
    for problem in _list_problems(wrapped, info):
        warnings.warn(problem, stacklevel=3)  # an error would lose the weights that the user's loop has trained
    wrapped.training = model.training
    return wrapped


def _list_problems(wrapped: nn.Module, info: ModelInfo) -> list[str]:
    """Run a wrapped module on a blank clip, and return a message for each common mistake that this shows."""
    with set_to_evaluation(wrapped):
        wrapped.training = True  # the wrapper then returns all heads, while its layers stay in evaluation mode
        try:
            outputs = wrapped(make_trial_batch(wrapped, info.trained_clip, info.frames))
            messages = (
                describe_probabilities(info.outputs, outputs),
                describe_foreign_parameters(wrapped, outputs),
                describe_unclear_heads(wrapped, outputs),
            )
        except KeyError:  # a blank batch may lack an entry that the network reads
            return []
    return [message for message in messages if message]


def _unwrap(model: nn.Module) -> nn.Module:
    """Remove PyTorch's wrappers, down to the first module that carries a `ModelInfo`."""
    while CLIPS_INFO not in vars(model) and not hasattr(model, "medvid"):
        inner_names = model._modules.keys() & _INNER_MODULE_NAMES
        if isinstance(model, _WRAPPERS):
            model = model.module
        elif inner_names:
            model = model.get_submodule(inner_names.pop())
        else:
            break
    return model


def save_model(
    model: nn.Module,
    path: Path | str,
    extra: Mapping[str, Any] | None = None,
    base: saving.FrozenWeightsFile | None = None,
) -> None:
    """Write weights and description to one safetensors file that `load_model` reads, without what ``base`` holds.

    The model is one that medvid has built, or a module of your own for which `clips` has made the clips. It may
    be wrapped by ``torch.compile``, ``DataParallel``, ``DistributedDataParallel`` or ``AveragedModel``.
    """
    network = wrap_plain_module(model)
    if isinstance(network, nn.Module):
        require_tensor_state(network)
    saving.save_model(network, path, {**fingerprint_model(network), **(extra or {})}, base)


def load_model(run_or_file: os.PathLike[str] | str, model: Network | None = None) -> nn.Module:
    """Load a trained model from a run directory or a model file, in evaluation mode.

    A network of your own, or a derived one, needs its ``model`` again, as `train` took it. The result holds the
    former as ``network``.

    Raises:
        CheckpointError: the file is absent, damaged, or not a model; or its weights do not fit, or the code of its
            network now computes something else.
        PluginError: the plugin that offers the architecture is not installed, or your ``model`` is missing.
    """
    with register_trained_model(run_or_file, model):
        for note in warn_if_unfinished(Path(run_or_file)):
            warnings.warn(f"{run_or_file}: {note}", stacklevel=2)
            run_or_file = choose_model_file(run_or_file)
        network = loading.load_model(run_or_file)
        require_same_network(network, loading.find_model_file(run_or_file))
        return network
