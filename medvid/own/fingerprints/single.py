"""Take or compare the fingerprint of a single component.

A component is identified by its ``kind`` in the plugin registry, such as "model" or "loss", and its ``name``. Its
``probe`` runs it on fixed synthetic inputs, and its fingerprint holds a short summary (*sketch*) of each result.
"""

from typing import NamedTuple

import torch

from medvid.own.sketches import (
    ProbeFunction,
    identify_build,
    run_probe,
    take_sketches,
)
from medvid.own.specs import (
    get_registered_objects,
)
from medvid.own.stored_fingerprints import (
    FAILURE,
    PROBE_VERSION,
    VALUES,
    CodeChange,
    Fingerprint,
    drop_local_versions,
    find_differing_aspect,
    list_computed_results,
)
from medvid.system.packages import PACKAGES
from medvid_core.errors import MedvidError
from medvid_core.plugins import normalise_name, registry
from medvid_core.specs import ModelSpec


class Strictness(NamedTuple):
    """Which differences from a stored fingerprint count as a change of the code.

    Attributes:
        compares_initial_weights: whether other initial weights count. They do not if stored weights replace them.
        allows_upgrade: whether a plugin is exempt from the comparison if its version has changed.
        compares_failures: whether it counts that the code has started or stopped failing on the same machine.
    """

    compares_initial_weights: bool
    allows_upgrade: bool
    compares_failures: bool


REUSING_RUN = Strictness(compares_initial_weights=True, allows_upgrade=False, compares_failures=True)
RESUMING_RUN = Strictness(compares_initial_weights=False, allows_upgrade=True, compares_failures=True)
LOADING_MODEL = Strictness(compares_initial_weights=False, allows_upgrade=True, compares_failures=False)


def is_editable(kind: str, name: str) -> bool:
    """Return whether a component, such as a ``model`` or a ``loss``, is custom or from a third-party plugin."""
    return normalise_name(registry().find(kind, name).distribution) not in (*PACKAGES, "medvid", "medvid-core")


def is_present(kind: str, name: str) -> bool:
    """Return whether a component is installed, or registered by the current call. A spec can outlive its object."""
    short_name = normalise_name(name.rpartition("/")[2])
    return short_name in get_registered_objects(kind) or short_name in registry().names(kind)


def take_fingerprint(kind: str, name: str, probe: ProbeFunction) -> Fingerprint:
    """Run the probe of a component that is in the registry, and return its fingerprint."""
    return Fingerprint(name, _list_versions(kind, name), take_sketches(probe), identify_machine())


def is_comparable(kind: str, stored: Fingerprint, strictness: Strictness) -> bool:
    """Return whether a stored fingerprint is to be compared with the current component of its name."""
    try:
        versions = _list_versions(kind, stored.name)
    except MedvidError:  # the component is neither registered nor installed
        return False
    if stored.probes != PROBE_VERSION:  # it was taken on other synthetic inputs
        return False
    # A published file stores versions without their local suffix: "1.2" for "1.2+g3f9a".
    is_same_version = stored.versions in (versions, drop_local_versions(versions))
    return is_same_version or not strictness.allows_upgrade


def compare_fingerprint(
    kind: str, stored: Fingerprint, probe: ProbeFunction, strictness: Strictness
) -> list[CodeChange]:
    """Run a probe, and return its difference from the stored fingerprint as a list of at most one change."""
    current_sketches = run_probe(probe)
    aspect = find_differing_aspect(stored.sketches, current_sketches)
    if aspect:
        return [CodeChange(kind, stored.name, aspect)]
    runs_now = bool(list_computed_results(current_sketches))
    ran_before = bool(list_computed_results(stored.sketches))
    if strictness.compares_failures and runs_now != ran_before and stored.machine == identify_machine():
        return [CodeChange(kind, stored.name, aspect=VALUES if runs_now else FAILURE)]
    return []


def identify_machine() -> str:
    """Return the build of PyTorch and the number of GPUs, as a fingerprint stores them."""
    return f"{identify_build()}, {torch.accelerator.device_count()} accelerators"


def _list_versions(kind: str, name: str) -> tuple[str, ...]:
    """Return the version of a component's plugin and, for a derived model, that of its base model's plugin."""
    registration = registry().find(kind, name)
    if isinstance(registration.spec, ModelSpec) and registration.spec.base:
        return registration.version, registry().find(kind, registration.spec.base).version
    return (registration.version,)
