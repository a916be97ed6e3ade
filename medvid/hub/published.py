"""What ``--weights`` stands for: published weights by name, downloaded on request, or a file, known by its keys."""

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

from medvid.hub.download import download, explain_manual_download, find_in_hub_cache, has_wrong_checksum
from medvid.runs.weights import as_weights, find_backbone_importer, index_by_name, list_backbone_settings, list_prefixes
from medvid.system.progress import Progress
from medvid_core import plugins
from medvid_core.errors import CheckpointError, ConfigError, did_you_mean, few, quoted
from medvid_core.io import checkpoint
from medvid_core.io.files import NoLocksError, locked, sha256
from medvid_core.models.build import MODEL_FILE, model_file
from medvid_core.models.info import ModelInfo
from medvid_core.remedies import for_path
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec, Settings, Weights, resolve
from medvid_core.weights import downloads, read_state, unwrap_state

LARGE_MB = 120
"""Larger downloads need the user's consent, as do those of unknown size or with restricted terms."""

LEAST_KEYS = 50
"""Every listed backbone has more keys."""


@dataclass(frozen=True)
class Found:
    """Weights to start from.

    Attributes:
        path: where the file is, or will be after `fetch`.
        source: the importer that reads it; None for a model file of medvid, or if that is unknown.
        listed: its origin, terms and settings, as far as they are known; None if nothing is.
        named: whether the user gave the name in the card rather than a file.
        trained: what the file says of itself, if it is a whole model of this architecture that medvid wrote.
    """

    path: Path
    source: str | None
    listed: Weights | None = None
    named: bool = False
    trained: ModelInfo | None = None

    @property
    def present(self) -> bool:
        """Whether the file is on this machine, so that `fetch` needs neither network nor consent."""
        return self.path.is_file() or bool(self.listed and self.named and find_in_hub_cache(self.listed))

    def fetch(self, agreed: bool = False) -> Path:
        """Return the file. Named weights are downloaded if they are missing, and checked.

        Args:
            agreed: whether the user has agreed to the download and the terms (``--yes``).

        Raises:
            CheckpointError: the download was declined or failed, or the checksum is wrong.
        """
        if self.listed is None or not self.named:
            return self.path
        if not self.present:
            _ask(self.listed, self.path, agreed)
        path = self.path
        if not path.is_file():
            path = _download_once(self.listed, path)
        if has_wrong_checksum(path, self.listed):
            raise CheckpointError(
                f"{path} is not the published file of {self.listed.name}: its checksum is wrong. Delete it and "
                "try again."
            )
        checked = "checksum verified" if self.listed.sha256 else "no checksum is known to verify it"
        Progress().say(f"{self.listed.name} is in {path} ({checked})", "detail" if self.listed.sha256 else "message")
        return path


