"""Predictions overlaid on their videos: the best and worst cases for the report of a run, every case for `predict`."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from av.error import FFmpegError
from PIL import Image

from medvid.evaluation.scored import Scored
from medvid.measuring.beat import beat_obstacle, duration, named_frames
from medvid.measuring.vocabulary import term
from medvid.media.held import FRAMES_AT_ONCE, hold_frames
from medvid.media.text import iterate_shown
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.colours import foreground
from medvid.prediction.drawing import Bytes, resize_image, with_prediction
from medvid.prediction.order import has_segments, read_orders
from medvid.prediction.results import Predicted
from medvid.prediction.segments import Timeline, make_timelines
from medvid.prediction.writing import read_mask
from medvid.reports.playback import (
    FULL_PICTURE,
    PLAIN_POSTER,
    PLAIN_VIDEO,
    POSTER,
    RECORDING,
    TIMELINE,
    VIDEO,
    copy_recording,
    describe_video,
    write_playback,
)
from medvid.reports.ranking import best_and_worst
from medvid.reports.render.captions import draw_captioned, lines, still
from medvid.reports.render.draw import LARGEST, SHORTEST, STILL_LONGEST, STILL_SIDE, STILLS, Still, fitted_size, strip
from medvid.reports.render.previews import TIME_LAPSE_FPS, choose_preview_frames
from medvid.reports.render.video import VideoWriter
from medvid.reports.studies import leading
from medvid.system.file_names import safe_names
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, portions, read_case_masks
from medvid_core.errors import DataError, MedvidError, trouble
from medvid_core.io.json import write_json
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of, task_of

FOLDER = "overlays"
FRAMES = 64
"""Maximum number of frames per video in the report, which keeps it small."""
LONGEST = 512
"""Longer side of a video in the report, in pixels."""
_LONG_VIDEO = 1000
"""Beyond this many frames, ``predict`` draws on every frame only what no timeline or caption can show."""
_TIME_LAPSE, _REPORT_TIME_LAPSE = 500, 90  # frames
_TIMELINE_VIDEO_SIDE = 256  # pixels: four such videos fit into a report
_QUALITY = 85  # of JPEG
_PNG_LEVEL = 3  # over twice as fast as the default, for files that are a tenth larger


@dataclass(frozen=True)
class ShownFrame:
    """One frame with its masks.

    Attributes:
        number: its index in the source.
        image: uint8 [H,W,3].
        predicted: class of each pixel, uint8 [H,W].
        truth: annotated class of each pixel, uint8 [H,W], 255 = unlabelled; None: not annotated.
    """

    number: int
    image: Bytes
    predicted: Bytes
    truth: Bytes | None


def shown_frames(case: Case) -> range:
    """Return the frames of a case that the report shows: the first ones, or those around the first annotated one."""
    first = min(case.annotated) if case.annotated else 0
    start = 0 if first < FRAMES else min(first - FRAMES // 2, max(0, case.frames - FRAMES))
    return range(start, min(start + FRAMES, case.frames))


def still_frames(case: Case, shown: range) -> list[int]:
    """Return the frames of the still strip: equispaced, moved to annotated frames if those are rare."""
    picks = [round(frame) for frame in np.linspace(shown.start, shown.stop - 1, min(STILLS, len(shown)))]
    for known in [frame for frame in shown if case.is_labelled(frame)][:STILLS]:
        free = [i for i, frame in enumerate(picks) if not case.is_labelled(frame)]
        if known not in picks and free:
            picks[min(free, key=lambda i: abs(picks[i] - known))] = known
    return sorted(set(picks))


def frames_of(blocks: Iterable[FrameBlock], case: Case, wanted: range) -> Iterator[ShownFrame]:
    """Yield the requested frames, in order, as their predictions arrive; later blocks are not computed.

    Raises:
        DataError: a frame or mask cannot be read.
    """
    for block in blocks:
        if block.frames[0] >= wanted.stop:
            return
        kept = {number: place for place, number in enumerate(block.frames) if number in wanted}
        yield from _join_frames(case, list(kept), map(block.classes, kept.values()), block.source_size)


def _join_frames(
    case: Case, numbers: Sequence[int], masks: Iterable[Bytes], size: tuple[int, int]
) -> Iterator[ShownFrame]:
    """Yield frames of this height and width, with these predicted masks and the annotated ones."""
    truths = _read_truths(case, numbers, size)
    for number, image, mask, truth in zip(numbers, iterate_shown(case, numbers), masks, truths, strict=True):
        if image.shape[:2] != size:
            raise DataError(
                f"{case.case_id}: frame {number} has {image.shape[1]} x {image.shape[0]} pixels, but its video has "
                f"{size[1]} x {size[0]}. Give all frames one size."
            )
        yield ShownFrame(number, image, mask, truth)


def _read_truths(case: Case, numbers: Sequence[int], size: tuple[int, int]) -> Iterator[Bytes | None]:
    for some in portions(case.streams["video"], numbers, FRAMES_AT_ONCE):
        labelled = [number for number in some if case.is_labelled(number)]
        truths = dict(zip(labelled, read_case_masks(case, labelled, size)[0], strict=True))
        yield from map(truths.get, some)


def name_phases(case: Case, classes: Sequence[str]) -> dict[int, str]:
    """Return the names of the frames at the ends of a beat, if the data or the drawn left ventricle tell them."""
    ends = named_frames(case)
    cavities = [value for value, label in foreground(classes).items() if term(label) == term("lv")]
    drawn = [frame for frame in ends or range(case.frames) if case.is_labelled(frame)]
    if len(cavities) == 1 and (len(drawn) == 2 or len(drawn) == case.frames <= FRAMES):
        size = image_size(case.streams["video"])
        areas = np.array([(read_case_masks(case, [frame], size)[0] == cavities[0]).sum() for frame in drawn])
        if 0 < areas.min() < areas.max() and (len(drawn) == 2 or not beat_obstacle(areas**1.5, duration(case))):
            ends = drawn[areas.argmax()], drawn[areas.argmin()]  # tables mix the two up
    return dict(zip(ends, ("end diastole", "end systole"), strict=False))


def draw_still(frame: ShownFrame, classes: int, aspect: float, phase: str = "", side: int = STILL_LONGEST) -> Still:
    """Return a small copy of a frame with and without its masks, labelled with its ``phase`` or else its number."""
    height, width = frame.image.shape[:2]
    image = resize_image(frame.image, fitted_size(height, width, STILL_SIDE, side, aspect))
    drawn = with_prediction(image, frame.predicted, classes, frame.truth)
    label = (phase or f"frame {frame.number}") + ("" if frame.truth is not None else ", not annotated")
    return Still(label, image, drawn)


def _write_overlay(blocks: Iterable[FrameBlock], case: Case, stem: Path, names: Sequence[str]) -> dict[str, Any]:
    """Write video and still strip of one case; return their entry for the index."""
    shown = shown_frames(case)
    phases = {frame: phase for frame, phase in name_phases(case, names).items() if frame in shown}
    picks = still_frames(replace(case, labelled=tuple(sorted(phases))) if phases else case, shown)
    stills = []
    drawn_pixels = {}
    video = Path(f"{stem}.webm")
    picture = Path(f"{stem}.png")
    aspect = case.shown_aspect
    size = fitted_size(*image_size(case.streams["video"]), SHORTEST, LONGEST, aspect)
    with _make_writer(video, case, shown) as writer:
        for frame in frames_of(blocks, case, shown):
            writer.append(with_prediction(resize_image(frame.image, size), frame.predicted, len(names), frame.truth))
            if frame.number in picks:
                stills.append(draw_still(frame, len(names), aspect, phases.get(frame.number, "")))
                drawn_pixels[frame.number] = -1 if frame.truth is None else int(np.count_nonzero(frame.truth))
    strip(stills).save(picture, compress_level=_PNG_LEVEL)
    poster = next(iter(phases), max(drawn_pixels, key=drawn_pixels.__getitem__))
    entry = _entry(case, video, picture, shown, writer.fps)
    return {**entry, "shows": "masks", "poster": poster - shown.start, "phase": phases.get(poster, "")}


@hold_frames()
def _write_captions(
    case: Case, scored: ScoredCase, stem: Path, outputs: Sequence[OutputSpec], timelines: Sequence[Timeline] = ()
) -> dict[str, Any]:
    """Write video and some frames of one case without masks; return their entry for the index.

    With timelines, these are written too, and the video is a small one that spans the whole case.
    """
    case = leading(case, scored)
    shown = choose_preview_frames(case, timelines, _REPORT_TIME_LAPSE) if timelines else shown_frames(case)
    video, picture, playback = (stem.with_name(f"{stem.name}.{ending}") for ending in ("webm", "png", "json"))
    with _make_writer(video, case, shown) as writer:
        for drawn in draw_captioned(case, scored, outputs, shown, _TIMELINE_VIDEO_SIDE if timelines else LONGEST):
            writer.append(drawn)
    still(case, scored, outputs, shown).save(picture, compress_level=_PNG_LEVEL)
    entry = {**_entry(case, video, picture, shown, writer.fps), "shows": "captions"}
    if timelines:
        write_playback(playback, case, timelines, describe_video(video, case, shown))
        entry |= {"poster": len(shown) // 2, "timeline": playback.name}
    return entry


def _make_writer(path: Path, case: Case, shown: Sequence[int]) -> VideoWriter:
    """Return the writer of some frames of a case. Unless they are a range, they make a time-lapse."""
    if isinstance(shown, range):
        return VideoWriter(path, case.fps, times_s=case.times_s[shown.start : shown.stop : shown.step])
    return VideoWriter(path, TIME_LAPSE_FPS)


def _entry(case: Case, video: Path, picture: Path, shown: Sequence[int], fps: float) -> dict[str, Any]:
    return {
        "video": video.name,
        "still": picture.name,
        "frames": case.frames,
        "first_frame": shown[0],
        "frames_shown": len(shown),
        "fps": case.fps,
        "fps_shown": fps,
    }


def write_overlays(scored: Scored) -> list[dict[str, Any]]:
    """Write video and stills of the best and worst cases, and their index, which is returned, into ``overlays/``.

    Best and worst are by the first metric, or by `ranking.merit` if that has no value for a case.
    The videos show masks or, without any, ``captions`` of the predictions: see ``shows`` in the index. If an overlay
    cannot be written, only that one is left out: this is reported, and the index lists the case with its ``problem``.
    """
    rows, scorer = scored.rows, scored.scorer
    metric = scorer.metrics[0].name
    best, worst = best_and_worst(rows, metric, scored.metrics[metric], scorer.settings.overlays, scorer.others)
    by_id, values = {case.case_id: case for case in scored.cases}, {row["case_id"]: row.get(metric) for row in rows}
    others = {row["case_id"]: row.scored for row in rows if row.scored is not None}
    directory = scored.folder / FOLDER
    directory.mkdir(parents=True, exist_ok=True)
    index: list[dict[str, Any]] = []
    kinds = ["best"] * len(best) + ["worst"] * len(worst)
    chosen = list(zip([*best, *worst], kinds, safe_names([*best, *worst]), strict=True))
    for case_id, kind, name in scored.progress.track(chosen, "overlays"):
        case = by_id[case_id]
        words = lines(others[case_id], scorer.others) if case_id in others else []
        entry = {"case_id": case_id, "kind": kind, "metric": metric, "value": values[case_id], "words": words}
        has_alarms = case_id in others and any("threshold" in own for own in others[case_id].alarms.values())
        try:
            if case_id in others and (has_alarms or any(map(has_segments, scorer.others))):
                orders = read_orders(scored.model)
                timelines = make_timelines(others[case_id], scorer.others, orders, case.source_frames)
                stem = directory / f"{name}.timeline"
                entry |= _write_captions(case, others[case_id], stem, scorer.others, timelines)
            if scorer.masks is not None:
                blocks = scorer.segment(scored.model, case)
                entry |= _write_overlay(blocks, case, directory / name, scorer.masks.classes)
            elif "timeline" not in entry:
                entry |= _write_captions(case, others[case_id], directory / name, scorer.others)
        except (MedvidError, OSError, FFmpegError) as error:
            if trouble(error):
                raise
            scored.progress.say(f"overlay of {case_id} left out: {error}")
            entry["problem"] = str(error)
        index.append(entry)
    write_json(directory / "index.json", index)
    return index


def write_predicted(predicted: Predicted) -> None:
    """Write `VIDEO` and `POSTER`: predicted masks, and annotated ones if there are any; without masks, captions.

    Segments get their timeline. For a long video of classes, `VIDEO` is a time-lapse, or a plain copy replaces it.
    A still gets only pictures.

    Raises:
        DataError: a frame or mask cannot be read.
    """
    folder, case, scored = predicted.folder, predicted.case, predicted.scored
    timelines = predicted.prediction.shown_timelines
    needs_no_drawing = all(has_segments(each) or task_of(each).belongs_to == "clip" for each in predicted.outputs)
    if scored is not None and not masks_of(predicted.outputs):
        case = leading(case, scored)
    is_long = needs_no_drawing and case.frames > _LONG_VIDEO
    if is_long and scored and timelines and (video := copy_recording(folder / RECORDING, case)):
        (image,) = iterate_shown(case, [case.frames // 2])
        _write_poster(image, folder / POSTER, case.shown_aspect)
        write_playback(folder / TIMELINE, case, timelines, video)
        return
    shown = choose_preview_frames(case, timelines, _TIME_LAPSE) if is_long else range(case.frames)
    if masks := masks_of(predicted.outputs):
        _write_predicted_masks(predicted, masks)
    else:
        assert scored is not None
        decisions = predicted.prediction.decisions
        first = [each for each in decisions if each.rule == decisions[0].rule]
        positive = ", ".join(each.label for each in first if each.positive) or "none"
        more = [f"positive at {first[0].rule}: {positive}"] if first else []
        more += predicted.prediction.withheld.describe()
        more += ["time-lapse"] * is_long
        pictures = draw_captioned(case, scored, predicted.outputs, shown, LONGEST if is_long else LARGEST, more)
        _write_drawn(folder, case, shown, pictures, poster=shown[0])
    if timelines:
        video = describe_video(folder / VIDEO, case, shown)
        write_playback(folder / TIMELINE, case, timelines, video if case.frames > 1 else video | {"file": ""})


def _write_predicted_masks(predicted: Predicted, masks: OutputSpec) -> None:
    """Write the video with and without its masks. The frame with the largest masks is the poster."""
    folder = predicted.folder
    case = predicted.case
    shown = range(case.frames)
    source_size = image_size(case.streams["video"])
    size = fitted_size(*source_size, SHORTEST, LARGEST, case.shown_aspect)
    plain_size = fitted_size(*source_size, 1, LONGEST, case.shown_aspect)
    counts = predicted.prediction.pixels
    poster = 0 if counts is None else int(counts[:, 1:].sum(1).argmax())

    def read(frame: int) -> Bytes:
        is_empty = counts is not None and not counts[frame, 1:].any()
        return np.zeros(source_size, np.uint8) if is_empty else read_mask(predicted.masks[frame])

    def draw(frame: ShownFrame) -> Bytes:
        plain = resize_image(frame.image, plain_size)
        if case.frames > 1:
            plain_writer.append(plain)
        if frame.number == poster:
            _write_poster(plain, folder / PLAIN_POSTER)
        return with_prediction(resize_image(frame.image, size), frame.predicted, len(masks.classes), frame.truth)

    with _make_writer(folder / PLAIN_VIDEO, case, shown) as plain_writer:
        frames = _join_frames(case, shown, map(read, shown), source_size)
        _write_drawn(folder, case, shown, map(draw, frames), poster)


def _write_drawn(folder: Path, case: Case, shown: Sequence[int], pictures: Iterable[Bytes], poster: int) -> None:
    """Write the pictures of some frames as `VIDEO`, or that of a still as `FULL_PICTURE`; and one as `POSTER`."""
    with _make_writer(folder / VIDEO, case, shown) as writer:
        for number, picture in zip(shown, pictures, strict=True):
            if case.frames > 1:
                writer.append(picture)
            elif max(picture.shape[:2]) > LONGEST:
                Image.fromarray(picture).save(folder / FULL_PICTURE, quality=_QUALITY)
            if number == poster:
                _write_poster(picture, folder / POSTER)


def _write_poster(picture: Bytes, path: Path, aspect: float = 1.0) -> None:
    size = fitted_size(picture.shape[0], picture.shape[1], 1, LONGEST, aspect)
    Image.fromarray(resize_image(picture, size)).save(path, quality=_QUALITY)
