"""Start a run from pretrained weights: a model file of medvid, or weights that were published elsewhere."""

import dataclasses
import os
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import nn

from medvid.fitting.session import Session
from medvid.own.changes import get_changes, is_changed
from medvid.own.network import OwnNetwork
from medvid.own.specs import is_own
from medvid.prediction.abilities import find_abilities
from medvid.runs.cautions import answers_for
from medvid.runs.weights import (
    find_backbone_importer,
    list_backbone_settings,
    normalised_as,
    weights_hash,
    weights_named,
)
from medvid.settings.evaluation import StudyConfig
from medvid.settings.origins import COMMAND_LINE, DEFAULT, Giver, Origin
from medvid.settings.resolved import ResolvedConfig
from medvid.training.start import Start
from medvid.training.transfer import Transfer, are_alike, build_for, transfer_weights
from medvid_core.errors import (
    CheckpointError,
    ConfigError,
    few,
)
from medvid_core.io import checkpoint
from medvid_core.io.files import sha256
from medvid_core.models.build import (
    Base,
    build_model,
    derive_model,
    describe,
    import_weights,
    load_model,
    precedes_change,
    stored_info,
)
from medvid_core.models.info import OF_ANSWERS, ModelInfo
from medvid_core.optional_methods import find_methods
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import RANDOM
from medvid_core.tasks import masks_of
from medvid_core.weights import EXAMPLES, ImportReport, compare, load_strictly, read_state

OWN_WEIGHTS = "those of your code"
"""What a brought network starts from: medvid cannot know whether that is random or pretrained."""


def initial_network(start: Start, info: ModelInfo) -> tuple[nn.Module, ModelInfo, ImportReport | None]:
    """Return the network of step 0, its description as the weights have changed it, and what was imported."""
    composed, config = start.composed, start.composed.config
    torch.manual_seed(config.seed)
    header = checkpoint.peek(start.weights) if start.weights else {}
    model, begun = build_from_weights(info, start.weights, start.source)
    if describe(model).clip != info.clip:  # the weights bring the normalisation they were trained with
        info = describe(model)
        config.clip.mean, config.clip.std = info.clip.mean, info.clip.std
        composed.origins.update(dict.fromkeys(("clip.mean", "clip.std"), Origin(Giver.WEIGHTS, (str(start.weights),))))
    origin = Path(start.weights or str(info.config.get("weights") or "")).name
    origin = origin or (OWN_WEIGHTS if is_own(info.name) else "")
    if not info.weights and origin not in ("", RANDOM):  # no card describes them
        info = model.medvid = dataclasses.replace(info, weights=weights_named(origin))  # type: ignore[assignment]
    learns = config.train.max_steps != 0 or fits_anew(composed, begun)
    if learns and start.weights and header.get("model"):
        theirs = stored_info(start.weights, header)
        if config.train.lesions is None and (lesions := _rename_lesions(info, theirs)):
            info = _add_lesions(info, lesions)
            model.medvid = info  # type: ignore[assignment]
            begun = dataclasses.replace(begun, lesions=theirs.lesions) if isinstance(begun, Transfer) else begun
    elif start.weights and header.get("model"):
        theirs = stored_info(start.weights, header)  # the weights stay what their own training made of them
        if theirs.frames > 1 and info.config.get("temporal_stage") and not theirs.config.get("temporal_stage"):
            raise ConfigError(
                f"The network in {start.weights} has learnt from clips of {theirs.frames} frames, but a temporal "
                "stage would show it single frames. Leave out train.max_steps=0, so that it learns from these."
            )
        info = model.medvid = _inherit(info, theirs, composed)  # type: ignore[assignment]
        fits = {"alarms": "alarm thresholds", "calibration": "calibration", "lesions": "threshold of lesions"}
        lost = tuple(words for name, words in fits.items() if getattr(theirs, name) and not getattr(info, name))
        begun = dataclasses.replace(begun, lost_fits=lost) if isinstance(begun, Transfer) else begun
    return model, info, begun


def build_from_weights(
    info: ModelInfo, weights: Path | None, source: str | None
) -> tuple[nn.Module, ImportReport | None]:
    """Build a network and load any weights, before the change of a derived model; also return what was loaded."""
    is_changed_later = precedes_change(checkpoint.peek(weights) if weights else {}, info)
    model = build_model(info.of_base if is_changed_later else info)
    begun = None if weights is None else start_from(model, weights, source)
    return derive_model(model, info) if is_changed_later else model, begun


def _rename_lesions(ours: ModelInfo, theirs: ModelInfo) -> tuple[str, ...]:
    """Return our names for their classes of lesions; nothing if the masks have other classes."""
    new = masks_of(ours.outputs)
    old = masks_of(theirs.outputs)
    if not (new and old and are_alike([new], [old])):
        return ()
    return tuple(new.classes[old.classes.index(name)] for name in old.lesions)


