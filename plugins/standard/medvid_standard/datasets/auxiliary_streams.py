"""Recognise images that lie beside the frames of a video and only accompany them, such as optical flow or depth.

A `Series` is the files whose names differ only in the frame number. A *stream* is a series that accompanies another:
beside ``scan_1.png`` and ``scan_2.png``, the files ``scan_flow_x_1.png`` and ``scan_flow_x_2.png`` form a stream.
Series are compared by the `Words` of their names, here ``("scan",)`` and ``("scan", "flow", "x")``.

"Flow" may also mean colour Doppler. That is a recording of its own, and no stream.
"""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.media.whole_folders import are_folders_kept
from medvid_standard.datasets.frame_content import are_colour_doppler, are_grey, are_mid_grey, have_high_bit_depth
from medvid_standard.datasets.frame_series import Series, list_series
from medvid_standard.datasets.name_words import Words, has_mask_word
from medvid_standard.datasets.timed_frames import UnclearTimesError

_STREAM_WORD = re.compile(r"(optical)?flow[xyuv]?|optical|[xyuv]|depth|disp(arity)?|overlay|thumb(nail)?")
_AXIS_WORD = re.compile("(.*flow)?[xyuv]")  # "x", "flowx"
_AXIS_PAIRS = ({"x", "y"}, {"u", "v"})


def drop_other_streams(paths: Sequence[Path]) -> list[Path]:
    """Return the images of a folder without the optical flow or depth maps that lie beside their frames.

    A word such as ``flow`` in the name is not enough: the pixels must also rule out that the files are frames.
    """
    if are_folders_kept():  # the setting split.keep_folders
        return list(paths)
    try:
        all_series = list_series(paths)
    except UnclearTimesError:  # `find_recordings` raises it later
        return list(paths)
    auxiliary_files: set[Path] = set()
    for streams in _group_streams_by_video(all_series).values():
        flow_streams = _find_optical_flow(streams)
        depth_streams = [stream for stream in streams if have_high_bit_depth(stream.paths)]
        for stream in (*flow_streams, *depth_streams):
            auxiliary_files.update(stream.paths)
    return [path for path in paths if path not in auxiliary_files]


def _group_streams_by_video(all_series: Sequence[Series]) -> dict[str, list[Series]]:
    """Return the series that are named and numbered like streams, by the name of the series that they accompany."""
    series_by_words = {series.words: series for series in all_series}
    streams_by_video: dict[str, list[Series]] = {}
    for series in all_series:
        video_words = _strip_stream_words(series.words)
        has_stream_word = video_words != series.words
        video = series_by_words.get(video_words)
        if has_stream_word and video is not None and _cover_same_frames(series, video):
            streams_by_video.setdefault(video.name, []).append(series)
    return streams_by_video


def _strip_stream_words(name: Words) -> Words:
    """Return a name without words such as flow or depth: ``scan_flow_x`` gives ``scan``."""
    return tuple(word for word in name if not _STREAM_WORD.fullmatch(word))


def _cover_same_frames(stream: Series, video: Series) -> bool:
    """Return whether a stream has the frame numbers of a video, except for one at most."""
    num_common = len({*stream.numbers} & {*video.numbers})
    return num_common >= max(2, len(stream.numbers) - 1)  # flow may count from 0


def _find_optical_flow(streams: Sequence[Series]) -> list[Series]:
    """Return the streams that are the horizontal and the vertical component of optical flow, if both are there."""
    stream_by_axis: dict[str, Series] = {}
    for stream in streams:
        axis_words = [word for word in stream.words if _AXIS_WORD.fullmatch(word)]
        if axis_words and _looks_like_flow_component(stream):
            last_axis_word = axis_words[-1]
            axis = last_axis_word[-1]  # the "x" of "flowx"
            stream_by_axis[axis] = stream
    complete_pairs = [pair for pair in _AXIS_PAIRS if pair.issubset(stream_by_axis)]
    return [stream_by_axis[axis] for pair in complete_pairs for axis in pair]


def _looks_like_flow_component(stream: Series) -> bool:
    """Whether the images are grey, and either called flow or mostly of the grey that stands for no motion."""
    is_named_flow = any("flow" in word for word in stream.words)
    return are_grey(stream.paths) and (is_named_flow or are_mid_grey(stream.paths))


def may_hold_streams(all_series: Sequence[Series]) -> bool:
    """Return whether the names suggest that two series belong to the same frames, as images and their masks do."""
    series_by_words = {series.words: series for series in all_series}
    names = [series.words for series in all_series if not _is_doppler_recording(series, series_by_words)]
    are_only_some_masks = len({has_mask_word(series.name) for series in all_series}) > 1  # img, mask
    differ_only_in_stream_words = len(set(map(_strip_stream_words, names))) < len(names)  # scan_x, scan_y
    return are_only_some_masks or _has_extended_name(names) or differ_only_in_stream_words


def _is_doppler_recording(series: Series, series_by_words: Mapping[Words, Series]) -> bool:
    """Return whether a series named like another one plus "flow" is a separate Doppler recording, not optical flow."""
    if "flow" not in series.words:
        return False
    plain_series = series_by_words.get(tuple(word for word in series.words if word != "flow"))
    if plain_series is None:
        return False
    has_other_length = abs(len(series.paths) - len(plain_series.paths)) > 1
    return has_other_length or are_colour_doppler(series.paths)


def _has_extended_name(names: Sequence[Words]) -> bool:
    """Return whether one name is another with further words, as ``scan_edges`` is ``scan`` with ``edges``."""
    all_names = set(names)
    for name in names:
        for length in range(len(name)):
            prefix = name[:length]
            suffix = name[len(name) - length :]
            if prefix in all_names or suffix in all_names:
                return True
    return False
