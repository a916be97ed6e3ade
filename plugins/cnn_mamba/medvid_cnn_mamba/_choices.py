"""What a network with paths for appearance and motion chooses from the data; see `Candidate.inspect`."""

from __future__ import annotations

from collections.abc import Iterator

from medvid_core.errors import counted
from medvid_core.plan import Choice
from medvid_standard.planning import HANDFUL, Outline


def choose_validation(outline: Outline) -> Iterator[Choice]:
    """Keep the validation patients, however few: they weigh the linear probe against the network for motion."""
    data, settings = outline.data, outline.settings
    patients = round(data.val * data.patients)
    if not patients or data.level != "clip" or not settings["model.linear_probe"]:
        return
    who = counted(patients, "validation patient")
    reason = f"appearance and motion are both trained, and then weighed on about {who}"
    if patients < HANDFUL and not settings["train.calibrate"]:
        reason += ". Afterwards, the linear probe also learns from them"
        yield Choice("validation", reason, {"train.refit_probe": True})
    else:
        yield Choice("validation", reason)
