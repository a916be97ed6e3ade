"""Recognise a user's or a plugin's code by what it computes, however an edit has reached it.

A run's record keeps fingerprints of its network, loss, metrics, preprocessors, optimiser and transform. They do not
depend on what the run has learnt, so they hold from its first step on. A model file keeps those of its preprocessors,
and one of its network with the stored weights. medvid's own components have none: its tests keep their results.
"""

import dataclasses
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import nn

from medvid.own import probes
from medvid.own.optimizers import probe_optimizer
from medvid.own.preprocessor_probes import list_preprocessors, probe_preprocessor
from medvid.own.probing import copy_for_trial
from medvid.own.sketches import Probe, Results, identify_build, isolate, run_probe, take_sketches
from medvid.own.specs import bring, get_brought_names, get_object, is_own, shorten_name
from medvid.own.stored_fingerprints import (
    DIRECTION,
    FAILURE,
    NETWORK_ENTRY,
    PREPROCESSORS_ENTRY,
    PROBES,
    VALUES,
    CodeChange,
    Fingerprint,
    RunFingerprints,
    drop_local_versions,
    find_differing_aspect,
    list_computed,
    read_stored,
)
from medvid.own.transforms import probe_transform
from medvid.settings.loss_terms import LossTerm, is_sum
from medvid.system.packages import PACKAGES
from medvid_core.config.sections import build_section
from medvid_core.errors import CheckpointError, MedvidError, quoted
from medvid_core.io import checkpoint
from medvid_core.losses.base import build_loss
from medvid_core.models.build import build_model, describe, load_model
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import normalise, registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import LossSpec, MetricSpec, ModelSpec, OutputSpec

_initial_losses: dict[str, Any] = {}
"""See `keep_initial_loss`."""


@contextmanager
def keep_initial_loss(name: str, function: Any) -> Iterator[None]:
    """Fingerprint a brought loss as it is now until the block ends, and then give a module its buffers back.

    Runs and callbacks may change it, and it would then look edited to later folds and calls.
    """
    layers = function.modules() if isinstance(function, nn.Module) else ()
    buffers = [(layer, key, buffer) for layer in layers for key, buffer in layer.named_buffers(recurse=False)]
    values = [None if nn.parameter.is_lazy(buffer) else buffer.detach().clone() for *_, buffer in buffers]
    _initial_losses[name] = copy_for_trial(function)
    try:
        yield
    finally:
        _initial_losses.pop(name, None)
        for (layer, key, buffer), value in zip(buffers, values, strict=True):
            if value is not None:
                buffer.data = value
                setattr(layer, key, buffer.to(getattr(getattr(layer, key), "device", None)))


def is_editable(kind: str, name: str) -> bool:
    """Whether a component, such as a ``model`` or a ``loss``, is a program's or a plugin's, and not one of medvid's."""
    return normalise(registry().find(kind, name).distribution) not in (*PACKAGES, "medvid", "medvid-core")


def fingerprint_code(
    info: ModelInfo, loss_terms: Sequence[LossTerm], metrics: Sequence[str], optimizer: str = "", transform: str = ""
) -> dict[str, Any]:
    """Return the entry ``fingerprints`` of a run's record, as plain data; empty if all components are medvid's."""
    network_print: Fingerprint | None = None
    if is_editable("model", info.name):
        network_print = _take_fingerprint("model", info.name, partial(_probe_network, info))
    configs = {term.label: dataclasses.asdict(term.config) for term in loss_terms}
    loss_prints = {
        term.label: _take_fingerprint("loss", term.name, partial(_probe_loss, info, term.name, configs[term.label]))
        for term in loss_terms
        if is_editable("loss", term.name)
    }
    metric_prints = fingerprint_metrics(info.outputs, metrics)
    streams = dict.fromkeys(stream for term in loss_terms for stream in term.spec.streams)
    preprocessor_prints = _fingerprint_preprocessors(info, tuple(streams))
    brought_prints = {
        kind: Fingerprint(name, (), take_sketches(_choose_probe(kind, name, info)), _identify_machine())
        for kind, name in (("optimizer", optimizer), ("transform", transform))
        if is_own(name)
    }
    if not (network_print or loss_prints or metric_prints or preprocessor_prints or brought_prints):
        return {}
    record = partial(RunFingerprints, model=info.to_dict(), network=network_print, preprocessors=preprocessor_prints)
    if is_sum(loss_terms):
        fingerprints = record(loss_config=configs, loss_terms=loss_prints)
    else:
        label = loss_terms[0].label
        fingerprints = record(loss_config=configs[label], loss=loss_prints.get(label))
    entries = msgspec.to_builtins(fingerprints, enc_hook=str) | msgspec.to_builtins(brought_prints)
    return {**entries, "metrics": metric_prints}


