"""Initialise a run's network from pretrained weights: a model file of medvid, or weights published elsewhere.

`build_initial_network` is the entry point. How it loads the file of ``--weights`` depends on what that is:

- with a ``source``, the name of one of the model's *importers*: that function converts the foreign file;
- a model file of medvid: it is loaded as it is or, for other classes, through `medvid.training.transfer`;
- any other file: only a user-defined network takes it, as a plain state dict.

A model file also holds *fits*: values that were fitted after training, such as a calibration or thresholds. They are
fields of `ModelInfo`. A run that trains fits them anew. A run without steps (``train.max_steps=0``) inherits them:

    fit                                 inherited if
    appearance statistics               always
    alarm thresholds                    the clips are made alike (size, stride, rate and crop)
    shrinkage, class weights            the classes are the same
    calibration                         the classes, the clips and the pooling of studies are the same
    lesion threshold                    the lesion classes and the clips are the same

Throughout, ``info`` describes the model of the new run, and ``stored`` the model in the file of ``--weights``.
"""

import dataclasses
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from medvid.fitting.session import Session
from medvid.own.changes import get_changes, is_changed
from medvid.own.network import CustomNetwork
from medvid.own.specs import is_custom_name
from medvid.prediction.capabilities import detect_capabilities
from medvid.runs.model_warnings import describe_prediction_unit
from medvid.runs.weights import (
    describe_weights_by_name,
    find_backbone_importer,
    hash_weights,
    list_backbone_settings,
    record_normalisation,
)
from medvid.settings.evaluation import StudyConfig
from medvid.settings.origins import COMMAND_LINE, DEFAULT, Origin, OriginKind
from medvid.settings.resolved import ResolvedConfig
from medvid.training.run_setup import RunSetup
from medvid.training.transfer import TransferReport, are_outputs_equivalent, build_for_outputs, transfer_weights
from medvid_core.caller import spell_argument, spell_option
from medvid_core.errors import (
    CheckpointError,
    ConfigError,
    join_truncated,
)
from medvid_core.io import checkpoint
from medvid_core.io.files import sha256
from medvid_core.models.build import (
    FrozenWeightsFile,
    build_model,
    derive_model,
    get_model_info,
    holds_base_model_weights,
    import_weights,
    load_model,
    read_model_info,
    set_model_info,
)
from medvid_core.models.info import INFERENCE_FLAG_FIELDS, ModelInfo
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import RANDOM, OutputSpec
from medvid_core.tasks import find_mask_output
from medvid_core.weights import MAX_EXAMPLE_KEYS, ImportReport, compare, load_strictly, read_state

OWN_WEIGHTS = "those of your code"
"""The recorded origin of a user-defined network's weights: medvid cannot tell whether they are random or pretrained."""

_CLASS_INDEPENDENT_FITS = ("pictures", "form", "alarms", "alarm_curves", *INFERENCE_FLAG_FIELDS)
"""Fields of `ModelInfo` that hold for any classes. The first two are appearance statistics of the training videos."""

_CLASS_DEPENDENT_FITS = frozenset({"shrinkage", "class_weights", "constants"})
"""Fields of `ModelInfo` that hold only for the same outputs, with the same classes."""

_CLIP_DEPENDENT_FITS = frozenset({"alarms", "alarm_curves", "calibration", "lesions"})
"""Fields of `ModelInfo` that were fitted to the network's scores, which change if its clips are made differently."""

_FIT_DESCRIPTIONS = {"alarms": "alarm thresholds", "calibration": "calibration", "lesions": "threshold of lesions"}
"""The fields of `ModelInfo` whose loss is reported to the user, and what the message calls them."""


def build_initial_network(setup: RunSetup, info: ModelInfo) -> tuple[nn.Module, ModelInfo, ImportReport | None]:
    """Return the network at step 0, its description as updated from the initial weights, and the import report.

    If the weights prescribe a normalisation, ``clip.mean`` and ``clip.std`` of the run's settings are changed in place.
    """
    resolved = setup.resolved
    torch.manual_seed(resolved.config.seed)
    header = checkpoint.read_header(setup.weights) if setup.weights else {}
    model, import_report = build_from_weights(info, setup.weights, setup.source)
    if get_model_info(model).clip != info.clip:  # the weights have set the normalisation that they were trained with
        info = get_model_info(model)
        _copy_normalisation_to_settings(setup, info)
    info = _add_weights_origin(info, setup.weights)
    if setup.weights and header.get("model"):  # a model file of medvid
        info, import_report = _inherit_from_model_file(setup, info, setup.weights, header, import_report)
    set_model_info(model, info)
    return model, info, import_report


