"""The stored form of fingerprints, and how two of them are compared. Imports no torch.

A fingerprint records what a component, such as a user's network or loss, computes on fixed synthetic inputs (*probes*),
so that a later edit to its code can be detected. ``fingerprints/`` takes them. They are nested like this:

    RunFingerprints     all components of a run
      Fingerprint       one component
        Sketch          one result of a probe, under a name such as "evaluation: 8x64x64"

Two fingerprints differ if a sketch that both contain differs by more than its tolerance.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from medvid.own.specs import shorten_name
from medvid_core.errors import DataError

# An *aspect* is the property of a component that a probe result describes. The name of each result begins with its
# aspect, optionally followed by a colon and details.
LAYOUT = "layout"
INITIAL = "initial weights"
EVALUATION = "evaluation"
TRAINING = "training"
VALUES = "values"
DIRECTION = "direction"

FAILURE = "failure"
"""The aspect that is reported for code that no longer runs on the probes."""

PROBE_VERSION = 1
"""Increase this with any change to the inputs or results of the probes. Fingerprints of other versions are ignored."""

# The keys of the fingerprints in the header of a model file.
NETWORK_ENTRY = "fingerprint"
PREPROCESSORS_ENTRY = "preprocessor_fingerprints"

TRAINING_COMPONENTS = ("network", "loss", "optimizer", "transform")
"""The kinds of components that decide what a run learns."""

_ASPECT_DESCRIPTIONS = {
    LAYOUT: "has parameters of other names or shapes",
    EVALUATION: "computes something else",
    TRAINING: "computes something else in training",
    VALUES: "computes something else",
    DIRECTION: "points the other way",
    FAILURE: "fails on the synthetic clips on which it ran before",
    INITIAL: "starts from other weights (if they are random, call torch.manual_seed before you make them)",
}
"""The message for a difference in each aspect. Only the first is reported, since it may explain the later ones."""


class Sketch(msgspec.Struct, frozen=True, omit_defaults=True):
    """A short numeric summary of one probe result, which can be compared despite rounding errors.

    Attributes:
        values: the bucket sums of a tensor (see `medvid.own.sketches`), or the checksum of a text.
        tolerance: the largest Euclidean distance that rounding errors explain.
        generator: the PyTorch build, if the result depends on its random numbers. These differ between builds.
    """

    values: tuple[float, ...]
    tolerance: float = 0.0
    generator: str = ""

    def matches(self, other: Sketch) -> bool:
        """Return whether a new sketch may come from the same computation as this stored one."""
        if self.generator and other.generator and self.generator != other.generator:
            # The two builds draw different random numbers, so the results cannot be compared.
            return True
        return len(self.values) == len(other.values) and math.dist(self.values, other.values) <= self.tolerance


class Fingerprint(msgspec.Struct, frozen=True):
    """The sketches of all probe results of one component.

    Attributes:
        name: the component's name in the registry.
        versions: the versions of its plugin, and of the model from which it is derived. Custom code has none.
        sketches: one per result, by the result's name; see `medvid.own.probes`.
        machine: the build of PyTorch, and the number of GPUs.
        probes: the version of the probes.
    """

    name: str
    versions: tuple[str, ...]
    sketches: dict[str, Sketch]
    machine: str
    probes: int = PROBE_VERSION


class RunFingerprints(msgspec.Struct, frozen=True, omit_defaults=True):
    """The entry ``fingerprints`` of a run's record. ``model`` and ``loss_config`` serve to rebuild the components.

    A sum of losses has ``loss_terms`` instead of ``loss``. These and its ``loss_config`` are keyed by term label.
    """

    model: dict[str, Any] = {}
    loss_config: dict[str, Any] = {}
    network: Fingerprint | None = None
    loss: Fingerprint | None = None
    loss_terms: dict[str, Fingerprint] = {}
    metrics: dict[str, Fingerprint] = {}
    preprocessors: tuple[Fingerprint, ...] = ()
    optimizer: Fingerprint | None = None
    transform: Fingerprint | None = None


@dataclass(frozen=True)
class CodeChange:
    """A component, such as a ``network`` or a ``loss``, and the aspect in which it differs from a stored one."""

    kind: str
    name: str
    aspect: str

    def __str__(self) -> str:
        return f"the {self.kind} {shorten_name(self.name)} {_ASPECT_DESCRIPTIONS[self.aspect]}"


def have_same_code(
    record: Mapping[str, Any], other_record: Mapping[str, Any], kinds: Sequence[str] = TRAINING_COMPONENTS
) -> bool:
    """Return True unless the records of two runs show that their components of these kinds differ.

    Preprocessors count as part of the network.
    """
    # Releases up to 0.9.0 stored a checksum of the network's code instead of a fingerprint.
    checksums = {entries.get("model", {}).get("code") for entries in (record, other_record)}
    if "network" in kinds and len(checksums - {None}) > 1:
        return False
    fingerprints = _read_run_fingerprints(record)
    other_fingerprints = _read_run_fingerprints(other_record)
    pairs = [(getattr(fingerprints, kind), getattr(other_fingerprints, kind)) for kind in kinds]
    if "network" in kinds:
        pairs += _pair_by_name(fingerprints.preprocessors, other_fingerprints.preprocessors)
    if "loss" in kinds:
        pairs += [(term, other_fingerprints.loss_terms.get(label)) for label, term in fingerprints.loss_terms.items()]
    return not any(fingerprints_differ(first, second) for first, second in pairs)


def _read_run_fingerprints(record: Mapping[str, Any]) -> RunFingerprints:
    return parse_fingerprints(record.get("fingerprints", {}), RunFingerprints)


def list_differing_metrics(record: Mapping[str, Any], other_record: Mapping[str, Any]) -> list[str]:
    """Return the names of the metrics whose code differs between two runs."""
    metrics = _read_run_fingerprints(record).metrics
    other_metrics = _read_run_fingerprints(other_record).metrics
    return [name for name, fingerprint in metrics.items() if fingerprints_differ(fingerprint, other_metrics.get(name))]


def fingerprints_differ(stored: Fingerprint | None, other: Fingerprint | None) -> bool:
    """Return whether both fingerprints exist, are comparable, and show different code."""
    if stored is None or other is None or stored.probes != other.probes:
        return False
    return find_differing_aspect(stored.sketches, other.sketches) is not None


def model_fingerprints_differ(entries: Mapping[str, Any], other_entries: Mapping[str, Any]) -> bool:
    """Whether two results of `fingerprint_model` show different code, for the network or for a preprocessor."""
    headers = (entries, other_entries)
    networks = [parse_fingerprints(header[NETWORK_ENTRY], Fingerprint) for header in headers if NETWORK_ENTRY in header]
    preprocessors = parse_fingerprints(entries.get(PREPROCESSORS_ENTRY, ()), tuple[Fingerprint, ...])
    other_preprocessors = parse_fingerprints(other_entries.get(PREPROCESSORS_ENTRY, ()), tuple[Fingerprint, ...])
    pairs = [*itertools.pairwise(networks), *_pair_by_name(preprocessors, other_preprocessors)]
    return any(fingerprints_differ(first, second) for first, second in pairs)


def _pair_by_name(left: Sequence[Fingerprint], right: Sequence[Fingerprint]) -> list[tuple[Fingerprint, Fingerprint]]:
    return [(first, second) for first in left for second in right if first.name == second.name]


def find_differing_aspect(stored: Mapping[str, Sketch], current: Mapping[str, Sketch]) -> str | None:
    """Return the first aspect in which two fingerprints differ, if any.

    Only results that both contain are compared: code may run on the CPU of one machine, and need the GPU on another.
    """
    mismatches = [name for name in stored.keys() & current.keys() if not stored[name].matches(current[name])]
    computed_before = list_computed_results(stored)
    computed_now = list_computed_results(current)
    if computed_now and set(computed_before).isdisjoint(computed_now):
        # The code runs, but yields none of the earlier results, for example because it now accepts other clip shapes.
        mismatches += computed_before
    aspects = set(map(_get_aspect, mismatches))
    return next((aspect for aspect in _ASPECT_DESCRIPTIONS if aspect in aspects), None)


def _get_aspect(result_name: str) -> str:
    return result_name.partition(":")[0]


def list_computed_results(sketches: Mapping[str, Sketch]) -> list[str]:
    """Return the names of the results that required running the code, unlike its layout or initial weights."""
    return [name for name in sketches if _get_aspect(name) in (EVALUATION, TRAINING, VALUES)]


def drop_machine_details(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Prepare a model file's fingerprints for publishing, by removing the machine and local version identifiers."""

    def strip(fingerprint: Mapping[str, Any]) -> dict[str, Any]:
        return {**fingerprint, "machine": "", "versions": drop_local_versions(fingerprint["versions"])}

    return {key: [*map(strip, entry)] if key == PREPROCESSORS_ENTRY else strip(entry) for key, entry in entries.items()}


def drop_local_versions(versions: Sequence[str]) -> tuple[str, ...]:
    """Return versions without what follows a ``+``, which may name a commit and a day."""
    return tuple(version.partition("+")[0] for version in versions)


def parse_fingerprints[T](data: object, target_type: type[T]) -> T:
    """Convert stored plain data to fingerprint objects. Raises a `DataError` if the data are damaged."""
    try:
        return msgspec.convert(data, target_type)
    except msgspec.ValidationError as error:
        raise DataError(f"The stored fingerprint of the code is damaged: {error}. Get the file again.") from error