def fingerprint_metrics(outputs: tuple[OutputSpec, ...], names: Sequence[str]) -> dict[str, Any]:
    """Return the fingerprints of those metrics that can be edited, by name, as plain data."""
    return {
        name: msgspec.to_builtins(_take_fingerprint("metric", name, partial(_probe_metric, name, outputs)))
        for name in names
        if is_editable("metric", name)
    }


def _fingerprint_preprocessors(info: ModelInfo, further_streams: Sequence[str] = ()) -> tuple[Fingerprint, ...]:
    return tuple(
        _take_fingerprint("preprocessor", name, partial(probe_preprocessor, name, info))
        for name in list_preprocessors(info, further_streams)
        if is_editable("preprocessor", name)
    )


def describe_unchecked_code(fingerprints: Mapping[str, Any]) -> Iterator[str]:
    """Yield a note for each component of `fingerprint_code` that has failed on the probes."""
    stored = read_stored(fingerprints, RunFingerprints)
    components = [("network", stored.network), ("loss", stored.loss)]
    components += [("loss", fingerprint) for fingerprint in stored.loss_terms.values()]
    components += [("metric", fingerprint) for fingerprint in stored.metrics.values()]
    components += [("preprocessor", fingerprint) for fingerprint in stored.preprocessors]
    components += [("optimizer", stored.optimizer), ("transform", stored.transform)]
    for kind, fingerprint in components:
        if fingerprint and not list_computed(fingerprint.sketches):
            yield (
                f"the {kind} {shorten_name(fingerprint.name)} does not run on made-up clips on the CPU, so medvid "
                "cannot tell if it is edited. After an edit, use a new folder"
            )


def find_changed_code(run: StoredRun, is_resumed: bool = False) -> list[CodeChange]:
    """Compare a run's components with those that have their names now. One that is not there is left out.

    If the run ``is_resumed``, its checkpoint replaces the initial weights, and a plugin may have had a new version.

    Raises:
        DataError: the record is damaged.
    """
    record = run.training_record
    stored = read_stored(record.get("fingerprints", {}), RunFingerprints)
    if not stored.model:
        return []
    info = ModelInfo.from_dict(stored.model)
    changes = _compare_preprocessors(stored.preprocessors, info, is_resumed, must_run=True)
    if stored.network and is_present("model", info.name) and _is_comparable("model", stored.network, is_resumed):
        has_given_weights = is_own(info.name) and bool(record.get("begun_from"))
        probe = partial(_probe_network, info, with_initial=not (is_resumed or has_given_weights))
        changes += _compare("network", stored.network, probe, must_run=True)
        if not changes and run.model_file.is_file():
            changes += _compare_model_file(run.model_file)
    terms = [(fingerprint, stored.loss_config.get(label, {})) for label, fingerprint in stored.loss_terms.items()]
    for loss, config in [(stored.loss, stored.loss_config), *terms]:
        if loss and is_present("loss", loss.name) and _is_comparable("loss", loss, is_resumed):
            probe = partial(_probe_loss, info, loss.name, config, with_initial=not is_resumed)
            changes += _compare("loss", loss, probe, must_run=True)
    for kind, brought in (("optimizer", stored.optimizer), ("transform", stored.transform)):
        if brought and brought.probes == PROBES and brought.name in get_brought_names(kind):
            changes += _compare(kind, brought, _choose_probe(kind, brought.name, info), must_run=True)
    return changes + find_changed_metrics(record["fingerprints"].get("metrics", {}), info.outputs, is_resumed)


def find_changed_metrics(
    fingerprints: Mapping[str, Any], outputs: tuple[OutputSpec, ...], allows_upgrade: bool = False
) -> list[CodeChange]:
    """Like `find_changed_code`, for what `fingerprint_metrics` has returned."""
    changes: list[CodeChange] = []
    for name, fingerprint in read_stored(fingerprints, dict[str, Fingerprint]).items():
        if is_present("metric", name) and _is_comparable("metric", fingerprint, allows_upgrade):
            changes += _compare("metric", fingerprint, partial(_probe_metric, name, outputs), must_run=True)
    return changes