def _inherit_from_model_file(
    setup: RunSetup, info: ModelInfo, weights_file: Path, header: dict[str, Any], import_report: ImportReport | None
) -> tuple[ModelInfo, ImportReport | None]:
    """Add to ``info`` what the run takes from a model file besides the weights, and note that in the import report."""
    resolved = setup.resolved
    stored = read_model_info(weights_file, header)
    will_train = resolved.config.train.max_steps != 0 or must_refit(resolved, import_report)
    if not will_train:
        _require_same_temporal_context(info, stored, weights_file)
        info = _inherit_fits(info, stored, resolved)
        if isinstance(import_report, TransferReport):
            import_report = dataclasses.replace(import_report, lost_fits=_list_lost_fits(info, stored))
        return info, import_report

    # A run that trains inherits only which classes are lesions, unless the user has set these.
    lesions = _map_lesion_classes(info, stored) if resolved.config.train.lesions is None else ()
    if not lesions:
        return info, import_report
    if isinstance(import_report, TransferReport):
        import_report = dataclasses.replace(import_report, lesions=stored.lesions)
    return _add_lesions(info, lesions), import_report


def _copy_normalisation_to_settings(setup: RunSetup, info: ModelInfo) -> None:
    """Set ``clip.mean`` and ``clip.std`` of the run in place, and record that they come from the weights."""
    resolved = setup.resolved
    resolved.config.clip.mean = info.clip.mean
    resolved.config.clip.std = info.clip.std
    origin = Origin(OriginKind.WEIGHTS, (str(setup.weights),))
    resolved.origins.update(dict.fromkeys(("clip.mean", "clip.std"), origin))


def _add_weights_origin(info: ModelInfo, weights_file: Path | None) -> ModelInfo:
    """Name weights that no model card describes: by their file, the setting ``model.weights``, or as the user's own."""
    origin = Path(weights_file or str(info.config.get("weights") or "")).name
    if not origin and is_custom_name(info.name):
        origin = OWN_WEIGHTS
    if info.weights or origin in ("", RANDOM):
        return info
    return dataclasses.replace(info, weights=describe_weights_by_name(origin))


def _require_same_temporal_context(info: ModelInfo, stored: ModelInfo, weights_file: Path) -> None:
    """Reject adding temporal refinement, without any training, to a network that was trained on whole clips."""
    adds_refinement = info.config.get("temporal_stage") and not stored.config.get("temporal_stage")
    if stored.frames > 1 and adds_refinement:
        raise ConfigError(
            f"The network in {weights_file} was trained on clips of {stored.frames} frames, but a temporal "
            "stage would show it single frames. Leave out train.max_steps=0, so that it learns from these."
        )


def _list_lost_fits(info: ModelInfo, stored: ModelInfo) -> tuple[str, ...]:
    """Describe the post-training fits that the stored model has, and the new one has not inherited."""
    return tuple(
        description
        for field, description in _FIT_DESCRIPTIONS.items()
        if getattr(stored, field) and not getattr(info, field)
    )


def build_from_weights(
    info: ModelInfo, weights: Path | None, source: str | None
) -> tuple[nn.Module, ImportReport | None]:
    """Build a network and load any weights; return it with the import report.

    A *derived model* is a base model that the user modifies. If the weights are those of the base model, they are
    loaded before the modification.
    """
    header = checkpoint.read_header(weights) if weights else {}
    has_base_weights = holds_base_model_weights(header, info)
    model = build_model(info.base_info if has_base_weights else info)
    import_report = None if weights is None else load_initial_weights(model, weights, source)
    if has_base_weights:
        model = derive_model(model, info)
    return model, import_report


def _map_lesion_classes(info: ModelInfo, stored: ModelInfo) -> tuple[str, ...]:
    """Return the stored model's lesion classes under their names in ``info``; none if the masks have other classes."""
    masks = find_mask_output(info.outputs)
    stored_masks = find_mask_output(stored.outputs)
    if not (masks and stored_masks and are_outputs_equivalent([masks], [stored_masks])):
        return ()
    return tuple(masks.classes[stored_masks.classes.index(name)] for name in stored_masks.lesions)