def _download_once(weights: Weights, path: Path) -> Path:
    """Download weights to a path, unless another process does so meanwhile, as all those of a job try to.

    If nothing can be stored there, as in a container's image, return the file in the Hub's cache if it has one.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with ExitStack() as held:
            with suppress(NoLocksError):  # at worst, two processes download it
                held.enter_context(locked(path.with_name(f".{path.name}.lock"), wait=True))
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


def find(models: Sequence[ModelSpec], given: Path, source: str | None = None) -> Found:
    """Find out what ``--weights`` and ``--source`` stand for; nothing is downloaded.

    Args:
        models: those whose cards are searched; the first that lists a name counts.
        given: a file, a run or another folder with a ``model.safetensors``, or a name in one of the cards.
        source: an importer, or the name in a card of the weights that the file holds; None: judge by its keys.
            After a colon may follow the part of the file to read.

    Raises:
        CheckpointError: there is no such file or name, or the file cannot be read.
        ConfigError: several published files have these keys.
    """
    kind, _, part = (source or "").partition(":")
    if part:
        whole = find(models, given, kind)
        return replace(whole, source=f"{whole.source or kind}:{part}")
    listed = index_by_name(weights for model in models for weights in model.card.weights)
    is_run = (given / MODEL_FILE).is_file() or StoredRun(given).is_run
    if is_run and given.as_posix() not in listed:
        given = choose_model_file(given)
    if not given.is_file():
        weights = _named(models, listed, given)
        return Found(downloads() / weights.file, weights.source, weights, named=True)
    if source in listed:
        return Found(given, listed[source].source, listed[source])
    if header := checkpoint.peek(given):
        return _own(models, given, source, header) if models and "model" in header else Found(given, source)
    if not listed and not any(model.recognises for model in models):
        return Found(given, source)
    state = read_state(given)
    state |= unwrap_state(state)
    alike = [weights for weights in listed.values() if source in (None, weights.source) and _has_keys(state, weights)]
    alike = list(_first(alike, "file").values())  # several models may list one file
    digest = sha256(given) if any(weights.sha256 for weights in alike) else ""
    same = [weights for weights in alike if weights.sha256 and digest.startswith(weights.sha256)]
    if not same and (other := _recognised(models, given)) and source in (None, other.source):
        return Found(given, other.source, other)
    name = re.sub(r"-[0-9a-f]{8}$", "", given.stem) + given.suffix  # some published names end in a hash
    alike = [weights for weights in same or alike if weights.file == name] or same or alike
    if not _need_the_same(alike):
        raise ConfigError(
            f"{given} may hold {' or '.join(weights.name for weights in alike)}: their files have the same keys, but "
            f"their settings or training data differ. Say which, for example: --source {alike[0].name}"
        )
    if not alike:
        return Found(given, source, Weights(name=given.name, source=source or "", file=""))
    match = alike[0]
    is_published = len(alike) == 1 and (same if match.sha256 else match.file == name)
    return Found(given, match.source, match if is_published else _describe_lookalike(given, alike))


def find_backbone(model: ModelSpec, found: Found, given: Settings) -> Found:
    """Complete the description of a checkpoint that `find` has not recognised, for a model that takes any backbone.

    The backbone is the one that the user's settings name, or else a listed one whose keys lie anywhere in the file.
    """
    importer = find_backbone_importer(model)
    kind, _, part = (found.source or importer).partition(":")
    is_unknown = found.listed and not (found.named or found.listed.settings or checkpoint.peek(found.path))
    if not (importer and kind == importer and found.listed and is_unknown):
        return found
    if backbone := next((given[key] for key in list_backbone_settings(model) if given.get(key)), None):
        settings = _list_needs(model, str(backbone))
        return Found(found.path, found.source or importer, replace(found.listed, source=importer, settings=settings))
    state = read_state(found.path, part)
    modules = [
        {key.removeprefix(prefix): tensor for key, tensor in state.items() if key.startswith(prefix)}
        for prefix in list_prefixes(state, LEAST_KEYS)
    ]
    alike = [weights for weights in model.card.weights if any(_has_keys(module, weights) for module in modules)]
    if not (alike and _need_the_same(alike)):
        return found
    return Found(found.path, found.source or alike[0].source, _describe_lookalike(found.path, alike))


def _list_needs(model: ModelSpec, backbone: str) -> Settings:
    """Return what a backbone needs with any weights. The importer adds its usual normalisation."""
    try:
        usual = _recognised([model], Path("timm", backbone))
    except CheckpointError:  # timm has no weights for it
        return {}
    left_out = (*list_backbone_settings(model), "clip.mean", "clip.std")
    return {key: value for key, value in (usual.settings if usual else {}).items() if key not in left_out}


def _need_the_same(alike: Sequence[Weights]) -> bool:
    """Whether it makes no difference to a run which of these weights a file holds."""
    get_needs = attrgetter("source", "settings", "datasets")
    return all(get_needs(weights) == get_needs(alike[0]) for weights in alike)


def _describe_lookalike(file: Path, alike: Sequence[Weights]) -> Weights:
    """Describe a file that has the keys of published weights. Keys do not tell who trained it."""
    terms = ". ".join(f"Those of {weights.name} (--source {weights.name}) are: {weights.terms}" for weights in alike)
    name = f"{file.name}, with the keys of {alike[0].name}"
    return replace(alike[0], name=name, terms=f"unknown. {terms}", trained_on="")


def _first(entries: Iterable[Weights], attribute: str) -> dict[str, Weights]:
    """Return the first entry for each value of an attribute."""
    found: dict[str, Weights] = {}
    for weights in entries:
        found.setdefault(getattr(weights, attribute), weights)
    return found


def find_by_name(models: Sequence[ModelSpec], given: Path) -> Weights | None:
    """Return the weights that a name or a repository stands for, if any; a card's entry goes first, as it is pinned."""
    listed = index_by_name(weights for model in models for weights in model.card.weights)
    if weights := listed.get(given.as_posix()):
        return weights
    weights = _recognised(models, given)
    return weights and listed.get(weights.repository, weights)


def _named(models: Sequence[ModelSpec], listed: Mapping[str, Weights], given: Path) -> Weights:
    """Return what `find_by_name` does.

    Raises:
        CheckpointError: there are none.
    """
    if weights := find_by_name(models, given):
        return weights
    if folds := StoredRun(given).runs:
        raise CheckpointError(f"{given} holds several models. Give one of its runs, such as {quoted(folds[0].path)}.")
    _refuse_weights_of_others(models, given.as_posix())
    by_name = ", or see the names in: medvid-run plugins weights" if listed else ""
    if any(map(find_backbone_importer, models)) and len(given.parts) == 2 and not given.parent.exists():
        by_name += ". Of the Hugging Face Hub, medvid takes the ids listed there, and any timm/NAME"
    remedy = for_path(given, did_you_mean(str(given), listed).strip() or f"Check the path{by_name}.")
    raise CheckpointError(f"The weights file {given} does not exist. {remedy}")