def fingerprint_model(network: nn.Module) -> dict[str, Any]:
    """Return the entries that the header of a network's file needs for `require_same_network`."""
    info = describe(network)
    entries: dict[str, Any] = {}
    if is_editable("model", info.name):
        entries[NETWORK_ENTRY] = _take_fingerprint("model", info.name, partial(probes.probe_trained_network, network))
    if preprocessors := _fingerprint_preprocessors(info):
        entries[PREPROCESSORS_ENTRY] = preprocessors
    return dict(msgspec.to_builtins(entries))


def fingerprint_trained_model(network: nn.Module) -> dict[str, Any]:
    """Like `fingerprint_model`, without what training has left in the network besides its weights, such as autocast."""
    info = describe(network)
    if not is_editable("model", info.name):
        return fingerprint_model(network)
    with isolate():
        rebuilt = build_model(info)
        with suppress(RuntimeError):  # loading the file says what does not fit
            _load_weights(rebuilt, network.state_dict())
            return fingerprint_model(rebuilt)
    return {}


def _load_weights(network: nn.Module, weights: Mapping[str, Any]) -> None:
    names = {probes.strip_compiled(name): name for name in network.state_dict()}
    network.load_state_dict({names.get(probes.strip_compiled(name), name): weights[name] for name in weights})


def require_same_network(network: nn.Module, file: Path) -> None:
    """Refuse a network that was loaded from a file, but predicts something else than the one that was saved there.

    Raises:
        CheckpointError: it does, or one of its preprocessors makes other inputs.
    """
    preprocessors = _read_preprocessor_fingerprints(file)
    changes = _compare_preprocessors(preprocessors, describe(network), allows_upgrade=True)
    if changes := changes or _compare_loaded(network, file):
        raise CheckpointError(
            f"The code has changed since {file} was trained: {changes[0]}. Restore the code. To train with the edited "
            f"code from these weights, start a new run with --weights {quoted(file)}."
        )


def _read_preprocessor_fingerprints(file: Path) -> tuple[Fingerprint, ...]:
    run = StoredRun.of_model(file)
    if file == run / StoredRun.BEST:
        return read_stored(run.training_record.get("fingerprints", {}), RunFingerprints).preprocessors
    return read_stored(checkpoint.peek(file).get(PREPROCESSORS_ENTRY, ()), tuple[Fingerprint, ...])


def _compare_preprocessors(
    fingerprints: Sequence[Fingerprint], info: ModelInfo, allows_upgrade: bool, must_run: bool = False
) -> list[CodeChange]:
    changes: list[CodeChange] = []
    for stored in fingerprints:
        if _is_comparable("preprocessor", stored, allows_upgrade):
            changes += _compare("preprocessor", stored, partial(probe_preprocessor, stored.name, info), must_run)
    return changes


def _compare_loaded(network: nn.Module, file: Path) -> list[CodeChange]:
    header = checkpoint.peek(file)
    run = StoredRun.of_model(file)
    if NETWORK_ENTRY in header:
        stored: Fingerprint | None = read_stored(header[NETWORK_ENTRY], Fingerprint)
        probe: Probe = partial(probes.probe_trained_network, network)
    elif file == run / StoredRun.BEST:  # it is written too often to have its own
        fingerprints = read_stored(run.training_record.get("fingerprints", {}), RunFingerprints)
        stored = fingerprints.network
        probe = partial(_probe_stored_architecture, fingerprints.model)
    else:
        return []
    if stored is None or not _is_comparable("model", stored, allows_upgrade=True):
        return []
    return _compare("network", stored, probe)


def _compare_model_file(file: Path) -> list[CodeChange]:
    """Look at the trained weights too: an edit such as a limit on activations may show only with these."""
    if NETWORK_ENTRY not in checkpoint.peek(file):
        return []
    with isolate(), suppress(MedvidError):  # the file's own use says what is wrong with it
        return _compare_loaded(load_model(file), file)
    return []


