"""Keep a run's record of its published method true: when training begins, when it is resumed and when it has ended."""

from dataclasses import replace
from typing import Any

from medvid.fitting.session import Session
from medvid.settings.evaluation import SCORING_KEYS
from medvid.settings.method import Length, build_published_clips, describe_method, summarise_method
from medvid.settings.origins import read_origins
from medvid.training.epoch import plan_batches
from medvid.training.inputs import epoch_items
from medvid_core.data.sampling import steps_per_epoch

_OF_SCORING = tuple(f"{key}=" for key in SCORING_KEYS)


def describe_followed_method(session: Session) -> dict[str, Any] | None:
    """Return the method of a run that begins or is resumed; None if it follows none."""
    record = session.run.record
    method: dict[str, Any] | None = record.get("method")
    if method is None:
        return describe_method(session.composed, _measure_length(session))
    precision = session.config.train.precision
    if precision == record["precision"] or session.state.step == session.batches.last_step:
        return method
    change = f"train.precision={precision} after step {session.state.step}"
    return method | {key: [*method.get(key, ()), change] for key in ("differences", "without_origins")}


def record_epochs(session: Session) -> None:
    """Add to the method of a trained run the epochs that it has really had."""
    record = session.run.record
    if "method" in record:
        method = record["method"] | {"epochs": [_count_epochs(session, session.state.step)]}
        session.run.update(method=method, model=record["model"] | {"variant": summarise_method(method)})


def record_scoring_of_method(session: Session) -> None:
    """Say in the method of a run that is scored again how today's scoring differs from the paper's."""
    record = session.run.record
    origins = {**session.composed.origins, **read_origins(record)}  # else all would be that of the run's config.yaml
    if "method" not in record or (current := describe_method(replace(session.composed, origins=origins))) is None:
        return
    method = dict(record["method"])
    for key in method.keys() & {"differences", "without_origins"}:
        of_training = [difference for difference in method[key] if not difference.startswith(_OF_SCORING)]
        method[key] = of_training + [difference for difference in current[key] if difference.startswith(_OF_SCORING)]
    session.run.update(method=method, model=record["model"] | {"variant": summarise_method(method)})


def _count_epochs(session: Session, steps: int) -> float:
    return round(steps / steps_per_epoch(session.batches.items, session.batches.batch_size), 3)


def _measure_length(session: Session) -> Length | None:
    composed = session.composed
    if composed.method is None:
        return None
    train = replace(composed.config.train, max_windows=0, max_clips_per_case=0)
    config = replace(composed.config, clip=build_published_clips(composed, composed.method), train=train)
    cases = session.data.splits["train"]
    items = epoch_items(replace(composed, config=config), cases, session.info, session.data.absent)
    own = session.batches
    published = plan_batches(config, cases, items, own.batch_size)
    return Length(_count_epochs(session, own.last_step), own.batch_size, own.items, published.items)