def _add_lesions(info: ModelInfo, lesions: tuple[str, ...]) -> ModelInfo:
    """Mark these classes as lesions. The few patients of a fine-tuning may not suffice to detect that again."""
    masks = find_mask_output(info.outputs)
    assert masks is not None
    all_lesions = tuple(name for name in masks.classes if name in lesions or name in masks.lesions)
    marked = dataclasses.replace(masks, lesions=all_lesions)
    return dataclasses.replace(info, outputs=tuple(marked if output is masks else output for output in info.outputs))


def _inherit_fits(info: ModelInfo, stored: ModelInfo, resolved: ResolvedConfig) -> ModelInfo:
    """Return ``info`` with the stored fits that still apply; see the table at the top of this module."""
    config = resolved.config
    fits = set(_CLASS_INDEPENDENT_FITS)
    outputs = info.outputs
    if _list_classes(stored) == _list_classes(info):
        fits |= _CLASS_DEPENDENT_FITS | _choose_pooling_fits(info, stored, config.study)
        outputs = stored.outputs  # regression outputs keep their centre, their scale and their baseline

    masks = find_mask_output(info.outputs)
    if masks and _has_equivalent_masks(stored, masks):
        stored_lesions = _map_lesion_classes(info, stored)
        is_set_by_user = config.train.lesions is not None or (config.train.lesion_threshold and not stored_lesions)
        lesions = masks.lesions if is_set_by_user else stored_lesions
        outputs = tuple(
            dataclasses.replace(output, lesions=lesions) if output.name == masks.name else output for output in outputs
        )
        if set(lesions) == set(stored_lesions):
            fits.add("lesions")  # the lesion threshold

    if _has_other_clips(info, stored):
        fits -= _CLIP_DEPENDENT_FITS
    fits -= _list_disabled_fits(resolved)
    inherited = {name: getattr(stored, name) for name in fits}
    return dataclasses.replace(info, outputs=outputs, synthetic=info.synthetic or stored.synthetic, **inherited)


def _list_classes(info: ModelInfo) -> list[tuple[str, tuple[str, ...]]]:
    """Return the name and the classes of each output."""
    return [(output.name, output.classes) for output in info.outputs]


def _has_equivalent_masks(stored: ModelInfo, masks: OutputSpec) -> bool:
    stored_masks = find_mask_output(stored.outputs)
    return stored_masks is not None and are_outputs_equivalent([masks], [stored_masks])


def _has_other_clips(info: ModelInfo, stored: ModelInfo) -> bool:
    return any(getattr(info, name) != getattr(stored, name) for name in ("size", "stride", "rate", "fan_crop"))


def _list_disabled_fits(resolved: ResolvedConfig) -> set[str]:
    """Return the fits that the user has turned off on the command line, as with ``train.calibrate=false``."""
    setting_by_fit = {"shrinkage": "shrink", "calibration": "calibrate"}
    return {
        fit
        for fit, setting in setting_by_fit.items()
        if not getattr(resolved.config.train, setting) and resolved.origins[f"train.{setting}"] == COMMAND_LINE
    }


def _choose_pooling_fits(info: ModelInfo, stored: ModelInfo, study: StudyConfig) -> set[str]:
    """Return which of the fields ``pooling`` and ``calibration`` are inherited.

    A calibration holds only for the unit that it was fitted on: single videos, or studies pooled in one way. With
    default ``study`` settings, the stored pooling is kept, and so is its calibration.
    """
    if info.pooling and stored.pooling and study == StudyConfig():
        return {"pooling", "calibration"}
    if describe_prediction_unit(info.pooling) == describe_prediction_unit(stored.pooling):
        return {"calibration"}
    return set()


def must_refit(resolved: ResolvedConfig, import_report: ImportReport | None) -> bool:
    """Return whether a trained model must repeat its post-training fits, even if the run takes no step.

    It must if its outputs have changed, or if the number of steps was derived, as by a plan, and not set by the user.
    """
    are_steps_planned = resolved.origins.get("train.max_steps", DEFAULT).is_derived
    return isinstance(import_report, TransferReport) and (are_steps_planned or not import_report.is_complete)


def load_initial_weights(model: nn.Module, weights: Path, source: str | None) -> ImportReport | None:
    """Load initial weights into a network, adapting them to other classes if necessary. Return the import report."""
    if source is not None:
        return import_weights(model, weights, source)
    header = checkpoint.read_header(weights)
    if not header:  # only files that medvid wrote have one
        if is_custom_name(get_model_info(model).name):
            return _load_plain_state(model, weights)
        raise CheckpointError(_explain_unknown_file(model, weights))
    if header.get("kind") == "training":
        raise CheckpointError(
            f"{weights} is for {spell_option('resume')} alone. Give the folder of its run to {spell_option('weights')}."
        )
    return _load_model_file(model, weights, header)


