"""Resolve ``--weights`` to a file and a description of it, and download published weights on request.

Each model has a *model card*, which lists published weights (`Weights`): their name, address, checksum, licence terms,
the settings that they need, and their *source*, the name of the importer that converts them for the model.
`find_weights` is the entry point, and tells three cases apart::

    --weights              where the description comes from                       function
    a run or medvid file   the file's header                                      _describe_medvid_file
    a name, or timm/NAME   the card, or the model's ``recognises`` function       find_by_name
    any other checkpoint   the card's entry with the same keys and checksum       _identify_checkpoint

Only weights that are given by name are downloaded, and only when `WeightsFile.fetch` is called.
"""

import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import MISSING, dataclass, fields, replace
from operator import attrgetter
from pathlib import Path
from typing import Any

from torch import Tensor

from medvid.hub.download import DownloadError, create_download_error, download, find_in_hub_cache, has_wrong_checksum
from medvid.runs.weights import (
    describe_as_weights,
    find_backbone_importer,
    index_by_name,
    list_backbone_settings,
    list_prefixes,
)
from medvid.system.progress import Progress
from medvid_core import plugins
from medvid_core.caller import for_caller, spell_argument
from medvid_core.errors import CheckpointError, ConfigError, did_you_mean, join_truncated, shell_quote
from medvid_core.io import checkpoint
from medvid_core.io.files import NoLocksError, hold_lock, sha256
from medvid_core.models.info import ModelInfo
from medvid_core.models.loading import MODEL_FILE, find_model_file
from medvid_core.remedies import advise_on_path
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec, Settings, Weights, resolve
from medvid_core.weights import get_download_folder, read_state, unwrap_state

MAX_SILENT_DOWNLOAD_MB = 120
"""Larger downloads need the user's consent, as do those of unknown size or with restricted terms."""

MIN_BACKBONE_KEYS = 50
"""The state dict of every listed backbone has more keys than this."""


@dataclass(frozen=True)
class WeightsFile:
    """A file of initial weights, which may still have to be downloaded.

    Attributes:
        path: where the file is, or will be after `fetch`.
        source: the importer that reads it; None for a model file of medvid, or if that is unknown.
        description: its origin, terms and settings, as far as they are known; None if nothing is.
        is_named: whether the user gave a name from a model card instead of a file.
        trained_model: the model description in the file, if it is a complete medvid model of this architecture.
    """

    path: Path
    source: str | None
    description: Weights | None = None
    is_named: bool = False
    trained_model: ModelInfo | None = None

    @property
    def is_available(self) -> bool:
        """Whether the file is on this machine, so that `fetch` needs neither network nor consent."""
        return self.path.is_file() or bool(self.description and self.is_named and find_in_hub_cache(self.description))

    def fetch(self, agreed: bool = False) -> Path:
        """Return the file. Named weights are downloaded if they are missing, and checked.

        Args:
            agreed: whether the user has agreed to the download and the terms (``--yes``).

        Raises:
            CheckpointError: the download was declined or failed, or the checksum is wrong.
        """
        if self.description is None or not self.is_named:
            return self.path
        if not self.is_available:
            _confirm_download(self.description, self.path, agreed)
        path = self.path
        if not path.is_file():
            path = _download_once(self.description, path)
        if has_wrong_checksum(path, self.description):
            raise CheckpointError(
                f"{path} is not the published file of {self.description.name}: its checksum is wrong. Delete it and "
                "try again."
            )
        checksum_status = "checksum verified" if self.description.sha256 else "no checksum is known to verify it"
        Progress().say(
            f"{self.description.name} is in {path} ({checksum_status})",
            "detail" if self.description.sha256 else "message",
        )
        return path


