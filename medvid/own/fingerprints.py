"""Behavioural fingerprints, which detect edits to a user's or a plugin's code by what it computes.

medvid's files hold no code. If a user edits a network or a loss, and then resumes a run or loads its weights, the
results would silently belong to other code. So each such component is run on fixed synthetic inputs (a *probe*), and a
short numeric summary of each result (a *sketch*) is stored. A *fingerprint* is all sketches of one component. An edit
is thus detected wherever it was made, and reformatting is not mistaken for one.

    stored in           covers                                      taken by             checked by
    a run's record      network, loss, metrics, preprocessors,      `fingerprint_code`   `find_changed_code`
                        optimiser and transform
    a model file        network with its trained weights,           `fingerprint_model`  `require_same_network`
                        and preprocessors

A run's fingerprints do not depend on the trained weights, so they are valid from the first step. Built-in components
have none, because tests keep their results fixed.

The probes are in ``probes.py``; ``sketches.py`` reduces their results, and ``stored_fingerprints.py`` compares them.
A probe's ``perturbation`` is 0, except in a second pass that measures how much rounding errors can change its results.

How strict a comparison is depends on its occasion:

    occasion                  initial weights     a plugin of another version     code that starts or stops failing
                              (``with_initial``)  (``allows_upgrade``)            (``must_run``)
    a stored run is used      compared            compared                        is a change
    a run is resumed          skipped             skipped                         is a change
    a model file is loaded    skipped             skipped                         is no change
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
from medvid.own.sketches import (
    ProbeFunction,
    ProbeResults,
    identify_build,
    isolate_computation,
    run_probe,
    take_sketches,
)
from medvid.own.specs import (
    get_registered_object,
    get_registered_objects,
    is_custom_name,
    register_temporarily,
    shorten_name,
)
from medvid.own.stored_fingerprints import (
    DIRECTION,
    FAILURE,
    NETWORK_ENTRY,
    PREPROCESSORS_ENTRY,
    PROBE_VERSION,
    VALUES,
    CodeChange,
    Fingerprint,
    RunFingerprints,
    drop_local_versions,
    find_differing_aspect,
    list_computed_results,
    parse_fingerprints,
)
from medvid.own.transforms import probe_transform
from medvid.settings.loss_terms import LossTerm, is_sum
from medvid.system.packages import PACKAGES
from medvid_core.caller import spell_argument
from medvid_core.config.sections import build_section
from medvid_core.errors import CheckpointError, MedvidError
from medvid_core.io import checkpoint
from medvid_core.losses.base import Loss, build_loss
from medvid_core.models.build import build_model, get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.loading import load_model
from medvid_core.plugins import normalise_name, registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import LossSpec, MetricSpec, ModelSpec, OutputSpec

_initial_losses: dict[str, Any] = {}
"""A copy of each registered custom loss in its initial state, by name; see `keep_initial_loss`."""


@contextmanager
def keep_initial_loss(name: str, function: Any) -> Iterator[None]:
    """Context manager that keeps a copy of a custom loss for fingerprinting, and restores its buffers on exit.

    Training and callbacks may modify the loss. Later folds and calls would otherwise mistake that for an edit.
    """
    layers = function.modules() if isinstance(function, nn.Module) else ()
    buffers = [(layer, key, buffer) for layer in layers for key, buffer in layer.named_buffers(recurse=False)]
    initial_values = [None if nn.parameter.is_lazy(buffer) else buffer.detach().clone() for *_, buffer in buffers]
    _initial_losses[name] = copy_for_trial(function)
    try:
        yield
    finally:
        _initial_losses.pop(name, None)
        for (layer, key, buffer), value in zip(buffers, initial_values, strict=True):
            if value is not None:
                _restore_buffer(layer, key, buffer, value)


def _restore_buffer(layer: nn.Module, key: str, buffer: torch.Tensor, value: torch.Tensor) -> None:
    """Put the original buffer back with this value, on the current device. Training may have replaced or moved it."""
    buffer.data = value
    current_device = getattr(getattr(layer, key), "device", None)
    setattr(layer, key, buffer.to(current_device))


def is_editable(kind: str, name: str) -> bool:
    """Return whether a component, such as a ``model`` or a ``loss``, is custom or from a third-party plugin."""
    return normalise_name(registry().find(kind, name).distribution) not in (*PACKAGES, "medvid", "medvid-core")


# The fingerprints of a run.


def fingerprint_code(
    info: ModelInfo, loss_terms: Sequence[LossTerm], metrics: Sequence[str], optimizer: str = "", transform: str = ""
) -> dict[str, Any]:
    """Return the entry ``fingerprints`` of a run's record, as plain data; empty if all components are built in."""
    network_fingerprint: Fingerprint | None = None
    if is_editable("model", info.name):
        network_fingerprint = _take_fingerprint("model", info.name, partial(_probe_network, info))
    configs = {term.label: dataclasses.asdict(term.config) for term in loss_terms}
    loss_fingerprints = {
        term.label: _take_fingerprint("loss", term.name, partial(_probe_loss, info, term.name, configs[term.label]))
        for term in loss_terms
        if is_editable("loss", term.name)
    }
    metric_fingerprints = fingerprint_metrics(info.outputs, metrics)
    # A loss may need inputs that the network does not read. Their preprocessors are fingerprinted too.
    streams = dict.fromkeys(stream for term in loss_terms for stream in term.spec.streams)
    preprocessor_fingerprints = _fingerprint_preprocessors(info, tuple(streams))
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
        name: msgspec.to_builtins(_take_fingerprint("metric", name, partial(_probe_metric, name, outputs)))
        for name in names
        if is_editable("metric", name)
    }


