"""Create, save and load models by name, and import pretrained weights. Both the library and the commands use this.

A model is an ordinary ``nn.Module`` with its `ModelInfo` in the attribute ``medvid``. That metadata is enough to build
the network again, so a model file needs to hold only it and the weights:

    create_model     name and settings → `ModelInfo` → network with initial weights
    save_model       network → safetensors file, with the `ModelInfo` in its header
    load_model       file → `ModelInfo` → network, into which the file's weights are loaded
    import_weights   weights that others have published → an existing network, through an *importer* of its plugin

Two special cases recur below:

- A *derived* model is an installed one, its *base model*, that a user's ``change`` function has modified; see
  ``medvid.derive``.
- To save space, a model file may omit its frozen tensors, and refer to the file of pretrained weights that holds them
  (`FrozenWeightsFile`, stored under the key ``base``).
"""

import copy
import dataclasses
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from medvid_core import plugins
from medvid_core.config.model import get_implied_settings, get_preset_settings, resolve_clip_spec
from medvid_core.config.sections import build_section
from medvid_core.contract import OutputHook, call_reference, require_output_specs, require_type
from medvid_core.errors import (
    CheckpointError,
    ConfigError,
    DataError,
    MedvidError,
    did_you_mean,
    join_truncated,
    shell_quote,
)
from medvid_core.io import checkpoint
from medvid_core.io.files import sha256
from medvid_core.io.json import read_json, restore_dataclass
from medvid_core.models.info import ModelInfo, describe_weights
from medvid_core.models.inputs import InputHook
from medvid_core.runs.stored import StoredRun, advise_on_run_path
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, Settings, Weights, check_tasks, read_signature, resolve
from medvid_core.weights import PICKLE_SUFFIXES, ImportReport, get_download_folder, read_state, unwrap_state

MODEL_FILE = StoredRun.MODEL

_FROZEN_WEIGHTS_KEY = "base"
"""The key under which a model file's header and a run's record store a `FrozenWeightsFile`."""
_COMPILED_PREFIX = "_orig_mod."
"""What ``torch.compile`` inserts into the keys of a state dict."""
_SAFETENSORS_LENGTH_BYTES = 8
"""A safetensors file begins with the length of its JSON header in this many bytes, followed by that header."""


def list_models() -> list[str]:
    """Return the names of all installed models."""
    registry = plugins.registry()
    return sorted(registry.name_of("model", spec) for spec in registry.specs(ModelSpec))


def get_model_spec(name: str) -> ModelSpec:
    """Return the spec of an installed model.

    Raises:
        PluginError: no plugin offers it, or several do.
    """
    return plugins.registry().get(ModelSpec, name)