def _download_once(weights: Weights, path: Path) -> Path:
    """Download weights to a path, under a lock, since all processes of a job try to at once.

    If the path is not writable, as in a container's image, return the file in the Hub's cache if there is one.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            with suppress(NoLocksError):  # at worst, two processes download it
                stack.enter_context(hold_lock(path.with_name(f".{path.name}.lock"), wait=True))
            if not path.is_file():
                download(weights, path)
    except OSError as error:
        if cached := find_in_hub_cache(weights):
            return cached
        raise CheckpointError(
            f"{weights.name} cannot be stored in {path.parent}: {error.strerror or error}. Set TORCH_HOME to a folder "
            "that you can write to."
        ) from error
    return path


def find_weights(models: Sequence[ModelSpec], path_or_name: Path, source: str | None = None) -> WeightsFile:
    """Resolve ``--weights`` and ``--source`` to a file and its description. Nothing is downloaded.

    Args:
        models: the models whose cards are searched. The first that lists a name is used.
        path_or_name: a file, a run or another folder with a ``model.safetensors``, or a name in one of the cards.
        source: an importer, or the name in a card of the weights that the file holds; None: infer it from the keys.
            It may be followed by a colon and the submodule of the file to read.

    Raises:
        CheckpointError: there is no such file or name, or the file cannot be read.
        ConfigError: several published files have these keys.
    """
    source_name, _, submodule = (source or "").partition(":")
    if submodule:
        whole_file = find_weights(models, path_or_name, source_name)
        return replace(whole_file, source=f"{whole_file.source or source_name}:{submodule}")
    listed_weights = index_by_name(weights for model in models for weights in model.card.weights)
    is_run = (path_or_name / MODEL_FILE).is_file() or StoredRun(path_or_name).is_run
    if is_run and path_or_name.as_posix() not in listed_weights:
        path_or_name = choose_model_file(path_or_name)
    if not path_or_name.is_file():
        weights = _require_named_weights(models, listed_weights, path_or_name)
        return WeightsFile(get_download_folder() / weights.file, weights.source, weights, is_named=True)
    if source in listed_weights:
        return WeightsFile(path_or_name, listed_weights[source].source, listed_weights[source])
    header = checkpoint.read_header(path_or_name)
    if header:  # medvid wrote this file
        if models and "model" in header:
            return _describe_medvid_file(models, path_or_name, source, header)
        return WeightsFile(path_or_name, source)
    if not listed_weights and not any(model.recognises for model in models):
        return WeightsFile(path_or_name, source)
    return _identify_checkpoint(models, listed_weights, path_or_name, source)


def _identify_checkpoint(
    models: Sequence[ModelSpec], listed_weights: Mapping[str, Weights], file: Path, source: str | None
) -> WeightsFile:
    """Match a third-party checkpoint to published weights, by its keys, then its checksum, then its file name."""
    state = read_state(file)
    state |= unwrap_state(state)  # match the keys both as they are stored and without their wrappers
    key_matches = [
        weights for weights in listed_weights.values() if source in (None, weights.source) and _has_keys(state, weights)
    ]
    key_matches = _deduplicate_by_file(key_matches)
    digest = sha256(file) if any(weights.sha256 for weights in key_matches) else ""
    checksum_matches = [weights for weights in key_matches if weights.sha256 and digest.startswith(weights.sha256)]
    if not checksum_matches:  # no certain match, so the models' own `recognises` functions are asked first
        recognised = _recognise_weights(models, file)
        if recognised and source in (None, recognised.source):
            return WeightsFile(file, recognised.source, recognised)
    if not key_matches:  # an unknown file: its description holds only its name
        return WeightsFile(file, source, Weights(name=file.name, source=source or "", file=""))
    description = _describe_best_match(file, checksum_matches or key_matches, has_known_checksum=bool(checksum_matches))
    return WeightsFile(file, description.source, description)


def _describe_best_match(file: Path, matches: Sequence[Weights], has_known_checksum: bool) -> Weights:
    """Describe a file that has the keys of published weights, and prefer those with its file name.

    It counts as the published file only if a single match has its checksum, or its name if no checksum is published.
    Another file with the same keys may have been fine-tuned, so it does not get the published terms.

    Raises:
        ConfigError: the matches differ in their settings or their training data.
    """
    file_name = re.sub(r"-[0-9a-f]{8}$", "", file.stem) + file.suffix  # some published names end in a hash
    matches = [weights for weights in matches if weights.file == file_name] or matches
    first = matches[0]
    if not _are_interchangeable(matches):
        raise ConfigError(
            f"{file} may hold {' or '.join(weights.name for weights in matches)}: their files have the same keys, but "
            f"their settings or training data differ. Say which, for example: {spell_argument('source', first.name)}"
        )
    is_verified = has_known_checksum if first.sha256 else first.file == file_name
    return first if len(matches) == 1 and is_verified else _describe_key_match(file, matches)


def find_backbone(model: ModelSpec, weights_file: WeightsFile, user_settings: Settings) -> WeightsFile:
    """For a model that takes any backbone, find out which one an unrecognised checkpoint holds.

    ``weights_file`` comes from `find_weights`, and is returned unchanged if this does not apply or nothing is found.

    The backbone is the one that the user's settings name, or else a listed one whose keys lie anywhere in the file.
    """
    importer = find_backbone_importer(model)
    source_name, _, submodule = (weights_file.source or importer).partition(":")
    if not importer or source_name != importer:  # the file is not read as a backbone
        return weights_file
    description = weights_file.description
    if description is None or _is_identified(weights_file):
        return weights_file

    user_backbones = [user_settings[key] for key in list_backbone_settings(model) if user_settings.get(key)]
    if user_backbones:
        settings = _list_backbone_requirements(model, str(user_backbones[0]))
        description = replace(description, source=importer, settings=settings)
        return WeightsFile(weights_file.path, weights_file.source or importer, description)

    key_matches = _find_nested_backbones(model, read_state(weights_file.path, submodule))
    if not key_matches or not _are_interchangeable(key_matches):
        return weights_file
    description = _describe_key_match(weights_file.path, key_matches)
    return WeightsFile(weights_file.path, weights_file.source or description.source, description)


def _is_identified(weights_file: WeightsFile) -> bool:
    """Whether these are named weights, or have been matched to published settings, or were written by medvid."""
    has_settings = weights_file.description is not None and weights_file.description.settings
    return bool(weights_file.is_named or has_settings or checkpoint.read_header(weights_file.path))


def _find_nested_backbones(model: ModelSpec, state: Mapping[str, Tensor]) -> list[Weights]:
    """Return the card's weights whose keys occur in any large submodule of a state dict, without its prefix."""
    modules = [
        {key.removeprefix(prefix): tensor for key, tensor in state.items() if key.startswith(prefix)}
        for prefix in list_prefixes(state, MIN_BACKBONE_KEYS)
    ]
    return [weights for weights in model.card.weights if any(_has_keys(module, weights) for module in modules)]