def _fingerprint_optimizer_and_transform(info: ModelInfo, optimizer: str, transform: str) -> dict[str, Fingerprint]:
    """Return the fingerprints of those that are custom, by kind. They come from no plugin, so they have no version."""
    return {
        kind: Fingerprint(name, (), take_sketches(_choose_probe(kind, name, info)), _identify_machine())
        for kind, name in (("optimizer", optimizer), ("transform", transform))
        if is_custom_name(name)
    }


def _fingerprint_preprocessors(info: ModelInfo, extra_streams: Sequence[str] = ()) -> tuple[Fingerprint, ...]:
    return tuple(
        _take_fingerprint("preprocessor", name, partial(probe_preprocessor, name, info))
        for name in list_preprocessors(info, extra_streams)
        if is_editable("preprocessor", name)
    )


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


def find_changed_code(run: StoredRun, is_resumed: bool = False) -> list[CodeChange]:
    """Compare a run's stored fingerprints with the current components of the same names. Missing ones are skipped.

    If the run ``is_resumed``, initial weights are not compared, because its checkpoint replaces them. A plugin whose
    version has changed is then not compared either, so that a run can be resumed after an upgrade.

    Raises:
        DataError: the record is damaged.
    """
    record = run.training_record
    stored = parse_fingerprints(record.get("fingerprints", {}), RunFingerprints)
    if not stored.model:
        return []
    info = ModelInfo.from_dict(stored.model)
    return [
        *_compare_run_network(run, stored, info, is_resumed),
        *_compare_losses(stored, info, is_resumed),
        *_compare_optimizer_and_transform(stored, info),
        *find_changed_metrics(record["fingerprints"].get("metrics", {}), info.outputs, allows_upgrade=is_resumed),
    ]


def _compare_run_network(
    run: StoredRun, stored: RunFingerprints, info: ModelInfo, is_resumed: bool
) -> list[CodeChange]:
    """Compare a run's preprocessors and architecture. If they are unchanged, also compare its trained network."""
    changes = _compare_preprocessors(stored.preprocessors, info, allows_upgrade=is_resumed, must_run=True)
    if not stored.network or not is_present("model", info.name):
        return changes
    if not _is_comparable("model", stored.network, allows_upgrade=is_resumed):
        return changes
    # If the run began from a weights file, the weights that the user's module came with are not compared.
    has_given_weights = is_custom_name(info.name) and bool(run.training_record.get("begun_from"))
    probe = partial(_probe_network, info, with_initial=not (is_resumed or has_given_weights))
    changes += _compare("network", stored.network, probe, must_run=True)
    if not changes and run.model_file.is_file():
        changes += _compare_model_file(run.model_file)
    return changes