def _refuse_weights_of_others(models: Sequence[ModelSpec], name: str) -> None:
    """Raise a `CheckpointError` if only other models take weights of this name."""
    takers = [
        model.name
        for model in plugins.registry().specs(ModelSpec)
        if name in index_by_name(model.card.weights) or (find_backbone_importer(model) and name.startswith("timm/"))
    ]
    if not takers or len(models) != 1:
        return
    own = [weights.name for weights in models[0].card.weights]
    takes = f"It takes {few(own)}" if own else "It lists no published weights"
    takes += ", and any timm/NAME" if find_backbone_importer(models[0]) else ""
    raise CheckpointError(
        f"The model {models[0].name} cannot start from {name}. {takes}; see: medvid-run plugins weights. For {name}, "
        f"choose one of these models: {', '.join(takers)}."
    )


def _recognised(models: Sequence[ModelSpec], given: Path) -> Weights | None:
    """Return what the first model that knows a name or file, without listing it, says about it."""
    answers = (resolve(reference)(given) for reference in dict.fromkeys(m.recognises for m in models) if reference)
    return next(filter(None, answers), None)


def _own(models: Sequence[ModelSpec], file: Path, source: str | None, header: Mapping[str, Any]) -> Found:
    """Describe a file that medvid wrote: it brings its settings, and the terms of the weights that it started from."""
    info = ModelInfo.from_header(header)
    theirs = info.spec
    weights = as_weights(info, theirs, file.name)
    ours = theirs if theirs in models or models[0].base == info.name else models[0]  # a change follows the weights
    if "encoder" in ours.importers and "encoder" in theirs.importers:
        source = source or ("encoder" if ours is not theirs or header.get("kind") != "model" else None)
    elif ours is not theirs:
        return Found(file, source, replace(weights, settings={}))
    known = {f"model.{item.name}" for item in fields(resolve(ours.config))}
    known.discard("model.scan_backend")  # it suited the machine that the file was trained on
    clips = ours.card.weights and ours.inherits_clips
    settings = {key: v for key, v in weights.settings.items() if key in known or (clips and key.startswith("clip."))}
    if ours is theirs:  # a file of an earlier release lacks newer settings, and means their defaults
        defaults = {f"model.{item.name}": item.default for item in fields(resolve(ours.config))}
        settings |= {key: defaults[key] for key in sorted(known - settings.keys()) if defaults[key] is not MISSING}
    is_whole = ours is theirs and source is None and "imported" not in header
    return Found(file, source, replace(weights, settings=settings), trained=info if is_whole else None)


def _has_keys(state: Mapping[str, Tensor], weights: Weights) -> bool:
    """Whether a file has the keys that tell these weights from others."""

    def holds(pattern: str, wanted: tuple[int, ...] | None) -> bool:
        shapes = [tensor.shape for key, tensor in state.items() if re.fullmatch(pattern, key)]
        return not shapes if wanted is None else any(shape[: len(wanted)] == wanted for shape in shapes)

    return bool(weights.keys) and all(holds(*pair) for pair in weights.keys.items())


def _ask(weights: Weights, path: Path, agreed: bool) -> None:
    """Show the terms, and ask before a download that is large or restricted.

    Raises:
        CheckpointError: there is nothing to download, or the user has not agreed.
    """
    if not weights.address:
        remedy = explain_manual_download(weights, path)
        raise CheckpointError(f"medvid cannot download {weights.name} ({weights.terms}). {remedy}")
    size = f"{weights.megabytes:,} MB" if weights.megabytes else "size unknown"
    print(terms := f"{weights.name}: {weights.address} ({size})\nterms: {weights.terms}", file=sys.stderr)
    if agreed or (0 < weights.megabytes <= LARGE_MB and not weights.restricted):
        return
    if sys.stdin and sys.stdin.isatty() and "RANK" not in os.environ:
        print("Accept the terms and download? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return
    refusal = CheckpointError(f"{weights.name} was not downloaded. To accept its terms and download it, add --yes.")
    refusal.add_note(terms)  # a call from Python has not printed them
    raise refusal


def choose_model_file(run_or_file: os.PathLike[str] | str) -> Path:
    """Return a run's model file, or its best checkpoint if it has not finished. CheckpointError: it has neither."""
    run = StoredRun(run_or_file)
    return run / run.BEST if _has_only_checkpoint(run) else model_file(run_or_file)


def warn_if_unfinished(folder: Path | None) -> list[str]:
    """Return a note if the folder is that of a run which has only a checkpoint so far."""
    if folder is None or not _has_only_checkpoint(StoredRun(folder)):
        return []
    return ["the run has not finished: this is its best checkpoint so far, without its final fit and calibration"]


def _has_only_checkpoint(run: StoredRun) -> bool:
    return not run.model_file.is_file() and (run / run.BEST).is_file()