def _probe_network(info: ModelInfo, perturbation: float, with_initial: bool = True) -> Results:
    network = build_model(info)
    if with_initial and not perturbation and not _differs_among_processes("model", info.name):
        yield from probes.probe_initial_weights(network)
    yield from probes.probe_architecture(network, perturbation)


def _probe_stored_architecture(model: Mapping[str, Any], perturbation: float) -> Results:
    network = build_model(ModelInfo.from_dict(model))
    yield from probes.probe_architecture(network, perturbation, with_training=False)


def _probe_loss(
    info: ModelInfo, name: str, config: Mapping[str, Any], perturbation: float, with_initial: bool = True
) -> Results:
    spec = registry().get(LossSpec, name)
    outputs = tuple(output for output in info.outputs if output.task in spec.tasks)
    with bring("loss", name, _initial_losses[name]) if name in _initial_losses else nullcontext():
        loss = build_loss(spec, build_section(spec.config, "loss", config), outputs)
    module = getattr(loss, "__wrapped__", loss)
    if isinstance(module, nn.Module):
        if with_initial and not _differs_among_processes("loss", name):
            yield from probes.probe_initial_weights(module)
        yield from probes.probe_layout(module)
    is_self_sufficient = False
    with suppress(Exception):  # it may read further outputs of the network
        yield from probes.probe_loss(loss, info.outputs, spec.streams, None, perturbation)
        is_self_sufficient = True
    if not is_self_sufficient or is_editable("model", info.name):
        like = probes.find_training_outputs(build_model(info))
        if not is_self_sufficient or like[1].keys() > {output.name for output in info.outputs}:
            yield from probes.probe_loss(loss, info.outputs, spec.streams, like, perturbation)


def _probe_metric(name: str, outputs: tuple[OutputSpec, ...], perturbation: float) -> Results:
    yield from probes.probe_metric(registry().get(MetricSpec, name), outputs, perturbation)
    yield DIRECTION, str(registry().get(MetricSpec, name).higher_is_better)  # known once it is built


def _choose_probe(kind: str, name: str, info: ModelInfo) -> Probe:
    """Return the probe of a program's ``optimizer`` or ``transform``."""
    if kind == "optimizer":
        return partial(probe_optimizer, get_object(kind, name))
    return partial(probe_transform, name, info)


def _differs_among_processes(kind: str, name: str) -> bool:
    """Whether a module was brought under a launcher, where each process has drawn its own weights."""
    return os.environ.get("WORLD_SIZE", "1") != "1" and is_own(name) and isinstance(get_object(kind, name), nn.Module)


def _take_fingerprint(kind: str, name: str, probe: Probe) -> Fingerprint:
    return Fingerprint(name, _list_versions(kind, name), take_sketches(probe), _identify_machine())


def _list_versions(kind: str, name: str) -> tuple[str, ...]:
    provided = registry().find(kind, name)
    if isinstance(provided.spec, ModelSpec) and provided.spec.base:
        return provided.version, registry().find(kind, provided.spec.base).version
    return (provided.version,)


def _is_comparable(kind: str, stored: Fingerprint, allows_upgrade: bool) -> bool:
    try:
        versions = _list_versions(kind, stored.name)
    except MedvidError:  # it is neither brought nor installed
        return False
    is_same_version = stored.versions in (versions, drop_local_versions(versions))  # the latter in a published file
    return stored.probes == PROBES and (is_same_version or not allows_upgrade)


def is_present(kind: str, name: str) -> bool:
    """Whether a plugin offers a component, or the running call has brought it. A spec alone may outlive its object."""
    short = normalise(name.rpartition("/")[2])
    return short in get_brought_names(kind) or short in registry().names(kind)


def _identify_machine() -> str:
    return f"{identify_build()}, {torch.accelerator.device_count()} accelerators"


def _compare(kind: str, stored: Fingerprint, probe: Probe, must_run: bool = False) -> list[CodeChange]:
    """Return the change, if any. With ``must_run``, it is one too if the code has begun or ceased to fail here."""
    current = run_probe(probe)
    aspect = find_differing_aspect(stored.sketches, current)
    is_like_before = bool(list_computed(current)) == bool(list_computed(stored.sketches))
    if must_run and not aspect and not is_like_before and stored.machine == _identify_machine():
        aspect = VALUES if list_computed(current) else FAILURE
    return [CodeChange(kind, stored.name, aspect)] if aspect else []