def _compare_losses(stored: RunFingerprints, info: ModelInfo, is_resumed: bool) -> list[CodeChange]:
    # A single loss is stored in `loss`, and a sum in `loss_terms`, so only one of the two is present.
    terms = [(fingerprint, stored.loss_config.get(label, {})) for label, fingerprint in stored.loss_terms.items()]
    changes: list[CodeChange] = []
    for loss, config in [(stored.loss, stored.loss_config), *terms]:
        if loss and is_present("loss", loss.name) and _is_comparable("loss", loss, allows_upgrade=is_resumed):
            probe = partial(_probe_loss, info, loss.name, config, with_initial=not is_resumed)
            changes += _compare("loss", loss, probe, must_run=True)
    return changes


def _compare_optimizer_and_transform(stored: RunFingerprints, info: ModelInfo) -> list[CodeChange]:
    changes: list[CodeChange] = []
    for kind, fingerprint in (("optimizer", stored.optimizer), ("transform", stored.transform)):
        if not fingerprint:
            continue
        is_comparable = fingerprint.probes == PROBE_VERSION and fingerprint.name in get_registered_objects(kind)
        if is_comparable:
            changes += _compare(kind, fingerprint, _choose_probe(kind, fingerprint.name, info), must_run=True)
    return changes


def find_changed_metrics(
    fingerprints: Mapping[str, Any], outputs: tuple[OutputSpec, ...], allows_upgrade: bool = False
) -> list[CodeChange]:
    """Like `find_changed_code`, for what `fingerprint_metrics` has returned."""
    changes: list[CodeChange] = []
    for name, fingerprint in parse_fingerprints(fingerprints, dict[str, Fingerprint]).items():
        if is_present("metric", name) and _is_comparable("metric", fingerprint, allows_upgrade):
            changes += _compare("metric", fingerprint, partial(_probe_metric, name, outputs), must_run=True)
    return changes


# The fingerprints of a model file.


def fingerprint_model(network: nn.Module) -> dict[str, Any]:
    """Return the fingerprints for the header of a model file, which `require_same_network` checks on loading."""
    info = get_model_info(network)
    entries: dict[str, Any] = {}
    if is_editable("model", info.name):
        entries[NETWORK_ENTRY] = _take_fingerprint("model", info.name, partial(probes.probe_trained_network, network))
    if preprocessors := _fingerprint_preprocessors(info):
        entries[PREPROCESSORS_ENTRY] = preprocessors
    return dict(msgspec.to_builtins(entries))


def fingerprint_trained_model(network: nn.Module) -> dict[str, Any]:
    """Like `fingerprint_model`, on a network rebuilt from the weights, without training state such as autocast."""
    info = get_model_info(network)
    if not is_editable("model", info.name):
        return fingerprint_model(network)
    with isolate_computation():
        rebuilt_network = build_model(info)
        with suppress(RuntimeError):  # a mismatch is reported when the file is loaded
            _load_weights(rebuilt_network, network.state_dict())
            return fingerprint_model(rebuilt_network)
    return {}


def _load_weights(network: nn.Module, weights: Mapping[str, Any]) -> None:
    """Load a state dict, ignoring the prefixes that `torch.compile` adds to its keys."""
    names = {probes.strip_compiled(name): name for name in network.state_dict()}
    network.load_state_dict({names.get(probes.strip_compiled(name), name): weights[name] for name in weights})


def require_same_network(network: nn.Module, file: Path) -> None:
    """Check that a network loaded from a file computes the same as the network that was saved there.

    Raises:
        CheckpointError: its predictions differ, or one of its preprocessors produces other inputs.
    """
    preprocessors = _read_preprocessor_fingerprints(file)
    changes = _compare_preprocessors(preprocessors, get_model_info(network), allows_upgrade=True)
    if not changes:
        changes = _compare_loaded_network(network, file)
    if changes:
        raise CheckpointError(
            f"The code has changed since {file} was trained: {changes[0]}. Restore the code. To train with the edited "
            f"code from these weights, start a new run with {spell_argument('weights', file)}."
        )