def _load_model_file(model: nn.Module, weights: Path, header: dict[str, Any]) -> ImportReport:
    """Load a model file of medvid. If it has other outputs, load it into a second network, and transfer from that."""
    tensors = read_weights(weights)
    loaded_network = model
    if isinstance(header.get("model"), dict):
        info = get_model_info(model)
        stored = ModelInfo.from_header(header)
        record_normalisation(model, stored.clip.mean, stored.clip.std)
        if stored.spec is info.spec and not are_outputs_equivalent(info.outputs, stored.outputs):
            loaded_network = build_for_outputs(info, stored.outputs)
    tensors = _reset_incompatible_temporal_stage(tensors, loaded_network)
    try:
        loaded_network.load_state_dict(tensors)
    except RuntimeError as error:
        reason = _explain_mismatch(loaded_network, tensors, error)
        raise CheckpointError(f"The weights in {weights} do not fit this model: {reason}") from error
    if loaded_network is not model:
        return transfer_weights(loaded_network, model)
    return TransferReport(source="", loaded=tuple(tensors), summary=f"all weights of {weights.name}", is_complete=True)


def _explain_unknown_file(model: nn.Module, weights: Path) -> str:
    """Return the error message for a foreign file for which no importer was named or recognised."""
    keys = join_truncated(list(read_state(weights)))
    spec = get_model_info(model).spec
    importers = ", ".join(spec.importers)
    source_hint = f", or say what it holds with {spell_option('source', 'KIND')}: {importers}" if importers else ""
    settings = list_backbone_settings(spec) if find_backbone_importer(spec) else []
    backbone_hint = f" If it holds a network of timm, name that with {settings[0]}=NAME." if settings else ""
    return (
        f"{weights} was not written by medvid, and its keys ({keys}) are not those of weights that this model "
        f"lists. Choose another file{source_hint}.{backbone_hint}"
    )


def read_weights(file: Path) -> dict[str, torch.Tensor]:
    """Return all weights of a model file, including frozen ones that it references in a published file."""
    tensors, header = checkpoint.read(file)
    return load_model(file).state_dict() if "base" in header else tensors


def _reset_incompatible_temporal_stage(tensors: dict[str, torch.Tensor], model: nn.Module) -> dict[str, torch.Tensor]:
    """Keep the temporal stage in ``tensors`` if it is of the model's kind; else put in the model's untrained one."""
    initial_stage = {name: tensor for name, tensor in model.state_dict().items() if name.startswith("temporal_stage.")}
    other_tensors = {name: tensor for name, tensor in tensors.items() if not name.startswith("temporal_stage.")}
    buffers = {*dict(model.named_buffers()), "temporal_stage.is_lesion"}  # not every stage has all of them
    stored_stage_keys = tensors.keys() - other_tensors.keys()
    is_same_kind = stored_stage_keys - buffers == initial_stage.keys() - buffers
    return tensors if is_same_kind else other_tensors | initial_stage


def _load_plain_state(model: nn.Module, weights: Path) -> ImportReport:
    """Load a plain state dict into a user-defined network, ignoring wrappers such as DDP's on either side."""
    state = read_state(weights)
    model = model.network if isinstance(model, CustomNetwork) else model
    model_keys = {stripped: key for key, stripped in _strip_wrappers(model.state_dict()).items()}
    renamed = {model_keys.get(stripped, key): state[key] for key, stripped in _strip_wrappers(state).items()}
    hint = "To take a part of them, call load_state_dict on that part in the function that builds your network."
    return load_strictly(model, renamed, source=weights.name, dead={}, hint=hint)


def _strip_wrappers(keys: Iterable[str]) -> dict[str, str]:
    """Map each key to its name without PyTorch's wrappers, and without the modules that enclose all keys.

    For example, ``module.net.conv.weight`` and ``module.net.head.weight`` become ``conv.weight`` and ``head.weight``.
    """
    paths = {
        key: [component for component in key.split(".") if component not in ("module", "_orig_mod")] for key in keys
    }
    prefix_length = len(os.path.commonprefix([path[:-1] for path in paths.values()]))  # noqa: RUF071 - of lists
    return {key: ".".join(path[prefix_length:]) for key, path in paths.items()}


