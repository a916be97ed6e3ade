"""Cache invalidation for a plugin's stage whose code was edited without a change of its version.

The stage runs on a small synthetic video, and the hash of its result becomes part of its version.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from medvid.own.fingerprints.single import is_editable
from medvid.own.preprocessor_probes import make_probe_case
from medvid.own.sketches import isolate_computation, seed_generators
from medvid.system.hashes import hash_value
from medvid_core.errors import PluginError
from medvid_core.io.files import sha256
from medvid_standard.prepare.cache import Cache, Entry
from medvid_standard.prepare.runner import prepare_case
from medvid_standard.prepare.stages import Stage


def is_editable_preprocessor(name: str) -> bool:
    """Whether a plugin that is not one of medvid's offers a preprocessor of this name."""
    try:
        return is_editable("preprocessor", name)
    except PluginError:
        return False


def add_result_hashes(stages: Sequence[Stage]) -> tuple[Stage, ...]:
    """Return the stages, each with a hash of its result for a synthetic video added to its version.

    A stage that has no result for that video, or is not deterministic, keeps its version.
    """
    hashes = _hash_results(stages)
    repeated = _hash_results(stages)
    versioned_stages = []
    for stage in stages:
        is_reproducible = stage.name in hashes and hashes[stage.name] == repeated.get(stage.name)
        if is_reproducible:
            versioned_stages.append(replace(stage, version=f"{stage.version} {hashes[stage.name]}"))
        else:
            versioned_stages.append(stage)
    return tuple(versioned_stages)


def _hash_results(stages: Sequence[Stage]) -> dict[str, str]:
    """Return the hashes by name, up to the first stage that fails or refuses the video."""
    case = make_probe_case({stream for stage in stages for stream in stage.requires})
    hashes = {}
    # Errors are ignored here: a broken stage fails again on the real data, where it is reported.
    with TemporaryDirectory() as folder, isolate_computation(), suppress(Exception):
        cache = Cache(Path(folder))
        for index, stage in enumerate(stages):
            seed_generators()
            prepared = prepare_case(case, stages[: index + 1], cache, torch.device("cpu"))
            if entry := cache.find(prepared.keys[stage.name]):
                hashes[stage.name] = _hash_entry(entry)
    return hashes


def _hash_entry(entry: Entry) -> str:
    files = [sha256(entry.folder / stream["file"]) for _, stream in sorted(entry.content["streams"].items())]
    return hash_value([entry.content, files])