def _list_backbone_requirements(model: ModelSpec, backbone: str) -> Settings:
    """Return the settings that a timm backbone needs with any weights. The importer adds its default normalisation."""
    try:
        default_weights = _recognise_weights([model], Path("timm", backbone))
    except CheckpointError:  # timm has no weights for it
        return {}
    if default_weights is None:
        return {}
    excluded_keys = (*list_backbone_settings(model), "clip.mean", "clip.std")
    return {key: value for key, value in default_weights.settings.items() if key not in excluded_keys}


def _are_interchangeable(candidates: Sequence[Weights]) -> bool:
    """Return whether these weights have the same importer, settings and training data sets."""
    get_requirements = attrgetter("source", "settings", "datasets")
    return all(get_requirements(weights) == get_requirements(candidates[0]) for weights in candidates)


def _describe_key_match(file: Path, key_matches: Sequence[Weights]) -> Weights:
    """Describe a file that has the keys of published weights. Its training data and terms remain unknown."""
    terms = ". ".join(
        f"Those of {weights.name} (--source {weights.name}) are: {weights.terms}" for weights in key_matches
    )
    name = f"{file.name}, with the keys of {key_matches[0].name}"
    return replace(key_matches[0], name=name, terms=f"unknown. {terms}", trained_on="")


def _deduplicate_by_file(entries: Iterable[Weights]) -> list[Weights]:
    """Keep the first entry for each file, since the cards of several models may list the same one."""
    weights_by_file: dict[str, Weights] = {}
    for weights in entries:
        weights_by_file.setdefault(weights.file, weights)
    return list(weights_by_file.values())