def _explain_mismatch(model: nn.Module, tensors: dict[str, torch.Tensor], error: RuntimeError) -> str:
    """Return advice on a model file that does not fit a network, to replace PyTorch's list of every key."""
    importers = get_model_info(model).spec.importers
    if "encoder" in importers:
        return f"its outputs or settings differ. To take only the encoder, add {spell_argument('source', 'encoder')}"
    if not str(error).startswith("Error(s) in loading state_dict"):  # the network has its own explanation
        return str(error)
    mismatches = compare(model, tensors, source="", dead={}).problems(MAX_EXAMPLE_KEYS)
    if is_custom_name(get_model_info(model).name):
        remedy = f"Give the network that they were trained in, or leave out {spell_option('weights')}."
        return "\n".join([f"its layers or outputs differ. {remedy}", *mismatches])
    remedy = f"Leave out {spell_option('model')} and the model.… settings, so that the file's apply."
    return "\n".join([f"its outputs or settings differ. {remedy}", *mismatches])


# -- Frozen weights, which a model file need not store -----------------------------------------------------------------


def describe_frozen_base(
    setup: RunSetup, model: nn.Module, import_report: ImportReport | None
) -> FrozenWeightsFile | None:
    """For ``train.save=trained``, describe the frozen weights that the model file omits, and the file that has them.

    Raises:
        ConfigError: nothing can be omitted: the run starts from no published weights, nothing is frozen, or the
            frozen parameters are not in these weights.
    """
    weights = setup.weights
    source = setup.source
    if setup.resolved.config.train.save == "all":
        return None
    if setup.resume_state is not None:
        return FrozenWeightsFile.from_dict(setup.run.record["base"])
    owners = {name: model.get_submodule(name.rpartition(".")[0]) for name in find_frozen_parameters(model)}
    # A layer that a derived model has modified may have been initialised at random, so it cannot be omitted.
    frozen = {name for name, layer in owners.items() if not is_changed(layer)}
    if import_report is None or weights is None or source is None or not frozen:
        raise ConfigError(
            "train.save=trained leaves out frozen weights that can be obtained again: start from published weights "
            f"({spell_option('weights', 'FILE')} {spell_option('source', 'KIND')}) and "
            "freeze a part of the model (train.trainable), or set train.save=all."
        )
    former_names = get_changes(model).former_names  # the parameters' names before a derived model moved them
    if missing := sorted({former_names.get(name, name) for name in frozen} - set(import_report.loaded)):
        raise ConfigError(
            f"train.save=trained would lose {len(missing)} frozen parameters that {weights} does not hold: "
            f"{join_truncated(missing)}. Set train.save=all."
        )
    return FrozenWeightsFile(
        file=weights.name,
        sha256=sha256(weights),
        source=source,
        entries=tuple(sorted(frozen)),
        folder=str(weights.resolve().parent),
    )


def describe_weights_file(weights: Path | None, source: str | None) -> dict[str, str | None] | None:
    """Return the name, hash and importer of initial weights, the record's ``begun_from``; None for random weights.

    Raises:
        CheckpointError: there is no such file.
    """
    if weights is None:
        return None
    if not weights.is_file():
        raise CheckpointError(f"There is no model file {weights}. Give another with {spell_option('weights')}.")
    return {"file": weights.name, "sha256": sha256(weights), "source": source}


def find_frozen_parameters(network: nn.Module) -> dict[str, nn.Parameter]:
    """Return, by name, the parameters that neither the optimiser nor a layer's ``after_training`` changes."""
    post_training_prefixes = tuple(f"{name}." for name in detect_capabilities(network).post_training_layers)
    parameters = network.named_parameters()
    return {
        name: parameter
        for name, parameter in parameters
        if not parameter.requires_grad and not name.startswith(post_training_prefixes)
    }


def record_initial_hashes(session: Session) -> None:
    """Record a hash of each child module's initial weights, if the network freezes and unfreezes them in phases."""
    if find_optional_methods(session.network).has_step_hooks:
        session.run.update(frozen_parts={name: hash_weights(child) for name, child in session.network.named_children()})


def find_unchanged_modules(session: Session) -> dict[str, nn.Module]:
    """Return the child modules of the trained network that still have their initial weights, by name."""
    initial_hashes = session.run.record.get("frozen_parts", {})
    unchanged = {}
    for name, child in session.network.named_children():
        is_frozen = {parameter.requires_grad for parameter in child.parameters()} == {False}
        if is_frozen and (name not in initial_hashes or initial_hashes[name] == hash_weights(child)):
            unchanged[name] = child
    return unchanged
