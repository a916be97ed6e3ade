"""Measure videos as ``predict`` does, and merge the views of a study into biplane values.

A "study" is one examination of a patient, such as a two-chamber and a four-chamber view of the heart. A measurement
that is too unreliable to report is "withheld".
"""

import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from medvid.evaluation.reference_values.columns import find_measurement, normalise_column, read_reference_values
from medvid.prediction.predictor import Predictor
from medvid.prediction.windows import Windows
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.measurements import Measurements, Value
from medvid_core.runtime.processes import create_waiting_group, gather_results

_MAX_PROBED_VIDEOS = 3
"""How many videos are tried in order to learn which measurements the model yields."""


def probe_measurements(predictor: Predictor, videos: Sequence[Case], windows: Windows) -> Sequence[Value]:
    """Return the measurements of the first video that has any, to learn which quantities the model yields."""
    for case in videos[:_MAX_PROBED_VIDEOS]:
        if values := _measure_video(predictor, case, windows).values:
            return values
    return ()


def measure_videos(predictor: Predictor, cases: Sequence[Case], windows: Windows) -> dict[str, Measurements]:
    """Return the measurements of all videos by case id. Each process measures a shard."""
    accelerator = predictor.accelerator
    process_group = create_waiting_group(accelerator.num_processes)
    with predictor.progress:
        shard = predictor.progress.track(cases[accelerator.process_index :: accelerator.num_processes], "measuring")
        shard_measurements = {case.case_id: _measure_video(predictor, case, windows) for case in shard}
    return gather_results(shard_measurements, accelerator.num_processes, process_group)


def _measure_video(predictor: Predictor, case: Case, windows: Windows) -> Measurements:
    """Return a video's values, its extreme areas and its events for biplane values; nothing if it is unreadable."""
    try:
        prediction = predictor.predict(case, windows)
    except DataError:
        return Measurements()
    areas = [
        Value(normalise_column(name), cell)
        for name, cell in prediction.row.items()
        if re.match("(largest|smallest)_area_", name)
    ]
    multi_view_events = [event for event in prediction.events if hasattr(event, "join_videos")]
    return Measurements([*prediction.values, *areas], multi_view_events)


def merge_study_measurements(
    cases: Sequence[Case], video_measurements: Mapping[str, Measurements], column_names: Collection[str]
) -> tuple[dict[str, Measurements], set[str]]:
    """Merge the measurements of each study's videos, under the id of its first video.

    Videos are merged only if they have the same reference values, and at least one of these is measured from several
    views, such as a biplane volume. Every other value is taken from the first video that provides it.

    Returns:
        The measurements by case id, and the ids that now stand for a whole study.
    """
    merged = dict(video_measurements)
    merged_ids = set()
    for study in _group_by_study(cases, column_names):
        first_case, *other_cases = study
        views = [merged[case.case_id] for case in study]
        joint_values = _measure_across_views(views)
        reference_names = [name for name in column_names if name in read_reference_values(first_case)]
        if not any(find_measurement(name, joint_values) for name in reference_names):
            continue
        single_view_values = [value for view in views for value in view.values]
        single_view_values.sort(key=lambda value: bool(value.withheld))  # the first match is used, so withheld go last
        merged[first_case.case_id] = Measurements([*joint_values, *single_view_values])
        merged_ids.add(first_case.case_id)
        for case in other_cases:
            del merged[case.case_id]
    return merged, merged_ids


def _group_by_study(cases: Sequence[Case], column_names: Collection[str]) -> list[list[Case]]:
    """Group the videos that have the same patient, study, stage (as in stress echo) and reference values."""
    studies: dict[object, list[Case]] = defaultdict(list)
    for case in cases:
        if study_id := case.study_id or case.study_uid:
            references = map(read_reference_values(case).get, column_names)
            studies[case.group_id, study_id, case.metadata.get("stage"), *references].append(case)
    return list(studies.values())


def _measure_across_views(views: Sequence[Measurements]) -> Sequence[Value]:
    """Return the values that need several views, such as biplane volumes.

    A view's "events" are its heartbeats or the like. Their class computes these values in its ``join_videos``.
    """
    events_by_view = [view.events for view in views if view.events]
    if not events_by_view:
        return ()
    any_event = events_by_view[0][0]
    joint_values: Sequence[Value] = any_event.join_videos(events_by_view).values  # type: ignore[attr-defined]
    return joint_values
