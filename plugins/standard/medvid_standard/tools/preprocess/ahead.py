"""Prepare the videos of a data set ahead of time (``medvid-run preprocess``)."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from medvid.cohort import (
    PreparedCases,
    check_processes_have_same_data,
    find_loose_videos,
    index_data,
    plan_preparation,
    prepare_index,
)
from medvid.settings import compose
from medvid.system import create_accelerator
from medvid_core.data import Index
from medvid_core.errors import ConfigError
from medvid_core.plugins import registry
from medvid_core.runtime import Progress
from medvid_core.specs import PreprocessorSpec
from medvid_standard.datasets.unlabelled import is_loose


def prepare_dataset(model: str, data: str | None, settings: Sequence[str], cache: str = "") -> PreparedCases:
    """Prepare all videos of a data set for a model, and report the outcome (``medvid-run preprocess``).

    Args:
        model: name of the model.
        data: a data set by name or path, or a video or folder of videos without annotation, as for prediction; None for
            the one of the model's recipe.
        settings: ``key=value`` words.
        cache: folder for the result; empty: that in ``settings``, else the user's own cache.

    Raises:
        ConfigError: the model uses unprepared videos, or a setting cannot be used. DataError: no video can be prepared.
    """
    plugins = registry()
    loose = Path(data) if data is not None and is_loose(Path(data), settings) else None
    # what suits the model's own phantom does not suit videos from elsewhere, so another data set stands for them
    composed = compose(plugins, model, "echo-phantom" if loose else data, settings)
    streams = composed.input_spec.streams
    preparation = plan_preparation(plugins, composed.config.preprocess, streams)
    if preparation is None:
        able = [plugins.name_of("preprocessor", spec) for spec in plugins.specs(PreprocessorSpec) if spec.prepare]
        raise ConfigError(
            f"Model {composed.model.name!r} takes videos as they are (preprocess=none): there is nothing to "
            f"prepare. Preprocessors that can be chosen: {', '.join(able) or 'none is installed'}."
        )
    front = create_accelerator()
    progress = Progress(front.is_main_process)
    composed.config.cache = cache or composed.config.cache
    index = find_loose_videos(loose) if loose else index_data(composed)
    check_processes_have_same_data(front, index.cases)
    if loose:
        found = preparation.prepare(index.cases, composed.config.cache, front, progress)
        index = Index(cases=(), outputs=(), skipped={**index.skipped, **found.skipped})
    else:
        index, found = prepare_index(index, composed, preparation, front, progress)
    for line in found.lines():
        progress.say(line)
    if index.skipped:
        unread, unfit = len(index.skipped) - len(found.skipped), len(found.skipped)
        progress.say(f"left out {unread + unfit} case(s): {unread} could not be read, {unfit} not be prepared")
    for name, reason in index.skipped.items():
        progress.say(f"left out {name}: {reason}")
    progress.say(f"kept in  {found.record['cache']}")
    return found
