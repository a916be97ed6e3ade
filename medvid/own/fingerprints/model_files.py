"""Take the fingerprints for the header of a model file, and check them when the file is loaded.

A model file holds weights, but no code. To detect that the code was edited, its header stores *fingerprints*: summaries
of what the trained network and its preprocessors compute on fixed synthetic inputs (*probes*). Only *editable*
components get one: those that are custom or from a third-party plugin.

The file with the best weights so far of a run (`StoredRun.BEST`) has no fingerprints. Those in the run's record are
used for it.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from torch import nn

from medvid.own import probes
from medvid.own.fingerprints.component_probes import probe_stored_architecture
from medvid.own.fingerprints.preprocessors import compare_preprocessors, fingerprint_preprocessors
from medvid.own.fingerprints.single import (
    LOADING_MODEL,
    compare_fingerprint,
    is_comparable,
    is_editable,
    take_fingerprint,
)
from medvid.own.sketches import (
    ProbeFunction,
    isolate_computation,
)
from medvid.own.stored_fingerprints import (
    NETWORK_ENTRY,
    PREPROCESSORS_ENTRY,
    CodeChange,
    Fingerprint,
    RunFingerprints,
    parse_fingerprints,
)
from medvid_core.caller import spell_argument
from medvid_core.errors import CheckpointError, MedvidError
from medvid_core.io import checkpoint
from medvid_core.models.build import build_model, get_model_info
from medvid_core.models.loading import load_model
from medvid_core.runs.stored import StoredRun


def fingerprint_model(network: nn.Module) -> dict[str, Any]:
    """Return the fingerprints for the header of a model file, which `require_same_network` checks on loading."""
    info = get_model_info(network)
    entries: dict[str, Any] = {}
    if is_editable("model", info.name):
        entries[NETWORK_ENTRY] = take_fingerprint("model", info.name, partial(probes.probe_trained_network, network))
    if preprocessors := fingerprint_preprocessors(info):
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
    changes = compare_preprocessors(preprocessors, get_model_info(network), LOADING_MODEL)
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


def compare_model_file(file: Path) -> list[CodeChange]:
    """Load a model file and compare it. An edit such as clamping activations may show only with trained weights."""
    if NETWORK_ENTRY not in checkpoint.read_header(file):
        return []
    with isolate_computation(), suppress(MedvidError):  # a damaged file is reported where it is used
        return _compare_loaded_network(load_model(file), file)
    return []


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
        probe = partial(probe_stored_architecture, fingerprints.model)
    else:
        return []
    if stored is None or not is_comparable("model", stored, LOADING_MODEL):
        return []
    return compare_fingerprint("network", stored, probe, LOADING_MODEL)
