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
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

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
from medvid_core.models.edited_layers import list_edited_layers, snapshot_layers
from medvid_core.models.info import ModelInfo, describe_weights
from medvid_core.models.inputs import InputHook
from medvid_core.models.size_limit import limit_model_size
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


# -- Creating a model --------------------------------------------------------------------------------------------------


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


def build_network(spec: ModelSpec, config: Any, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> nn.Module:
    """Call the function that ``ModelSpec.build`` names, and pass it ``clip`` if it has such a parameter.

    Raises:
        PluginError: it returns no network.
    """
    optional_arguments = {"clip": clip} if "clip" in read_signature(resolve(spec.build)).parameters else {}
    module = call_reference(spec.build, "config, outputs", config, outputs, **optional_arguments)
    network: nn.Module = require_type(module, nn.Module, spec.build, "the network, a torch.nn.Module")
    return network


def derive_model(base_model: nn.Module, info: ModelInfo) -> nn.Module:
    """Apply a derived model's ``change`` function to its base model, which may already have pretrained weights."""
    clip = get_model_info(base_model).clip  # an importer of weights may have set another normalisation
    _detach_info_and_hooks(base_model)  # the change may wrap it, and they belong on the outermost module
    assert info.spec.change is not None
    config = build_section(info.spec.config, "model", info.config)
    change_settings = {name: getattr(config, name) for name in info.spec.added_settings}
    changed = info.spec.change(base_model, **change_settings)
    return _attach_info_and_hooks(changed, dataclasses.replace(info, clip=clip))


def _attach_info_and_hooks(module: nn.Module, info: ModelInfo) -> nn.Module:
    """Attach the `ModelInfo` to a network, and the hooks that check its inputs and outputs."""
    snapshot_layers(module)
    set_model_info(module, info)
    # The input is checked first, because the network's own pre-hooks may convert the video to another layout.
    module.register_forward_pre_hook(InputHook(info), prepend=True)
    module.register_forward_hook(OutputHook(info.name, info.outputs))
    return module


def _detach_info_and_hooks(module: nn.Module) -> None:
    """Remove the `ModelInfo` from a network, and the hooks that check its inputs and outputs."""
    del module.medvid
    for hooks in (module._forward_pre_hooks, module._forward_hooks):
        checking_hook_keys = [key for key, hook in hooks.items() if isinstance(hook, InputHook | OutputHook)]
        for key in checking_hook_keys:
            del hooks[key]


# -- The metadata of a model -------------------------------------------------------------------------------------------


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


# -- Saving ------------------------------------------------------------------------------------------------------------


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
    edited = list_edited_layers(model)
    if edited:
        raise CheckpointError(
            f"This network was edited after it was built, at {join_truncated(edited)}, "
            "so its file could not be loaded. Make the edit in a function, "
            "and give create_model the result of medvid.derive(MODEL, name=NAME, change=FUNCTION)."
        )
    write_model(model, path, extra, base)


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


# -- Loading -----------------------------------------------------------------------------------------------------------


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
    frozen_weights: FrozenWeightsFile | None = None
    frozen_path: Path | None = None
    try:
        num_tensors = len(tensors)
        file_bytes = path.stat().st_size
        if _FROZEN_WEIGHTS_KEY in header:
            frozen_weights = FrozenWeightsFile.from_dict(header[_FROZEN_WEIGHTS_KEY])
            frozen_path = frozen_weights.find(path)
            num_tensors += len(frozen_weights.entries)
            file_bytes += frozen_path.stat().st_size
        with limit_model_size(num_tensors, file_bytes):
            model = build_model(read_model_info(path, header))
    except MedvidError as error:
        raise type(error)(f"{path} cannot be loaded: {error}") from error
    if frozen_weights is not None and frozen_path is not None:
        tensors |= _import_frozen_tensors(model, frozen_weights, frozen_path)
    _load_tensors(model, tensors, path)
    return model.eval()


def find_model_file(run_or_file: os.PathLike[str] | str) -> Path:
    """Return the model file of a run directory, or the file itself.

    Raises:
        CheckpointError: there is none.
    """
    run = StoredRun(run_or_file)
    path = run.path
    if path.is_dir():
        if run.model_file.is_file():
            return run.model_file
        if run.config_file is None:
            raise CheckpointError(f"{path} holds no {MODEL_FILE}. {advise_on_run_path(path)}")
        raise CheckpointError(f"{path} holds no {MODEL_FILE}: the run has not finished. {run.how_to_resume}")
    if not path.exists():
        raise CheckpointError(f"There is no run or model file {path}. {advise_on_run_path(path)}")
    is_other_format = path.suffix != ".safetensors" and path.is_file() and not _begins_like_safetensors(path)
    if is_other_format:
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


def read_model_info(file: Path, header: Mapping[str, Any]) -> ModelInfo:
    """Return the `ModelInfo` in a model file's header.

    Older files do not record whether the training clips were synthetic. That is read from the file's run, or from the
    manifest that was published with it.

    Raises:
        CheckpointError: it is damaged.
    """
    info = ModelInfo.from_header(header)
    may_be_older_file = "training" not in header and "imported" not in header
    if may_be_older_file and _is_recorded_as_synthetic(file, info.name):
        return dataclasses.replace(info, synthetic=True)
    return info


def _is_recorded_as_synthetic(file: Path, model_name: str) -> bool:
    """Return whether the manifest beside a model file, or its run, says that it was trained on generated clips."""
    try:
        if file.name == MODEL_FILE and read_json(file.with_name("medvid.json")).get("synthetic") is True:
            return True
        run = StoredRun.of_model(file)
        return bool(run.synthetic and run.record["model"]["name"] == model_name)
    except DataError, KeyError, TypeError, AttributeError:  # a damaged record must not prevent loading
        return False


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


# -- Importing pretrained weights --------------------------------------------------------------------------------------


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
    return _call_importer(resolve(spec.importers[kind]), state, model)


def _call_importer(importer: Callable[..., ImportReport], state: dict[str, Tensor], model: nn.Module) -> ImportReport:
    """Load a state dict into a model through an importer, with or without a wrapper's prefix in its keys."""
    unwrapped_state = unwrap_state(state)
    # If the keys have a wrapper's prefix, such as `module.`, first try them as they are: the importer may have been
    # written for a published file with that prefix. If that fails, try them without it.
    if unwrapped_state.keys() != state.keys():
        with suppress(CheckpointError, KeyError):
            return importer(state, model)
    return importer(unwrapped_state, model)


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
    _copy_unchanged_tensors(model, base_model)  # so that a tensor which the file lacks keeps its present value
    report = import_weights(base_model, path, source)
    derived_model = derive_model(base_model, info)
    model.load_state_dict(derived_model.state_dict())
    set_model_info(model, get_model_info(derived_model))
    return report


def _copy_unchanged_tensors(derived_model: nn.Module, base_model: nn.Module) -> None:
    """Copy into the base model those tensors of a derived model that its ``change`` leaves alone.

    They are found by applying the change to a copy. The others are not copied, since they would then be changed twice.
    """
    before = base_model.state_dict()
    after = derive_model(copy.deepcopy(base_model), get_model_info(derived_model)).state_dict()
    unchanged_names = {name for name in before.keys() & after.keys() if before[name].equal(after[name])}
    unchanged_state = {name: tensor for name, tensor in derived_model.state_dict().items() if name in unchanged_names}
    base_model.load_state_dict(unchanged_state, strict=False)


def config_from_upstream(name: str, mapping: Mapping[str, Any]) -> Any:
    """Return the model's configuration for the constructor arguments of the original code.

    Raises:
        ConfigError: the model has no such translation, or an argument is unknown.
    """
    spec = get_model_spec(name)
    if not spec.upstream_config:
        raise ConfigError(f"Model {spec.name!r} has no upstream configuration to translate.")
    return resolve(spec.upstream_config)(mapping)