def _read_preprocessor_fingerprints(file: Path) -> tuple[Fingerprint, ...]:
    """Return the preprocessors' fingerprints from a model file's header or, for a run's best weights, its record."""
    run = StoredRun.of_model(file)
    if file == run / StoredRun.BEST:
        return parse_fingerprints(run.training_record.get("fingerprints", {}), RunFingerprints).preprocessors
    return parse_fingerprints(checkpoint.read_header(file).get(PREPROCESSORS_ENTRY, ()), tuple[Fingerprint, ...])


def _compare_preprocessors(
    fingerprints: Sequence[Fingerprint], info: ModelInfo, allows_upgrade: bool, must_run: bool = False
) -> list[CodeChange]:
    changes: list[CodeChange] = []
    for stored in fingerprints:
        if _is_comparable("preprocessor", stored, allows_upgrade):
            changes += _compare("preprocessor", stored, partial(probe_preprocessor, stored.name, info), must_run)
    return changes


def _compare_loaded_network(network: nn.Module, file: Path) -> list[CodeChange]:
    """Compare a loaded network with the fingerprint of its file. A file without any fingerprint passes."""
    header = checkpoint.read_header(file)
    run = StoredRun.of_model(file)
    if NETWORK_ENTRY in header:
        stored: Fingerprint | None = parse_fingerprints(header[NETWORK_ENTRY], Fingerprint)
        probe: ProbeFunction = partial(probes.probe_trained_network, network)
    elif file == run / StoredRun.BEST:
        # The best weights so far are written too often to get their own fingerprint. The run's fingerprint of the
        # architecture is compared instead.
        fingerprints = parse_fingerprints(run.training_record.get("fingerprints", {}), RunFingerprints)
        stored = fingerprints.network
        probe = partial(_probe_stored_architecture, fingerprints.model)
    else:
        return []
    if stored is None or not _is_comparable("model", stored, allows_upgrade=True):
        return []
    return _compare("network", stored, probe)


def _compare_model_file(file: Path) -> list[CodeChange]:
    """Compare with the trained weights too: an edit such as clamping the activations may show only with these."""
    if NETWORK_ENTRY not in checkpoint.read_header(file):
        return []
    with isolate_computation(), suppress(MedvidError):  # a damaged file is reported where it is used
        return _compare_loaded_network(load_model(file), file)
    return []


# The probe of each kind of component.


def _probe_network(info: ModelInfo, perturbation: float, with_initial: bool = True) -> ProbeResults:
    """Probe a newly built network: its initial weights, if ``with_initial``, and what its architecture computes."""
    network = build_model(info)
    if with_initial and not perturbation and not _differs_among_processes("model", info.name):
        yield from probes.probe_initial_weights(network)
    yield from probes.probe_architecture(network, perturbation)


def _probe_stored_architecture(model: Mapping[str, Any], perturbation: float) -> ProbeResults:
    """Probe, in evaluation mode only, the network that a stored `ModelInfo` describes."""
    network = build_model(ModelInfo.from_dict(model))
    yield from probes.probe_architecture(network, perturbation, with_training=False)


def _probe_loss(
    info: ModelInfo, name: str, config: Mapping[str, Any], perturbation: float, with_initial: bool = True
) -> ProbeResults:
    """Probe a loss on the model's declared outputs, and also on any extra outputs that the network has in training."""
    spec = registry().get(LossSpec, name)
    loss = _build_initial_loss(spec, name, config, info)
    module = getattr(loss, "__wrapped__", loss)
    if isinstance(module, nn.Module):
        if with_initial and not _differs_among_processes("loss", name):
            yield from probes.probe_initial_weights(module)
        yield from probes.probe_layout(module)
    ran_on_declared_outputs = False
    with suppress(Exception):  # the loss may need extra outputs of the network
        yield from probes.probe_loss(loss, info.outputs, spec.streams, reference=None, perturbation=perturbation)
        ran_on_declared_outputs = True
    if ran_on_declared_outputs and not is_editable("model", info.name):
        return
    # Probe again with everything that the network returns in training, such as auxiliary heads, if the loss needs
    # more than the declared outputs or the network returns more.
    reference = probes.find_training_outputs(build_model(info))
    has_extra_outputs = reference.outputs.keys() > {output.name for output in info.outputs}
    if not ran_on_declared_outputs or has_extra_outputs:
        yield from probes.probe_loss(loss, info.outputs, spec.streams, reference, perturbation)


