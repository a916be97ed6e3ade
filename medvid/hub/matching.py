"""Find out which published weights a third-party checkpoint holds.

Each model lists published weights (`Weights`) in its *model card*. A checkpoint is compared with these entries:

- A *key match* has the entry's tensor names and shapes. It has that architecture, but may have been fine-tuned.
- A *checksum match* is a key match that also has the entry's checksum, and so is the published file itself.

A model may also have a function ``recognises``, which describes files and names that its card does not list. A *source*
is the name of an importer, the function that converts a checkpoint for a model.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

from torch import Tensor

from medvid.hub.weights_file import WeightsFile
from medvid_core.caller import spell_argument
from medvid_core.errors import ConfigError
from medvid_core.io.files import sha256
from medvid_core.specs import ModelSpec, Weights, resolve
from medvid_core.weights import read_state, unwrap_state


def identify_checkpoint(
    models: Sequence[ModelSpec], card_entries: Iterable[Weights], file: Path, source: str | None
) -> WeightsFile:
    """Describe a third-party checkpoint. If a ``source`` is given, only weights with that importer are considered.

    The first of these that exists gives the description:

    1. a checksum match;
    2. the answer of a model's ``recognises`` function;
    3. a key match;
    4. the file's name alone.
    """
    state = read_state(file)
    state |= unwrap_state(state)  # match the keys both as they are stored and without their wrappers
    candidates = [weights for weights in card_entries if source in (None, weights.source)]
    key_matches = _deduplicate_by_file(weights for weights in candidates if has_keys(state, weights))

    if checksum_matches := _select_by_checksum(file, key_matches):
        description = _describe_best_match(file, checksum_matches, are_checksum_matches=True)
        return WeightsFile(file, description.source, description)
    recognised = recognise_weights(models, file)
    if recognised and source in (None, recognised.source):
        return WeightsFile(file, recognised.source, recognised)
    if key_matches:
        description = _describe_best_match(file, key_matches, are_checksum_matches=False)
        return WeightsFile(file, description.source, description)
    return WeightsFile(file, source, Weights(name=file.name, source=source or "", file=""))


def has_keys(state: Mapping[str, Tensor], weights: Weights) -> bool:
    """Return whether a state dict has the keys and shapes that distinguish these weights.

    ``weights.keys`` maps regular expressions to leading dimensions. ``{"head.weight": (512,), "decoder.*": None}``
    requires a tensor ``head.weight`` of shape [512,…], and no tensor whose name begins with ``decoder``.
    """

    def meets_requirement(pattern: str, leading_shape: tuple[int, ...] | None) -> bool:
        shapes = [tensor.shape for key, tensor in state.items() if re.fullmatch(pattern, key)]
        if leading_shape is None:
            return not shapes
        return any(shape[: len(leading_shape)] == leading_shape for shape in shapes)

    return bool(weights.keys) and all(meets_requirement(pattern, shape) for pattern, shape in weights.keys.items())


def _deduplicate_by_file(entries: Iterable[Weights]) -> list[Weights]:
    """Keep the first entry for each file, since the cards of several models may list the same one."""
    weights_by_file: dict[str, Weights] = {}
    for weights in entries:
        weights_by_file.setdefault(weights.file, weights)
    return list(weights_by_file.values())


def _select_by_checksum(file: Path, candidates: Sequence[Weights]) -> list[Weights]:
    """Return the candidates that have the file's checksum. Some publish only its first digits, or none."""
    with_checksum = [weights for weights in candidates if weights.sha256]
    if not with_checksum:
        return []
    digest = sha256(file)
    return [weights for weights in with_checksum if digest.startswith(weights.sha256)]


def recognise_weights(models: Sequence[ModelSpec], path_or_name: Path) -> Weights | None:
    """Return the description from the first model whose ``recognises`` function identifies this name or file."""
    references = dict.fromkeys(model.recognises for model in models)  # such as "package.module:function"
    descriptions = (resolve(reference)(path_or_name) for reference in references if reference)
    return next(filter(None, descriptions), None)


def _describe_best_match(file: Path, matches: Sequence[Weights], are_checksum_matches: bool) -> Weights:
    """Describe a file by the published weights that it matches. Matches with the same file name are preferred.

    The file gets the published description only if a single match remains, and is verified: by its checksum or, if
    none is published, by its file name. Any other file may have been fine-tuned, so its licence terms are unknown.

    Raises:
        ConfigError: the matches differ in their settings or their training data.
    """
    file_name = re.sub(r"-[0-9a-f]{8}$", "", file.stem) + file.suffix  # "resnet18-f37072fd.pth" → "resnet18.pth"
    matches = [weights for weights in matches if weights.file == file_name] or matches
    first = matches[0]
    if not are_interchangeable(matches):
        raise ConfigError(
            f"{file} may hold {' or '.join(weights.name for weights in matches)}: their files have the same keys, but "
            f"their settings or training data differ. Say which, for example: {spell_argument('source', first.name)}"
        )
    is_verified = are_checksum_matches if first.sha256 else first.file == file_name
    return first if len(matches) == 1 and is_verified else describe_key_match(file, matches)


def are_interchangeable(candidates: Sequence[Weights]) -> bool:
    """Return whether these weights have the same importer, settings and training data sets."""
    get_requirements = attrgetter("source", "settings", "datasets")
    return all(get_requirements(weights) == get_requirements(candidates[0]) for weights in candidates)


def describe_key_match(file: Path, key_matches: Sequence[Weights]) -> Weights:
    """Describe a file that has the keys of published weights. Its training data and terms remain unknown."""
    terms = ". ".join(
        f"Those of {weights.name} (--source {weights.name}) are: {weights.terms}" for weights in key_matches
    )
    name = f"{file.name}, with the keys of {key_matches[0].name}"
    return replace(key_matches[0], name=name, terms=f"unknown. {terms}", trained_on="")
