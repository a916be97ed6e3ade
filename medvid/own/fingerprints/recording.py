"""Take the fingerprints that a run's record stores, so that later edits of the run's code can be detected.

A component's *fingerprint* summarises what it computes on fixed synthetic inputs (its *probe*). Only *editable*
components get one: those that are custom or from a third-party plugin. No fingerprint of a run depends on the trained
weights, so all are valid from the first step. For a custom network and a sum of two losses, the record holds:

    "fingerprints": {
        "model": {...},                                       # to rebuild the network
        "loss_config": {"dice": {...}, "own-edges": {...}},   # to rebuild the losses
        "network": <fingerprint>,
        "loss_terms": {"own-edges": <fingerprint>},           # a single loss is stored as "loss": <fingerprint>
        "metrics": {},
    }
"""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from medvid.own.fingerprints.component_probes import (
    choose_optimizer_or_transform_probe,
    probe_new_network,
    probe_registered_loss,
    probe_registered_metric,
)
from medvid.own.fingerprints.preprocessors import fingerprint_preprocessors
from medvid.own.fingerprints.single import identify_machine, is_editable, take_fingerprint
from medvid.own.sketches import (
    take_sketches,
)
from medvid.own.specs import (
    is_custom_name,
    shorten_name,
)
from medvid.own.stored_fingerprints import (
    Fingerprint,
    RunFingerprints,
    list_computed_results,
    parse_fingerprints,
)
from medvid.settings.loss_terms import LossTerm, is_sum
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec


def fingerprint_code(
    info: ModelInfo, loss_terms: Sequence[LossTerm], metrics: Sequence[str], optimizer: str = "", transform: str = ""
) -> dict[str, Any]:
    """Return the entry ``fingerprints`` of a run's record, as plain data; empty if all components are built in."""
    network_fingerprint: Fingerprint | None = None
    if is_editable("model", info.name):
        network_fingerprint = take_fingerprint("model", info.name, partial(probe_new_network, info))
    configs = {term.label: dataclasses.asdict(term.config) for term in loss_terms}
    loss_fingerprints = {}
    for term in loss_terms:
        if is_editable("loss", term.name):
            probe = partial(probe_registered_loss, info, term.name, configs[term.label])
            loss_fingerprints[term.label] = take_fingerprint("loss", term.name, probe)
    metric_fingerprints = fingerprint_metrics(info.outputs, metrics)
    # A loss may need inputs that the network does not read. Their preprocessors are fingerprinted too.
    streams = dict.fromkeys(stream for term in loss_terms for stream in term.spec.streams)
    preprocessor_fingerprints = fingerprint_preprocessors(info, tuple(streams))
    training_fingerprints = _fingerprint_optimizer_and_transform(info, optimizer, transform)
    has_editable_code = any(
        (network_fingerprint, loss_fingerprints, metric_fingerprints, preprocessor_fingerprints, training_fingerprints)
    )
    if not has_editable_code:
        return {}
    make_fingerprints = partial(
        RunFingerprints, model=info.to_dict(), network=network_fingerprint, preprocessors=preprocessor_fingerprints
    )
    # A sum of losses is stored by the label of each term, and a single loss directly.
    if is_sum(loss_terms):
        fingerprints = make_fingerprints(loss_config=configs, loss_terms=loss_fingerprints)
    else:
        label = loss_terms[0].label
        fingerprints = make_fingerprints(loss_config=configs[label], loss=loss_fingerprints.get(label))
    entries = msgspec.to_builtins(fingerprints, enc_hook=str) | msgspec.to_builtins(training_fingerprints)
    return {**entries, "metrics": metric_fingerprints}


def fingerprint_metrics(outputs: tuple[OutputSpec, ...], names: Sequence[str]) -> dict[str, Any]:
    """Return the fingerprints of those metrics that can be edited, by name, as plain data."""
    return {
        name: msgspec.to_builtins(take_fingerprint("metric", name, partial(probe_registered_metric, name, outputs)))
        for name in names
        if is_editable("metric", name)
    }


def _fingerprint_optimizer_and_transform(info: ModelInfo, optimizer: str, transform: str) -> dict[str, Fingerprint]:
    """Return the fingerprints of those that are custom, by kind. They come from no plugin, so they have no version."""
    fingerprints = {}
    for kind, name in (("optimizer", optimizer), ("transform", transform)):
        if is_custom_name(name):
            sketches = take_sketches(choose_optimizer_or_transform_probe(kind, name, info))
            fingerprints[kind] = Fingerprint(name, versions=(), sketches=sketches, machine=identify_machine())
    return fingerprints


def describe_unchecked_code(fingerprints: Mapping[str, Any]) -> Iterator[str]:
    """Yield a note for each component in the result of `fingerprint_code` that failed to run on the probes."""
    stored = parse_fingerprints(fingerprints, RunFingerprints)
    components = [("network", stored.network), ("loss", stored.loss)]
    components += [("loss", fingerprint) for fingerprint in stored.loss_terms.values()]
    components += [("metric", fingerprint) for fingerprint in stored.metrics.values()]
    components += [("preprocessor", fingerprint) for fingerprint in stored.preprocessors]
    components += [("optimizer", stored.optimizer), ("transform", stored.transform)]
    for kind, fingerprint in components:
        if fingerprint and not list_computed_results(fingerprint.sketches):
            yield (
                f"The {kind} {shorten_name(fingerprint.name)} does not run on synthetic clips on the CPU, so medvid "
                "cannot tell if it is edited. After an edit, use a new folder."
            )