def find_by_name(models: Sequence[ModelSpec], name: Path) -> Weights | None:
    """Return the weights with this name or repository, if any. A card's entry is preferred, since it is pinned."""
    listed_weights = index_by_name(weights for model in models for weights in model.card.weights)
    if weights := listed_weights.get(name.as_posix()):
        return weights
    weights = _recognise_weights(models, name)
    return weights and listed_weights.get(weights.repository, weights)


def _require_named_weights(models: Sequence[ModelSpec], listed_weights: Mapping[str, Weights], name: Path) -> Weights:
    """Like `find_by_name`, but raise an error with advice if there are no such weights.

    Raises:
        CheckpointError: there are none.
    """
    if weights := find_by_name(models, name):
        return weights
    if folds := StoredRun(name).runs:
        raise CheckpointError(
            f"{name} holds several models. Give one of its runs, such as {shell_quote(folds[0].path)}."
        )
    _reject_weights_of_other_models(models, name.as_posix())
    name_hint = ", or see the names in: medvid-run plugins weights" if listed_weights else ""
    looks_like_hub_id = len(name.parts) == 2 and not name.parent.exists()  # "a/b", where "a" is no folder
    if looks_like_hub_id and any(map(find_backbone_importer, models)):
        name_hint += ". From the Hugging Face Hub, medvid accepts only the ids listed there, and any timm/NAME"
    suggestion = did_you_mean(str(name), listed_weights).strip()
    remedy = advise_on_path(name, suggestion or f"Check the path{name_hint}.")
    raise CheckpointError(f"The weights file {name} does not exist. {remedy}")


def _reject_weights_of_other_models(models: Sequence[ModelSpec], name: str) -> None:
    """Raise a `CheckpointError` if only other models take weights of this name."""
    accepting_models = [
        model.name
        for model in plugins.registry().specs(ModelSpec)
        if name in index_by_name(model.card.weights) or (find_backbone_importer(model) and name.startswith("timm/"))
    ]
    if not accepting_models or len(models) != 1:
        return
    listed_names = [weights.name for weights in models[0].card.weights]
    accepted_text = f"It takes {join_truncated(listed_names)}" if listed_names else "It lists no published weights"
    accepted_text += ", and any timm/NAME" if find_backbone_importer(models[0]) else ""
    raise CheckpointError(
        f"The model {models[0].name} cannot start from {name}. {accepted_text}; see: medvid-run plugins weights. For "
        f"{name}, choose one of these models: {', '.join(accepting_models)}."
    )


def _recognise_weights(models: Sequence[ModelSpec], path_or_name: Path) -> Weights | None:
    """Return the description from the first model whose ``recognises`` function identifies this name or file."""
    references = dict.fromkeys(model.recognises for model in models)
    descriptions = (resolve(reference)(path_or_name) for reference in references if reference)
    return next(filter(None, descriptions), None)


def _describe_medvid_file(
    models: Sequence[ModelSpec], file: Path, source: str | None, header: Mapping[str, Any]
) -> WeightsFile:
    """Describe a file that medvid wrote, with its settings and the terms of the weights that it started from."""
    info = ModelInfo.from_header(header)
    file_spec = info.spec
    weights = describe_as_weights(info, file_spec, file.name)
    target_spec = _choose_target_model(models, file_spec, info.name)
    is_same_model = target_spec is file_spec
    # Models with an importer "encoder" can exchange their encoders. Only a file of the same model is loaded whole.
    can_exchange_encoders = "encoder" in target_spec.importers and "encoder" in file_spec.importers
    if not (is_same_model or can_exchange_encoders):  # the settings of another model do not apply
        return WeightsFile(file, source, replace(weights, settings={}))
    is_loaded_whole = is_same_model and header.get("kind") == "model"
    if can_exchange_encoders and not source:
        source = None if is_loaded_whole else "encoder"
    settings = _select_inherited_settings(weights.settings, target_spec, is_same_model)
    is_complete_model = is_same_model and source is None and "imported" not in header
    trained_model = info if is_complete_model else None
    return WeightsFile(file, source, replace(weights, settings=settings), trained_model=trained_model)