def build_network(spec: ModelSpec, config: Any, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> nn.Module:
    """Call the function that ``ModelSpec.build`` names, and pass it ``clip`` if it has such a parameter.

    Raises:
        PluginError: it returns no network.
    """
    optional_arguments = {"clip": clip} if "clip" in read_signature(resolve(spec.build)).parameters else {}
    module = call_reference(spec.build, "config, outputs", config, outputs, **optional_arguments)
    network: nn.Module = require_type(module, nn.Module, spec.build, "the network, a torch.nn.Module")
    return network


def build_model(info: ModelInfo) -> nn.Module:
    """Build the network that ``info`` describes, freshly initialised, with ``info`` as its ``medvid`` attribute."""
    spec = info.spec
    check_tasks(spec, info.outputs)
    if spec.change:  # a derived model: build its base model, and then change that
        return derive_model(build_model(info.base_info), info)
    config = build_section(spec.config, "model", info.config)
    try:
        module = build_network(spec, config, info.outputs, info.trained_clip)
    except (ValueError, ArithmeticError, RuntimeError, MemoryError) as error:  # for a negative or infinite width
        raise ConfigError(f"Model {spec.name!r} cannot be built with these settings: {error}") from error
    return _attach_info_and_hooks(module, info)


def derive_model(base_model: nn.Module, info: ModelInfo) -> nn.Module:
    """Apply a derived model's ``change`` function to its base model, which may already have pretrained weights."""
    clip = get_model_info(base_model).clip  # an importer of weights may have set another normalisation
    # Strip the base model's metadata and checking hooks. The change may wrap the network in another module, and they
    # belong on the outermost one.
    del base_model.medvid
    for hooks in (base_model._forward_pre_hooks, base_model._forward_hooks):
        for key in [key for key, hook in hooks.items() if isinstance(hook, InputHook | OutputHook)]:
            del hooks[key]
    assert info.spec.change is not None
    config = build_section(info.spec.config, "model", info.config)
    changed = info.spec.change(base_model, **{name: getattr(config, name) for name in info.spec.added_settings})
    return _attach_info_and_hooks(changed, dataclasses.replace(info, clip=clip))


def _attach_info_and_hooks(module: nn.Module, info: ModelInfo) -> nn.Module:
    """Attach the `ModelInfo` to a network, and the hooks that check its inputs and outputs."""
    # `save_model` compares the layers with this snapshot, to detect edits that `load_model` could not reproduce.
    vars(module)["medvid_layers"] = _describe_layers(module)
    set_model_info(module, info)
    # The input is checked first, because the network's own pre-hooks may convert the video to another layout.
    module.register_forward_pre_hook(InputHook(info), prepend=True)
    module.register_forward_hook(OutputHook(info.name, info.outputs))
    return module


def _describe_layers(network: nn.Module) -> dict[str, object]:
    """Return the signature of each layer by name. PyTorch's wrappers are removed from the names, as in model files."""
    wrappers = re.compile(r"(^|\.)(_orig_mod|_checkpoint_wrapped_module)\b")
    return {wrappers.sub("", name): _describe_layer(layer) for name, layer in network.named_modules()}


def _describe_layer(layer: nn.Module) -> object:
    """Return a layer's signature: what must stay the same for its weights to load.

    That is its class, the shapes of its parameters, and the names of its stored buffers. The shapes of buffers are left
    out, because they may change when a layer is fitted.
    """
    if "BatchNorm" in type(layer).__name__:  # freezing or synchronising it changes its class, so only shapes count
        return tuple(getattr(getattr(layer, name, None), "shape", None) for name in ("weight", "running_mean"))
    shapes = frozenset((name, weight.shape) for name, weight in layer.named_parameters(recurse=False))
    return type(layer).__name__, shapes, frozenset(layer._buffers.keys()) - layer._non_persistent_buffers_set


def create_model(name: str, *, outputs: Sequence[OutputSpec], preset: str = "full", **config: Any) -> nn.Module:
    """Build an installed model, freshly initialised.

    Args:
        name: as in `list_models`, or ``distribution/name``.
        outputs: what it predicts.
        preset: the model's named partial settings, which override its recipe.
        config: the model's own settings, which override the preset.

    Returns:
        The network: maps a video [B,T,C,H,W], or a batch that holds one under ``video``, to a dict of output tensors.

    Raises:
        PluginError: no such model. ConfigError: no such preset or setting, or a task it cannot do.
    """
    return build_model(make_model_info(name, outputs, preset, config))


def make_model_info(
    name: str, outputs: Sequence[OutputSpec], preset: str, config: Settings, weights: Weights | None = None
) -> ModelInfo:
    """Return the `ModelInfo` of the model that `create_model` builds, with the settings that ``weights`` need."""
    spec = get_model_spec(name)
    # A derived model without a `change` function has the network of its base. It is stored under the base's name, so
    # that its files load without the user's code.
    only_overrides_settings = spec.base and not spec.change
    entry = plugins.registry().find("model", spec.base if only_overrides_settings else name)
    outputs = require_output_specs(outputs)
    settings = _resolve_settings(spec, preset, config, weights)
    model_settings = {key.removeprefix("model."): value for key, value in settings.items() if key.startswith("model.")}
    model_config = build_section(spec.config, "model", model_settings)
    return ModelInfo(
        name=entry.full_name,
        version=entry.version,
        config=dataclasses.asdict(model_config),
        outputs=outputs,
        clip=resolve_clip_spec(spec, model_config, settings.get("clip.mean", ()), settings.get("clip.std", ())),
        frames=settings.get("clip.frames", spec.clip.frames),
        size=tuple(settings.get("clip.size", spec.clip.size)),
        stride=settings.get("clip.stride", 1),
        padding=settings.get("clip.padding", "repeat"),
        fan_crop=settings.get("clip.fan_crop", "none"),
        blend=settings.get("clip.blend", "mean"),
        black_out=settings.get("clip.black_out", True),
        windows=settings.get("clip.windows", 0),
        weights=describe_weights(weights),
    )


def _resolve_settings(spec: ModelSpec, preset: str, config: Settings, weights: Weights | None) -> dict[str, Any]:
    """Merge a model's settings from all their sources, by dotted key. In each merge, a later source wins."""
    defaults = {**spec.recipe, **get_preset_settings(spec, preset or "full")}
    # These are not settings, but further inputs of the function `ModelSpec.implies`.
    context = {"weights": weights is not None, "preset": preset, "source": weights and weights.source}
    weights_settings = weights.settings if weights else {}
    caller_settings = {f"model.{key}": value for key, value in config.items()}
    overrides = {**weights_settings, **spec.overrides, **caller_settings}
    implied_settings = get_implied_settings(spec, {**defaults, **context, **overrides})
    return {**defaults, **context, **implied_settings, **overrides}


def get_model_info(model: nn.Module) -> ModelInfo:
    """Return the `ModelInfo` of a model that medvid has built.

    Raises:
        CheckpointError: the module was not made by `create_model` or `load_model`.
    """
    info = getattr(model, "medvid", None)
    if isinstance(info, ModelInfo):
        return info
    if isinstance(model, nn.Module):
        raise CheckpointError(
            "This module was not made by medvid_core.create_model or load_model, so its clips and classes are unknown. "
            "Train it with medvid.train(module, data), or on medvid.clips(data, module); or offer it in a plugin."
        )
    raise CheckpointError(f"A {type(model).__name__} is not a model. Give load_model(run) or predictor.model.")


def set_model_info(model: nn.Module, info: ModelInfo) -> None:
    """Attach a `ModelInfo` to a model, in place of any that it has."""
    model.medvid = info  # type: ignore[assignment]  # plain data on a module


def update_model_info(model: nn.Module, **fields: Any) -> None:
    """Replace fields of a model's `ModelInfo`. Copies of the model keep theirs, even those that share its weights."""
    set_model_info(model, dataclasses.replace(get_model_info(model), **fields))


@dataclass(frozen=True)
class FrozenWeightsFile:
    """A file of pretrained weights that holds the frozen tensors which a model file omits to save space.

    Attributes:
        file: its file name.
        sha256: the checksum of its content.
        source: the name of the importer that reads it.
        entries: the keys of the state dict that the model file omits.
        folder: where it was when training began; stored only in the run's record.
    """

    file: str
    sha256: str
    source: str
    entries: tuple[str, ...]
    folder: str = ""

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> FrozenWeightsFile:
        """Restore it from plain data.

        Raises:
            CheckpointError: a field is missing or unknown.
        """
        try:
            return restore_dataclass(FrozenWeightsFile, data)
        except TypeError as error:
            raise CheckpointError(f"The description of the weights a model starts from is damaged: {error}.") from error

    def find(self, model_path: Path) -> Path:
        """Return the file: next to the model file, where the run had it, or in PyTorch's cache of checkpoints.

        Raises:
            CheckpointError: it is in none of these places, or a different file has its name.
        """
        training_record = StoredRun.of_model(model_path).training_record
        training_folder = training_record.get(_FROZEN_WEIGHTS_KEY, {}).get("folder")
        folders = [model_path.parent]
        if training_folder:
            folders.append(Path(training_folder))
        folders.append(get_download_folder())
        candidates = [folder / self.file for folder in folders if (folder / self.file).is_file()]
        for path in candidates:
            if sha256(path) == self.sha256:
                return path
        problem = f"{candidates[0]} has different content" if candidates else "it was not found"
        raise CheckpointError(
            f"{model_path} holds only the trained weights, and takes the rest from {self.file} "
            f"(sha256 {self.sha256}); {problem}. Put that file into {model_path.parent}."
        )


def save_model(
    model: nn.Module, path: Path | str, extra: Mapping[str, Any] | None = None, base: FrozenWeightsFile | None = None
) -> None:
    """Write a model's weights and metadata to one safetensors file that `load_model` reads.

    ``extra`` holds further entries of the header. The frozen tensors that ``base`` lists are omitted.

    Raises:
        CheckpointError: layers were added, removed or replaced after the model was built.
    """
    model = getattr(model, "_orig_mod", model)  # unwrap torch.compile
    if isinstance(model, nn.parallel.DistributedDataParallel | nn.DataParallel):
        model = model.module
    edited = _list_edited_layers(model)
    if edited:
        raise CheckpointError(
            f"This network was edited after it was built, at {join_truncated(edited)}, "
            "so its file could not be loaded. Make the edit in a function, "
            "and give create_model the result of medvid.derive(MODEL, name=NAME, change=FUNCTION)."
        )
    write_model(model, path, extra, base)


def _list_edited_layers(model: nn.Module) -> list[str]:
    """Return the layers that were added, removed or replaced since `_attach_info_and_hooks` took its snapshot."""
    layers = _describe_layers(model)
    layers_as_built = vars(model).get("medvid_layers", layers)
    differences = layers.items() ^ layers_as_built.items()
    return sorted({name or "its top level" for name, _ in differences})


def write_model(
    model: nn.Module, path: Path | str, extra: Mapping[str, Any] | None, base: FrozenWeightsFile | None
) -> None:
    """Like `save_model`, but without checking that the layers are still those that were built."""
    header = {"kind": "model", **get_model_info(model).to_header(), **(extra or {})}
    tensors = model.state_dict()
    if base is not None:
        header[_FROZEN_WEIGHTS_KEY] = {key: value for key, value in dataclasses.asdict(base).items() if key != "folder"}
        tensors = {name: tensor for name, tensor in tensors.items() if name not in base.entries}
    checkpoint.write(Path(path), tensors, header)


def find_model_file(run_or_file: os.PathLike[str] | str) -> Path:
    """Return the model file of a run directory, or the file itself.

    Raises:
        CheckpointError: there is none.
    """
    run = StoredRun(run_or_file)
    path = run.path
    if path.is_dir():
        if not run.model_file.is_file():
            if run.config_file is None:
                raise CheckpointError(f"{path} holds no {MODEL_FILE}. {advise_on_run_path(path)}")
            raise CheckpointError(f"{path} holds no {MODEL_FILE}: the run has not finished. {run.how_to_resume}")
        return run.model_file
    if not path.exists():
        raise CheckpointError(f"There is no run or model file {path}. {advise_on_run_path(path)}")
    if path.suffix != ".safetensors" and path.is_file() and not _begins_like_safetensors(path):
        if path.suffix in PICKLE_SUFFIXES:
            remedy = f"Convert it first: medvid-run import {shell_quote(path)}."
        else:
            remedy = advise_on_run_path(path)
        raise CheckpointError(f"{path} is not a model file of medvid. {remedy}")
    return path


def _begins_like_safetensors(path: Path) -> bool:
    with path.open("rb") as file:
        file.read(_SAFETENSORS_LENGTH_BYTES)
        return file.read(1) == b"{"


@contextmanager
def _limit_model_size(num_tensors: int, file_bytes: int) -> Iterator[None]:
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


def read_model_info(file: Path, header: Mapping[str, Any]) -> ModelInfo:
    """Return the `ModelInfo` in a model file's header.

    Older files do not record whether the training clips were synthetic. That is read from the file's run, or from the
    manifest that was published with it.

    Raises:
        CheckpointError: it is damaged.
    """
    info = ModelInfo.from_header(header)
    if "training" not in header and "imported" not in header:  # only such a file may be one of the older ones
        with suppress(DataError, KeyError, TypeError, AttributeError):  # a damaged record must not prevent loading
            if file.name == MODEL_FILE and read_json(file.with_name("medvid.json")).get("synthetic") is True:
                return dataclasses.replace(info, synthetic=True)
            run = StoredRun.of_model(file)
            if run.synthetic and run.record["model"]["name"] == info.name:
                return dataclasses.replace(info, synthetic=True)
    return info


def load_model(run_or_file: os.PathLike[str] | str) -> nn.Module:
    """Load a trained model from a run directory or a model file, in evaluation mode.

    Raises:
        CheckpointError: the file is absent, damaged, or not a model; or its weights do not fit.
        PluginError: the plugin that offers the architecture is not installed.
    """
    path = find_model_file(run_or_file)
    tensors, header = checkpoint.read(path)
    if header.get("kind") != "model" or not isinstance(header.get("model"), dict):
        raise CheckpointError(f"{path} is not a model file (its header says {header.get('kind')!r}).")
    try:
        frozen_weights = (
            FrozenWeightsFile.from_dict(header[_FROZEN_WEIGHTS_KEY]) if _FROZEN_WEIGHTS_KEY in header else None
        )
        frozen_path = None if frozen_weights is None else frozen_weights.find(path)
        num_tensors = len(tensors) + (0 if frozen_weights is None else len(frozen_weights.entries))
        file_bytes = sum(file.stat().st_size for file in (path, frozen_path) if file is not None)
        with _limit_model_size(num_tensors, file_bytes):
            model = build_model(read_model_info(path, header))
    except MedvidError as error:
        raise type(error)(f"{path} cannot be loaded: {error}") from error
    if frozen_weights is not None and frozen_path is not None:
        tensors |= _import_frozen_tensors(model, frozen_weights, frozen_path)
    _load_tensors(model, tensors, path)
    return model.eval()


def _import_frozen_tensors(model: nn.Module, frozen_weights: FrozenWeightsFile, path: Path) -> dict[str, Tensor]:
    """Import the pretrained file at ``path`` into a model, and return the tensors that its model file omits."""
    stored_info = get_model_info(model)
    import_weights(model, path, frozen_weights.source)
    set_model_info(model, stored_info)  # an importer may have set another normalisation
    state = model.state_dict()
    return {name: state[name] for name in frozen_weights.entries if name in state}


def _load_tensors(model: nn.Module, tensors: Mapping[str, Tensor], path: Path) -> None:
    """Load the tensors of the model file at ``path``, whether or not submodules are compiled in either of them."""
    model_keys = {name.replace(_COMPILED_PREFIX, ""): name for name in model.state_dict()}
    state = {model_keys.get(name.replace(_COMPILED_PREFIX, ""), name): tensor for name, tensor in tensors.items()}
    try:
        model.load_state_dict(state)
    except RuntimeError as error:
        advice = "If you have edited the network, restore its code or train it again."
        raise CheckpointError(f"The weights in {path} do not fit the model they name: {error}\n{advice}") from error


def import_weights(model: nn.Module, path: Path | str, source: str = "upstream") -> ImportReport:
    """Load weights published elsewhere into a model, strictly.

    Args:
        model: made by `create_model`.
        path: ``.safetensors``, or ``.pth``/``.pyth``/``.pt``/``.ckpt``/``.bin`` read without executing anything.
        source: one of the importers the model's spec names, e.g. ``upstream``. After a colon may follow the part of the
            file to read, as in ``timm:encoder_q``.

    Returns:
        A report of every key: loaded, dropped with the reason, left as initialised.

    Raises:
        CheckpointError: the file cannot be read safely, or keys are missing, unexpected or of the wrong shape.
        ConfigError: the model has no such importer.
    """
    spec = get_model_info(model).spec
    kind, _, submodule = source.partition(":")
    if kind not in spec.importers:
        raise ConfigError(
            f"Model {spec.name!r} imports no weights of the kind {kind!r}.{did_you_mean(kind, spec.importers)} "
            f"Known: {', '.join(spec.importers) or 'none'}."
        )
    header = checkpoint.read_header(Path(path))
    if holds_base_model_weights(header, get_model_info(model)):
        return _import_before_change(model, path, source)
    omits_frozen_tensors = _FROZEN_WEIGHTS_KEY in header  # then it is a model file, which `load_model` completes
    state: dict[str, Tensor] = load_model(path).state_dict() if omits_frozen_tensors else read_state(path, submodule)
    load: Callable[..., ImportReport] = resolve(spec.importers[kind])
    unwrapped_state = unwrap_state(state)
    # If the keys have a wrapper's prefix, such as `module.`, first try them as they are: the importer may have been
    # written for a published file with that prefix. If that fails, try them without it.
    if unwrapped_state.keys() != state.keys():
        with suppress(CheckpointError, KeyError):
            return load(state, model)
    return load(unwrapped_state, model)


def holds_base_model_weights(header: Mapping[str, Any], info: ModelInfo) -> bool:
    """Return whether the model is derived, and the file with this header holds weights for its base model."""
    stored_name = header["model"].get("name", "") if isinstance(header.get("model"), dict) else ""
    base_model_name = info.spec.base
    if not base_model_name:
        return False
    if stored_name == base_model_name:
        return True
    # Only a file of this derived model holds weights that are changed already. It is recognised by the name without
    # the distribution, which differs if the model has been moved into a plugin since.
    _, _, stored_short_name = str(stored_name).rpartition("/")
    return plugins.normalise_name(stored_short_name) != plugins.normalise_name(info.spec.name)


def _import_before_change(model: nn.Module, path: Path | str, source: str) -> ImportReport:
    """Import weights that were made for the base model into a derived model.

    They may not fit the changed network. So they are imported into a new base model, the ``change`` is applied to that,
    and the result is copied into ``model``.
    """
    info = get_model_info(model)
    with torch.random.fork_rng(devices=()):
        base_model = build_model(info.base_info)
    # Find the tensors that the change leaves alone, by applying it to a copy.
    base_state = base_model.state_dict()
    derived_state = derive_model(copy.deepcopy(base_model), info).state_dict()
    unchanged_names = {
        name for name in base_state.keys() & derived_state.keys() if base_state[name].equal(derived_state[name])
    }
    unchanged_state = {name: tensor for name, tensor in model.state_dict().items() if name in unchanged_names}
    # Where the file lacks a tensor, `model` should keep its present value, so copy these into the base model first.
    # Tensors that the change modifies are not copied, since it would then be applied to them twice.
    base_model.load_state_dict(unchanged_state, strict=False)
    report = import_weights(base_model, path, source)
    derived_model = derive_model(base_model, info)
    model.load_state_dict(derived_model.state_dict())
    set_model_info(model, get_model_info(derived_model))
    return report


def config_from_upstream(name: str, mapping: Mapping[str, Any]) -> Any:
    """Return the model's configuration for the constructor arguments of the original code.

    Raises:
        ConfigError: the model has no such translation, or an argument is unknown.
    """
    spec = get_model_spec(name)
    if not spec.upstream_config:
        raise ConfigError(f"Model {spec.name!r} has no upstream configuration to translate.")
    return resolve(spec.upstream_config)(mapping)
