"""Why a model's answer for a video may be wrong, whatever the model says. Each caution is a whole sentence."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

from medvid_core.data.cases import Case
from medvid_core.errors import DataError, counted, few
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry


def unlike_in(aspects: Sequence[str], what: str = "The video") -> str:
    """Say that a video is unlike the training pictures in some aspects, such as ``colour``; empty for none."""
    if not aspects:
        return ""
    listed = " and ".join(filter(None, (", ".join(aspects[:-1]), aspects[-1])))
    return f"{what} is unlike the model's training pictures in {listed}: the answer may be wrong."


def unlike_training(info: ModelInfo, case: Case) -> str:
    """Return the caution for a case, prepared as for the model, that is unlike its training pictures; else nothing."""
    aspects: list[str] = []
    for video in case.videos if info.pictures else ():
        with suppress(DataError):  # the prediction reports a video that cannot be read
            aspects += registry().manager.hook.medvid_unlike(model=info, video=video) or ()
    return unlike_in(list(dict.fromkeys(aspects)), "A video of the study" if len(case.videos) > 1 else "The video")


def unlike_lines(found: Mapping[str, str]) -> list[str]:
    """Return each distinct caution of `unlike_training` once, with its cases; ``found`` has them by case id."""
    cases: dict[str, list[str]] = {}
    for name, caution in sorted(found.items()):
        cases.setdefault(caution, []).append(name)
    return [f"{text[:-1]} ({counted(len(names), 'case')}: {few(names)})." for text, names in cases.items() if text]


def on_rates(info: ModelInfo, cases: Sequence[Case]) -> list[str]:
    """Warn of videos whose frame rate is more than three times off that of any training video."""
    if not info.fps or info.preprocess:  # a preprocessor may choose the frames
        return []
    low, high = min(info.fps), max(info.fps)
    off = [f"{case.case_id} ({case.fps:.3g})" for case in cases if case.fps and not low / 3 <= case.fps <= 3 * high]
    if not off:
        return []
    learnt = f"{low:.3g}" if low == high else f"{low:.3g} to {high:.3g}"
    return [
        f"the model was trained at {learnt} fps, far from the rate of {few(off)}: its answers may be wrong. If the "
        "training data were read by a data set that skips frames, name it here too: dataset=NAME"
    ]


def on_weights(info: ModelInfo, dataset: str) -> list[str]:
    """Warn if the weights that a model started from were trained on this data set."""
    if dataset not in info.weights.get("datasets", "").split():
        return []
    return [
        f"the published weights ({info.weights['name']}) were trained on {dataset}: a result on any cases but its "
        "official test cases, as in cross-validation, is too optimistic"
    ]