def _add_lesions(info: ModelInfo, lesions: tuple[str, ...]) -> ModelInfo:
    """Keep the lesions of a network that learns on. The few patients of a fine-tuning may not show them as such."""
    masks = masks_of(info.outputs)
    assert masks is not None
    joined = tuple(name for name in masks.classes if name in lesions or name in masks.lesions)
    marked = dataclasses.replace(masks, lesions=joined)
    return dataclasses.replace(info, outputs=tuple(marked if each is masks else each for each in info.outputs))


def _inherit(ours: ModelInfo, theirs: ModelInfo, composed: ResolvedConfig) -> ModelInfo:
    """Return the description of a network that learns nothing, with all that was fitted to it and still applies."""
    config, kept = composed.config, {"pictures", "form", "alarms", "alarm_curves", *OF_ANSWERS}
    outputs = ours.outputs
    if [(o.name, o.classes) for o in theirs.outputs] == [(o.name, o.classes) for o in ours.outputs]:
        kept |= {"shrinkage", "class_weights", "constants"}
        outputs = theirs.outputs  # numbers keep their centre, their scale and their baseline
        if ours.pooling and theirs.pooling and config.study == StudyConfig():
            kept |= {"pooling", "calibration"}
        elif answers_for(ours.pooling) == answers_for(theirs.pooling):
            kept.add("calibration")
    if (new := masks_of(ours.outputs)) and (old := masks_of(theirs.outputs)) and are_alike([new], [old]):
        renamed = _rename_lesions(ours, theirs)
        is_asked = config.train.lesions is not None or (config.train.lesion_threshold and not renamed)
        lesions = new.lesions if is_asked else renamed
        outputs = tuple(dataclasses.replace(o, lesions=lesions) if o.name == new.name else o for o in outputs)
        if set(lesions) == set(renamed):
            kept.add("lesions")
    if any(getattr(ours, name) != getattr(theirs, name) for name in ("size", "stride", "rate", "fan_crop")):
        kept -= {"alarms", "alarm_curves", "calibration", "lesions"}  # other clips give other scores
    for name, setting in (("shrinkage", "shrink"), ("calibration", "calibrate")):
        if not getattr(config.train, setting) and composed.origins[f"train.{setting}"] == COMMAND_LINE:
            kept.discard(name)
    inherited = {name: getattr(theirs, name) for name in kept}
    return dataclasses.replace(ours, outputs=outputs, synthetic=ours.synthetic or theirs.synthetic, **inherited)


def fits_anew(composed: ResolvedConfig, begun: ImportReport | None) -> bool:
    """Whether a trained model must repeat what it fits after training, even if the run takes no step."""
    by_plan = composed.origins.get("train.max_steps", DEFAULT).is_derived
    return isinstance(begun, Transfer) and (by_plan or not begun.is_whole)


def start_from(model: nn.Module, weights: Path, source: str | None) -> ImportReport | None:
    """Load weights to start from, and return what was loaded."""
    if source is not None:
        return import_weights(model, weights, source)
    if not (header := checkpoint.peek(weights)):
        if is_own(describe(model).name):
            return _load_plain_state(model, weights)
        keys, kinds = few(list(read_state(weights))), ", ".join(describe(model).spec.importers)
        spec = describe(model).spec
        settings = list_backbone_settings(spec) if find_backbone_importer(spec) else []
        by_setting = f" If it holds a network of timm, name that with {settings[0]}=NAME." if settings else ""
        raise CheckpointError(
            f"{weights} was not written by medvid, and its keys ({keys}) are not those of weights that this model "
            f"lists. Choose another file{f', or say what it holds with --source KIND: {kinds}' if kinds else ''}."
            f"{by_setting}"
        )
    if header.get("kind") == "training":
        raise CheckpointError(f"{weights} is for --resume alone. Give the folder of its run to --weights.")
    tensors = read_weights(weights)
    trained = model
    if isinstance(header.get("model"), dict):
        ours = describe(model)
        theirs = ModelInfo.from_header(header)
        normalised_as(model, theirs.clip.mean, theirs.clip.std)
        if theirs.spec is ours.spec and not are_alike(ours.outputs, theirs.outputs):
            trained = build_for(ours, theirs.outputs)
    tensors = _renew_other_stage(tensors, trained)
    try:
        trained.load_state_dict(tensors)
    except RuntimeError as error:
        why = _why_not(trained, tensors, error)
        raise CheckpointError(f"The weights in {weights} do not fit this model: {why}") from error
    if trained is model:
        return Transfer(source="", loaded=tuple(tensors), summary=f"all weights of {weights.name}", is_whole=True)
    return transfer_weights(trained, model)


def read_weights(file: Path) -> dict[str, torch.Tensor]:
    """Return the weights of a model file, with those that it leaves to a published file."""
    tensors, header = checkpoint.read(file)
    return load_model(file).state_dict() if "base" in header else tensors