def _build_initial_loss(spec: LossSpec, name: str, config: Mapping[str, Any], info: ModelInfo) -> Loss:
    """Build a loss from the copy that `keep_initial_loss` made, since training may have changed the user's object."""
    outputs = tuple(output for output in info.outputs if output.task in spec.tasks)
    has_copy = name in _initial_losses
    with register_temporarily("loss", name, _initial_losses[name]) if has_copy else nullcontext():
        return build_loss(spec, build_section(spec.config, "loss", config), outputs)


def _probe_metric(name: str, outputs: tuple[OutputSpec, ...], perturbation: float) -> ProbeResults:
    yield from probes.probe_metric(registry().get(MetricSpec, name), outputs, perturbation)
    yield DIRECTION, str(registry().get(MetricSpec, name).higher_is_better)  # known once it is built


def _choose_probe(kind: str, name: str, info: ModelInfo) -> ProbeFunction:
    """Return the probe of a custom ``optimizer`` or ``transform``."""
    if kind == "optimizer":
        return partial(probe_optimizer, get_registered_object(kind, name))
    return partial(probe_transform, name, info)


def _differs_among_processes(kind: str, name: str) -> bool:
    """Return whether this is a custom module in distributed training, where each process initialised it separately."""
    return (
        os.environ.get("WORLD_SIZE", "1") != "1"
        and is_custom_name(name)
        and isinstance(get_registered_object(kind, name), nn.Module)
    )


# Taking and comparing one fingerprint.


def _take_fingerprint(kind: str, name: str, probe: ProbeFunction) -> Fingerprint:
    return Fingerprint(name, _list_versions(kind, name), take_sketches(probe), _identify_machine())


def _list_versions(kind: str, name: str) -> tuple[str, ...]:
    """Return the version of a component's plugin and, for a derived model, that of its base model's plugin."""
    registration = registry().find(kind, name)
    if isinstance(registration.spec, ModelSpec) and registration.spec.base:
        return registration.version, registry().find(kind, registration.spec.base).version
    return (registration.version,)


def _is_comparable(kind: str, stored: Fingerprint, allows_upgrade: bool) -> bool:
    """Return whether a stored fingerprint can be checked. With ``allows_upgrade``, a new plugin version is exempt."""
    try:
        versions = _list_versions(kind, stored.name)
    except MedvidError:  # the component is neither registered nor installed
        return False
    # A published file stores versions without their local suffix; see `drop_machine_details`.
    is_same_version = stored.versions in (versions, drop_local_versions(versions))
    return stored.probes == PROBE_VERSION and (is_same_version or not allows_upgrade)


def is_present(kind: str, name: str) -> bool:
    """Return whether a component is installed, or registered by the current call. A spec can outlive its object."""
    short_name = normalise_name(name.rpartition("/")[2])
    return short_name in get_registered_objects(kind) or short_name in registry().names(kind)


def _identify_machine() -> str:
    return f"{identify_build()}, {torch.accelerator.device_count()} accelerators"


def _compare(kind: str, stored: Fingerprint, probe: ProbeFunction, must_run: bool = False) -> list[CodeChange]:
    """Run a probe, and return its difference from the stored fingerprint as a list of at most one change.

    With ``must_run``, it also counts as a change if the code has started or stopped failing on the same machine.
    """
    current_sketches = run_probe(probe)
    aspect = find_differing_aspect(stored.sketches, current_sketches)
    if aspect:
        return [CodeChange(kind, stored.name, aspect)]
    runs_now = bool(list_computed_results(current_sketches))
    ran_before = bool(list_computed_results(stored.sketches))
    if must_run and runs_now != ran_before and stored.machine == _identify_machine():
        return [CodeChange(kind, stored.name, VALUES if runs_now else FAILURE)]
    return []