def _choose_target_model(models: Sequence[ModelSpec], file_spec: ModelSpec, file_model_name: str) -> ModelSpec:
    """Return the model that will load a medvid file: the file's own model if that is wanted, else the first."""
    # A derived model loads the weights as its base model, and applies its change afterwards.
    is_wanted = file_spec in models or models[0].base == file_model_name
    return file_spec if is_wanted else models[0]


def _select_inherited_settings(file_settings: Settings, model: ModelSpec, is_same_model: bool) -> Settings:
    """Return the settings that a model takes over from a file: its architecture, and for some models its clips."""
    defaults = {f"model.{field.name}": field.default for field in fields(resolve(model.config))}
    defaults.pop("model.scan_backend", None)  # it suited the machine that the file was trained on
    inherits_clips = model.card.weights and model.inherits_clips
    settings = {
        key: value
        for key, value in file_settings.items()
        if key in defaults or (inherits_clips and key.startswith("clip."))
    }
    if is_same_model:  # a file of an earlier release lacks newer settings, which then take their defaults
        missing_keys = sorted(defaults.keys() - settings.keys())
        settings |= {key: defaults[key] for key in missing_keys if defaults[key] is not MISSING}
    return settings


def _has_keys(state: Mapping[str, Tensor], weights: Weights) -> bool:
    """Return whether a state dict has the keys and shapes that distinguish these weights.

    ``weights.keys`` maps regular expressions to shapes. For each, some key must match and have a shape that begins with
    the given one. If the shape is None, no key may match.
    """

    def has_matching_key(pattern: str, leading_shape: tuple[int, ...] | None) -> bool:
        shapes = [tensor.shape for key, tensor in state.items() if re.fullmatch(pattern, key)]
        if leading_shape is None:
            return not shapes
        return any(shape[: len(leading_shape)] == leading_shape for shape in shapes)

    return bool(weights.keys) and all(has_matching_key(pattern, shape) for pattern, shape in weights.keys.items())


def _confirm_download(weights: Weights, path: Path, agreed: bool) -> None:
    """Show the terms, and ask before a download that is large or restricted.

    Raises:
        CheckpointError: there is nothing to download, or the user has not agreed.
    """
    if not weights.address:
        raise create_download_error(f"medvid cannot download {weights.name} ({weights.terms}).", weights, path)
    size = f"{weights.megabytes:,} MB" if weights.megabytes else "size unknown"
    terms = f"{weights.name}: {weights.address} ({size})\nterms: {weights.terms}"
    print(terms, file=sys.stderr)
    is_small = 0 < weights.megabytes <= MAX_SILENT_DOWNLOAD_MB
    needs_consent = weights.restricted or not is_small
    if agreed or not needs_consent or _ask_for_consent():
        return
    explanation = f"{weights.name} was not downloaded. To accept its terms and download it, add"
    argument = for_caller("--yes", "accept_terms=True")
    refusal = DownloadError(f"{explanation} {argument}.", stored_text=f"{explanation} --yes.")
    refusal.add_note(terms)  # a call from Python has not printed them
    raise refusal


def _ask_for_consent() -> bool:
    """Return whether the user accepts at the terminal. Without a terminal, or in a distributed job, nobody is asked."""
    is_distributed = "RANK" in os.environ  # the launcher sets it
    if not (sys.stdin and sys.stdin.isatty()) or is_distributed:
        return False
    print("Accept the terms and download? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def choose_model_file(run_or_file: os.PathLike[str] | str) -> Path:
    """Return a run's model file, or its best checkpoint if it has not finished. CheckpointError: it has neither."""
    run = StoredRun(run_or_file)
    return run / run.BEST if _has_only_checkpoint(run) else find_model_file(run_or_file)


def warn_if_unfinished(folder: Path | None) -> list[str]:
    """Return a note if the folder is that of a run which has only a checkpoint so far."""
    if folder is None or not _has_only_checkpoint(StoredRun(folder)):
        return []
    return ["The run has not finished: this is its best checkpoint so far, without its final fit and calibration."]


def _has_only_checkpoint(run: StoredRun) -> bool:
    return not run.model_file.is_file() and (run / run.BEST).is_file()