def _renew_other_stage(tensors: dict[str, torch.Tensor], model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the weights with the model's untrained temporal stage, if they have none or one of another kind."""
    ours = {name: tensor for name, tensor in model.state_dict().items() if name.startswith("temporal_stage.")}
    rest = {name: tensor for name, tensor in tensors.items() if not name.startswith("temporal_stage.")}
    buffers = {*dict(model.named_buffers()), "temporal_stage.is_lesion"}  # not every stage has all of them
    return tensors if tensors.keys() - rest.keys() - buffers == ours.keys() - buffers else rest | ours


def _load_plain_state(model: nn.Module, weights: Path) -> ImportReport:
    """Load a state dict into the user's network, whatever wrappers either of them has."""
    state = read_state(weights)
    model = model.network if isinstance(model, OwnNetwork) else model
    ours = {bare: key for key, bare in _strip_wrappers(model.state_dict()).items()}
    renamed = {ours.get(bare, key): state[key] for key, bare in _strip_wrappers(state).items()}
    hint = "To take a part of them, call load_state_dict on that part in the function that builds your network."
    return load_strictly(model, renamed, source=weights.name, dead={}, hint=hint)


def _strip_wrappers(keys: Iterable[str]) -> dict[str, str]:
    """Map each key to its name without PyTorch's wrappers, and without the modules that enclose all keys."""
    paths = {key: [part for part in key.split(".") if part not in ("module", "_orig_mod")] for key in keys}
    shared = len(os.path.commonprefix([path[:-1] for path in paths.values()]))  # noqa: RUF071 - of lists
    return {key: ".".join(path[shared:]) for key, path in paths.items()}


def _why_not(model: nn.Module, tensors: dict[str, torch.Tensor], error: RuntimeError) -> str:
    """Say what to do about a file of medvid that a model has refused, in place of PyTorch's list of every key."""
    importers = describe(model).spec.importers
    if "encoder" in importers:
        return "its outputs or settings differ. To take only the encoder, add --source encoder"
    if not str(error).startswith("Error(s) in loading state_dict"):  # the network has its own explanation
        return str(error)
    misfits = compare(model, tensors, source="", dead={}).problems(EXAMPLES)
    if is_own(describe(model).name):
        remedy = "Give the network that they were trained in, or leave out --weights."
        return "\n".join([f"its layers or outputs differ. {remedy}", *misfits])
    remedy = "Leave out --model and the model.… settings, so that the file's apply."
    return "\n".join([f"its outputs or settings differ. {remedy}", *misfits])


def base_of(start: Start, model: nn.Module, begun: ImportReport | None) -> Base | None:
    """Return what the model file may leave out, as ``train.save`` asks.

    Raises:
        ConfigError: nothing may be left out: the run starts from no published weights, nothing is frozen, or what is
            frozen is not in them.
    """
    weights, source = start.weights, start.source
    if start.composed.config.train.save == "all":
        return None
    if start.past is not None:
        return Base.from_dict(StoredRun(start.directory).training_record["base"])
    owners = {name: model.get_submodule(name.rpartition(".")[0]) for name in find_frozen_parameters(model)}
    frozen = {name for name, layer in owners.items() if not is_changed(layer)}  # a change may draw random numbers
    if begun is None or weights is None or source is None or not frozen:
        raise ConfigError(
            "train.save=trained leaves out frozen weights that can be obtained again: start from published weights "
            "(--weights FILE --source KIND) and freeze a part of the model (train.trainable), or set train.save=all."
        )
    if lost := sorted({get_changes(model).former_names.get(name, name) for name in frozen} - set(begun.loaded)):
        raise ConfigError(
            f"train.save=trained would lose {len(lost)} frozen parameters that {weights} does not hold: "
            f"{few(lost)}. Set train.save=all."
        )
    return Base(
        file=weights.name,
        sha256=sha256(weights),
        source=source,
        entries=tuple(sorted(frozen)),
        folder=str(weights.resolve().parent),
    )


def start_of(weights: Path | None, source: str | None) -> dict[str, str | None] | None:
    """Return the weights a run starts from, as recorded under ``begun_from``; None for random weights.

    Raises:
        CheckpointError: there is no such file.
    """
    if weights is None:
        return None
    if not weights.is_file():
        raise CheckpointError(f"There is no model file {weights}. Give another with --weights.")
    return {"file": weights.name, "sha256": sha256(weights), "source": source}


def find_frozen_parameters(network: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters that learn neither in the steps nor in a layer's ``after_training``, by name."""
    late = tuple(f"{name}." for name in find_abilities(network).late_layers)
    parameters = network.named_parameters()
    return {name: each for name, each in parameters if not each.requires_grad and not name.startswith(late)}


def record_frozen_parts(session: Session) -> None:
    """Record the initial weights of each part, if the network can change or freeze its parts by itself."""
    if find_methods(session.network).has_stages:
        session.run.update(frozen_parts={name: weights_hash(part) for name, part in session.network.named_children()})


def find_unchanged_parts(session: Session) -> dict[str, nn.Module]:
    """Return the parts of the trained network that still have their initial weights, by name."""
    children, initial = session.network.named_children(), session.run.record.get("frozen_parts", {})
    frozen = {name: part for name, part in children if {each.requires_grad for each in part.parameters()} == {False}}
    return {name: part for name, part in frozen.items() if name not in initial or initial[name] == weights_hash(part)}
