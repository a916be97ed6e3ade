"""Take and compare the fingerprints of preprocessors, which both runs and model files store."""

from collections.abc import Sequence
from functools import partial

from medvid.own.fingerprints.single import Strictness, compare_fingerprint, is_comparable, is_editable, take_fingerprint
from medvid.own.preprocessor_probes import list_preprocessors, probe_preprocessor
from medvid.own.stored_fingerprints import (
    CodeChange,
    Fingerprint,
)
from medvid_core.models.info import ModelInfo


def fingerprint_preprocessors(info: ModelInfo, extra_streams: Sequence[str] = ()) -> tuple[Fingerprint, ...]:
    """Return the fingerprints of the editable preprocessors that make a model's inputs or the ``extra_streams``."""
    return tuple(
        take_fingerprint("preprocessor", name, partial(probe_preprocessor, name, info))
        for name in list_preprocessors(info, extra_streams)
        if is_editable("preprocessor", name)
    )


def compare_preprocessors(
    fingerprints: Sequence[Fingerprint], info: ModelInfo, strictness: Strictness
) -> list[CodeChange]:
    """Return how the current preprocessors differ from their stored fingerprints."""
    changes: list[CodeChange] = []
    for stored in fingerprints:
        if is_comparable("preprocessor", stored, strictness):
            probe = partial(probe_preprocessor, stored.name, info)
            changes += compare_fingerprint("preprocessor", stored, probe, strictness)
    return changes
