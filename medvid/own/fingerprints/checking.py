"""Find the components of a run whose code has been edited, by comparing them with the fingerprints in its record.

A component's *fingerprint* summarises what it computes on fixed synthetic inputs (its *probe*). Each comparison runs
the probe again on the current component of the same name. `Strictness` says which differences count.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from medvid.own.fingerprints.component_probes import (
    choose_optimizer_or_transform_probe,
    probe_new_network,
    probe_registered_loss,
    probe_registered_metric,
)
from medvid.own.fingerprints.model_files import compare_model_file
from medvid.own.fingerprints.preprocessors import compare_preprocessors
from medvid.own.fingerprints.single import (
    RESUMING_RUN,
    REUSING_RUN,
    Strictness,
    compare_fingerprint,
    is_comparable,
    is_present,
)
from medvid.own.specs import (
    get_registered_objects,
    is_custom_name,
)
from medvid.own.stored_fingerprints import (
    PROBE_VERSION,
    CodeChange,
    Fingerprint,
    RunFingerprints,
    parse_fingerprints,
)
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec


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
    strictness = RESUMING_RUN if is_resumed else REUSING_RUN
    return [
        *_compare_network(run, stored, info, strictness),
        *_compare_losses(stored, info, strictness),
        *_compare_optimizer_and_transform(stored, info, strictness),
        *_compare_metrics(record["fingerprints"].get("metrics", {}), info.outputs, strictness),
    ]


def _compare_network(
    run: StoredRun, stored: RunFingerprints, info: ModelInfo, strictness: Strictness
) -> list[CodeChange]:
    """Compare a run's preprocessors and architecture. If they are unchanged, also compare its trained network."""
    changes = compare_preprocessors(stored.preprocessors, info, strictness)
    if not stored.network or not is_present("model", info.name):
        return changes
    if not is_comparable("model", stored.network, strictness):
        return changes
    # If the run began from a weights file, the weights that the user's module came with are not compared.
    has_given_weights = is_custom_name(info.name) and bool(run.training_record.get("begun_from"))
    with_initial_weights = strictness.compares_initial_weights and not has_given_weights
    probe = partial(probe_new_network, info, with_initial_weights=with_initial_weights)
    changes += compare_fingerprint("network", stored.network, probe, strictness)
    if not changes and run.model_file.is_file():
        changes += compare_model_file(run.model_file)
    return changes


def _compare_losses(stored: RunFingerprints, info: ModelInfo, strictness: Strictness) -> list[CodeChange]:
    with_initial_weights = strictness.compares_initial_weights
    changes: list[CodeChange] = []
    for loss, config in _list_losses(stored):
        if is_present("loss", loss.name) and is_comparable("loss", loss, strictness):
            probe = partial(probe_registered_loss, info, loss.name, config, with_initial_weights=with_initial_weights)
            changes += compare_fingerprint("loss", loss, probe, strictness)
    return changes


def _list_losses(stored: RunFingerprints) -> Iterator[tuple[Fingerprint, Mapping[str, Any]]]:
    """Yield the fingerprint and the settings of a run's single loss, or of each term of its sum of losses."""
    if stored.loss:
        yield stored.loss, stored.loss_config
    for label, fingerprint in stored.loss_terms.items():
        yield fingerprint, stored.loss_config.get(label, {})


def _compare_optimizer_and_transform(
    stored: RunFingerprints, info: ModelInfo, strictness: Strictness
) -> list[CodeChange]:
    changes: list[CodeChange] = []
    for kind, fingerprint in (("optimizer", stored.optimizer), ("transform", stored.transform)):
        if not fingerprint:
            continue
        has_same_inputs = fingerprint.probes == PROBE_VERSION
        if has_same_inputs and fingerprint.name in get_registered_objects(kind):
            probe = choose_optimizer_or_transform_probe(kind, fingerprint.name, info)
            changes += compare_fingerprint(kind, fingerprint, probe, strictness)
    return changes


def find_changed_metrics(
    fingerprints: Mapping[str, Any], outputs: tuple[OutputSpec, ...], allows_upgrade: bool = False
) -> list[CodeChange]:
    """Compare the stored fingerprints of metrics, given by name, with the current metrics. Missing ones are skipped.

    With ``allows_upgrade``, so are the metrics of a plugin whose version has changed.
    """
    return _compare_metrics(fingerprints, outputs, REUSING_RUN._replace(allows_upgrade=allows_upgrade))


def _compare_metrics(
    fingerprints: Mapping[str, Any], outputs: tuple[OutputSpec, ...], strictness: Strictness
) -> list[CodeChange]:
    changes: list[CodeChange] = []
    for name, fingerprint in parse_fingerprints(fingerprints, dict[str, Fingerprint]).items():
        if is_present("metric", name) and is_comparable("metric", fingerprint, strictness):
            probe = partial(probe_registered_metric, name, outputs)
            changes += compare_fingerprint("metric", fingerprint, probe, strictness)
    return changes
