"""The stored form of fingerprints, and how two of them are compared. Imports no torch."""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from medvid.own.specs import shorten_name
from medvid_core.errors import DataError

# The name of a result begins with one of these aspects. A colon and details may follow.
LAYOUT, INITIAL = "layout", "initial weights"
EVALUATION, TRAINING = "evaluation", "training"
VALUES, DIRECTION = "values", "direction"

FAILURE = "failure"
"""The aspect of code that gives no results any more."""

PROBES = 1
"""Increase this with any change to the inputs or results of the probes. Fingerprints of other probes are ignored."""

NETWORK_ENTRY, PREPROCESSORS_ENTRY = "fingerprint", "preprocessor_fingerprints"
"""The keys of the fingerprints in the header of a model file."""

OF_TRAINING = ("network", "loss", "optimizer", "transform")
"""The kinds of components that decide what a run learns."""

_CLAUSES = {
    LAYOUT: "has parameters of other names or shapes",
    EVALUATION: "computes something else",
    TRAINING: "computes something else in training",
    VALUES: "computes something else",
    DIRECTION: "points the other way",
    FAILURE: "fails on the made-up clips on which it ran before",
    INITIAL: "starts from other weights (if they are random, call torch.manual_seed before you make them)",
}
"""What is said of a difference in each aspect. Only the first is named, as it may explain the later ones."""


class Sketch(msgspec.Struct, frozen=True, omit_defaults=True):
    """What is kept of a result.

    Attributes:
        values: the sums of the buckets, or the checksum of a text.
        tolerance: the largest distance that rounding explains.
        generator: if the result used PyTorch's random numbers, the build that drew them. Others draw other numbers.
    """

    values: tuple[float, ...]
    tolerance: float = 0.0
    generator: str = ""

    def matches(self, other: Sketch) -> bool:
        """Whether a new sketch may be of the same computation as this stored one."""
        if self.generator and other.generator and self.generator != other.generator:
            return True
        return len(self.values) == len(other.values) and math.dist(self.values, other.values) <= self.tolerance


class Fingerprint(msgspec.Struct, frozen=True):
    """What a component has computed.

    Attributes:
        name: by which the registry finds it.
        versions: of its plugin, and of the model from which it is derived. A program's code has none.
        sketches: by the names of the results; see `medvid.own.probes`.
        machine: the build of PyTorch, and the number of GPUs.
        probes: the version of the probes.
    """

    name: str
    versions: tuple[str, ...]
    sketches: dict[str, Sketch]
    machine: str
    probes: int = PROBES


class RunFingerprints(msgspec.Struct, frozen=True, omit_defaults=True):
    """The entry ``fingerprints`` of a run's record. The first two fields say how to build the components again.

    A sum of losses has ``loss_terms`` in place of ``loss``. They, and its ``loss_config``, are keyed by the labels.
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
        return f"the {self.kind} {shorten_name(self.name)} {_CLAUSES[self.aspect]}"


def have_same_code(
    record: Mapping[str, Any], other_record: Mapping[str, Any], kinds: Sequence[str] = OF_TRAINING
) -> bool:
    """Whether nothing in the records of two runs says that their components of these kinds differ.

    Preprocessors count with the network.
    """
    records = record, other_record
    checksums = {values.get("model", {}).get("code") for values in records}  # of releases up to 0.9.0
    if "network" in kinds and len(checksums - {None}) > 1:
        return False
    one, other = (read_stored(values.get("fingerprints", {}), RunFingerprints) for values in records)
    pairs = [(getattr(one, kind), getattr(other, kind)) for kind in kinds]
    if "network" in kinds:
        pairs += _pair_by_name(one.preprocessors, other.preprocessors)
    if "loss" in kinds:
        pairs += [(fingerprint, other.loss_terms.get(label)) for label, fingerprint in one.loss_terms.items()]
    return not any(differ(first, second) for first, second in pairs)


def list_differing_metrics(record: Mapping[str, Any], other_record: Mapping[str, Any]) -> list[str]:
    """Return the names under which two runs were scored with different code."""
    one, other = (read_stored(values.get("fingerprints", {}), RunFingerprints) for values in (record, other_record))
    return [name for name, fingerprint in one.metrics.items() if differ(fingerprint, other.metrics.get(name))]


def differ(stored: Fingerprint | None, other: Fingerprint | None) -> bool:
    """Whether there are two fingerprints, and they show different code."""
    if stored is None or other is None or stored.probes != other.probes:
        return False
    return find_differing_aspect(stored.sketches, other.sketches) is not None


def differ_as_models(entries: Mapping[str, Any], other_entries: Mapping[str, Any]) -> bool:
    """Whether two results of `fingerprint_model` show different code, for the network or for a preprocessor."""
    both = entries, other_entries
    networks = [read_stored(values[NETWORK_ENTRY], Fingerprint) for values in both if NETWORK_ENTRY in values]
    one, other = (read_stored(values.get(PREPROCESSORS_ENTRY, ()), tuple[Fingerprint, ...]) for values in both)
    pairs = [*itertools.pairwise(networks), *_pair_by_name(one, other)]
    return any(differ(first, second) for first, second in pairs)


def _pair_by_name(some: Sequence[Fingerprint], others: Sequence[Fingerprint]) -> list[tuple[Fingerprint, Fingerprint]]:
    return [(one, other) for one in some for other in others if one.name == other.name]


def find_differing_aspect(stored: Mapping[str, Sketch], current: Mapping[str, Sketch]) -> str | None:
    """Return the first aspect in which two fingerprints differ, if any.

    Only results that both have count: code may run on the CPU of one machine, and insist on the GPU of another.
    """
    mismatches = [name for name in stored.keys() & current.keys() if not stored[name].matches(current[name])]
    computed_before, computed_now = list_computed(stored), list_computed(current)
    if computed_now and set(computed_before).isdisjoint(computed_now):  # it takes other clips than it did
        mismatches += computed_before
    aspects = set(map(_get_aspect, mismatches))
    return next((aspect for aspect in _CLAUSES if aspect in aspects), None)


def _get_aspect(result: str) -> str:
    return result.partition(":")[0]


def list_computed(sketches: Mapping[str, Sketch]) -> list[str]:
    """Return the results for which the code has run."""
    return [name for name in sketches if _get_aspect(name) in (EVALUATION, TRAINING, VALUES)]


def drop_machine_details(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fingerprints of a model file as they may be published: without the machine, and local versions."""

    def strip(fingerprint: Mapping[str, Any]) -> dict[str, Any]:
        return {**fingerprint, "machine": "", "versions": drop_local_versions(fingerprint["versions"])}

    return {key: [*map(strip, entry)] if key == PREPROCESSORS_ENTRY else strip(entry) for key, entry in entries.items()}


def drop_local_versions(versions: Sequence[str]) -> tuple[str, ...]:
    """Return versions without what follows a ``+``, which may name a commit and a day."""
    return tuple(version.partition("+")[0] for version in versions)


def read_stored[T](data: object, kind: type[T]) -> T:
    """Read plain data back. DataError: they are damaged."""
    try:
        return msgspec.convert(data, kind)
    except msgspec.ValidationError as error:
        raise DataError(f"The stored fingerprint of the code is damaged: {error}. Get the file again.") from error
