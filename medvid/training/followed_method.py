"""Maintain the entry ``method`` of a run's record: which published method the run follows, and how it deviates.

A *method* is the training recipe of a paper, chosen with ``train.method``. The entry lists the run's deviations from it
as text, under ``differences``, and again under ``without_origins`` without saying where each setting came from.
The entry is updated when training begins, when it is resumed, when it has ended, and when the run is scored again.
"""

from dataclasses import replace
from typing import Any

from medvid.fitting.session import Session
from medvid.settings.evaluation import SCORING_KEYS
from medvid.settings.method import describe_method, summarise_method
from medvid.settings.method.differences import TrainingLength
from medvid.settings.method.published import build_published_clips
from medvid.settings.origins import read_origins
from medvid.training.epoch import plan_batches
from medvid.training.inputs import list_epoch_items
from medvid_core.data.sampling import count_steps_per_epoch

_SCORING_PREFIXES = tuple(f"{key}=" for key in SCORING_KEYS)


def describe_followed_method(session: Session) -> dict[str, Any] | None:
    """Return the entry ``method`` for a run that begins or is resumed; None if it follows no published method."""
    record = session.run.record
    method: dict[str, Any] | None = record.get("method")
    if method is None:
        return describe_method(session.composed, _measure_length(session))
    # A resumed run keeps its entry. It may have changed its precision, which is a deviation if any steps remain.
    precision = session.config.train.precision
    if precision == record["precision"] or session.state.step == session.batches.last_step:
        return method
    change = f"train.precision={precision} after step {session.state.step}"
    return method | {key: [*method.get(key, ()), change] for key in ("differences", "without_origins")}


def record_epochs(session: Session) -> None:
    """Add to the entry ``method`` the number of epochs that were actually trained."""
    record = session.run.record
    if "method" in record:
        method = record["method"] | {"epochs": [_count_epochs(session, session.state.step)]}
        session.run.update(method=method, model=record["model"] | {"variant": summarise_method(method)})


def record_scoring_of_method(session: Session) -> None:
    """Update how the scoring of a rescored run differs from the paper's."""
    record = session.run.record
    # Without the recorded origins, every setting would seem to come from the run's config.yaml.
    origins = {**session.composed.origins, **read_origins(record)}
    if "method" not in record:
        return
    current = describe_method(replace(session.composed, origins=origins))
    if current is None:
        return
    method = dict(record["method"])
    for key in method.keys() & {"differences", "without_origins"}:
        training_differences = [text for text in method[key] if not text.startswith(_SCORING_PREFIXES)]
        scoring_differences = [text for text in current[key] if text.startswith(_SCORING_PREFIXES)]
        method[key] = training_differences + scoring_differences
    session.run.update(method=method, model=record["model"] | {"variant": summarise_method(method)})


def _count_epochs(session: Session, steps: int) -> float:
    return round(steps / count_steps_per_epoch(session.batches.items, session.batches.batch_size), 3)


def _measure_length(session: Session) -> TrainingLength | None:
    """Return the run's epochs and batch size, with the clips per epoch of this run and of the published method."""
    resolved = session.composed
    if resolved.method is None:
        return None
    train = replace(resolved.config.train, max_windows=0, max_clips_per_case=0)
    config = replace(resolved.config, clip=build_published_clips(resolved, resolved.method), train=train)
    cases = session.data.splits["train"]
    items = list_epoch_items(replace(resolved, config=config), cases, session.info, session.data.missing_clip_counts)
    batches = session.batches
    published_batches = plan_batches(config, cases, items, batches.batch_size)
    return TrainingLength(
        _count_epochs(session, batches.last_step), batches.batch_size, batches.items, published_batches.items
    )
