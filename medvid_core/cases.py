"""The data model: the cases that a data set lists, and the batches that a model receives.

- A data set returns an `Index`, which lists one `Case` for each video.
- A case holds the video's labels. For each of its *streams* (the video itself, its masks, and perhaps others, such as
  optical flow), a `Source` says where the frames are. No pixels are read yet.
- The loader cuts a *clip*, a short run of frames, out of a case and turns it into a `Sample`. A model and its loss get
  several samples, stacked into a `Batch`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypedDict

import numpy as np

from medvid_core.arrays import Array, Floats, Integers
from medvid_core.measurements import Value
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec

if TYPE_CHECKING:
    from torch import Tensor

UNLABELLED = 255
"""Mask value of pixels without annotation; losses and metrics leave them out."""

HISTORY_LENGTH = 8
"""The number of measurements from earlier visits that a batch holds under ``history``."""

Sample = dict[str, Any]
"""One clip. It has the entries of a `Batch`, without the leading axis B."""


class Batch(TypedDict, total=False):
    """What a model and a loss get: B clips of T frames, with C channels and H × W pixels.

    Most models need only ``video``. Most losses need ``mask`` with ``mask_labelled``, or ``targets`` with
    ``targets_present``.

    A model may name further streams in `ClipSpec.streams`. Each is one more entry of floats, shaped by `Source.kind`:

        image      [B,T,3,H,W], from 0 to 1
        mask       [B,T,1,H,W], from 0 to 1
        vector     [B,T,2,H,W]
        points     [B,T,K,2], x and y as fractions of the clip's width and height; NaN where unknown or outside
        numbers    any shape

    Attributes:
        video: the frames, float [B,T,C,H,W], normalised as the model's `ClipSpec` says.
        frame_real: bool [B,T]; false for frames that pad a clip past the end of its video (see ``clip.padding``).
        mask: the class of each pixel, long [B,T,H,W]; 255 where it is unlabelled.
        mask_labelled: bool [B,T]; false for frames without a mask, and for padding.
        targets: the labels of whole videos, by the name of their output; 0 if unknown. A class or grade is its index,
            long [B], and a single number is float [B]. A tuple of numbers, or of labels that are 0 or 1, is [B,K]. A
            name is missing if no clip of the batch has that label.
        targets_present: for each of ``targets``, bool [B]; false if it is unknown.
        frame_targets: the labels of single frames by name, such as ``phase``, each float [B,T]; 0 if unknown. Points
            are [B,T,K,2], with x and y as fractions of the clip's width and height, from its top left corner.
        frame_targets_present: for each of ``frame_targets``, bool of the same shape; false if unknown or padding.
        history: to forecast a number, its values at the last eight visits, by name, each float [B,8,2]. A row holds the
            value and how many days earlier it was measured; the newest is first, and missing ones are NaN.
        affine: float [B,3,3], which maps a pixel (x, y, 1) of the video to the clip, with pixel centres at integers. It
            describes cropping and resizing, but not augmentation or ``clip.patch``.
        source_size: the height and width of the video in pixels, long [B,2].
        frame_index: the number of each frame in the original recording, long [B,T].
        case_id: the id of each clip's case.
        group_id: the id of each clip's patient.
        fps: frames per second, float [B]; NaN if unknown.
        time_s: when each frame was taken, float64 [B,T], in seconds from an arbitrary start; NaN if unknown. With a
            `Case.history`, they count from the visit to be forecast, and are negative. Apple's GPU has no float64, so
            there the tensor stays on the CPU: subtract first, and then move the result with ``gaps.to(features)``.
        spacing: mm per pixel of the video (row, column), float [B,2]; NaN if unknown.
        prompts: the objects that the user has marked; see `medvid.prediction.prompts.PromptReader`.
        features: the cached features of a frozen encoder, float [B,…]; see `medvid_core.data.loader.ClipPlan.adapt_to`.
        problem: in training, why a clip could not be read, or an empty text. No model learns from such a clip.
        is_unavailable: in training, whether the file system caused that problem, so that it may be temporary.
    """

    video: Tensor
    frame_real: Tensor
    mask: Tensor
    mask_labelled: Tensor
    targets: dict[str, Tensor]
    targets_present: dict[str, Tensor]
    frame_targets: dict[str, Tensor]
    frame_targets_present: dict[str, Tensor]
    history: dict[str, Tensor]
    affine: Tensor
    source_size: Tensor
    frame_index: Tensor
    case_id: list[str]
    group_id: list[str]
    fps: Tensor
    time_s: Tensor
    spacing: Tensor
    prompts: list[Any]
    features: Tensor
    problem: list[str]
    is_unavailable: list[bool]


@dataclass(frozen=True, kw_only=True)
class Source:
    """Where the frames of one stream are, and how to read them.

    Attributes:
        reader: ``frames`` for one image file per frame; or a format whose files hold a whole video (``video``,
            ``dicom``, ``nifti`` or a plugin's); or ``"module:attribute"`` of your own function
            ``(source, frame_indices) -> array``, which returns uint8 [T,H,W] or [T,H,W,3].
        paths: the files; empty for generated data. For ``frames``, ``""`` marks a frame without a file.
        values: for masks, the pixel value that stands for each class in the files, in the order of the classes. Any
            other value, apart from ``ignore``, is an error.
        nonzero: for masks, whether every pixel value but 0 means class 1.
        ignore: for masks, the pixel value that means unlabelled; -1 if there is none.
        configured: for masks, whether these values come from the settings ``dataset.mask_…``. Error messages then name
            those settings.
        options: anything else that your reader needs, as plain and hashable data; see
            `medvid.system.hashes.to_plain_data`.
        kind: what a stream other than ``video`` and ``mask`` holds. It decides how that is cropped, resized and
            augmented:

            - ``image``: treated like the video.
            - ``mask``: the covered fraction of each pixel. It gets no changes of brightness.
            - ``vector``: optical flow in pixels, float32 [T,2,H,W]. Mirroring negates dx, and resizing rescales both.
            - ``points``: such as joints, float32 [T,K,2]. They are x and y in pixels of the video, with 0 at the centre
              of the first pixel, and NaN where unknown.
            - ``numbers``: such as age or an ECG, left as they are. They have the same shape for every case, and need no
              reader if ``options`` holds them.
        as_recorded: whether to keep the burned-in text that the format would black out. medvid sets it for a model with
            ``clip.black_out=false``. A reader that reads other sources must pass it on.
        url: where a reader without ``paths`` finds its data. Hashes ignore it, so ``options`` must identify the data.
    """

    reader: str
    paths: tuple[str, ...] = ()
    values: tuple[int, ...] = ()
    nonzero: bool = False
    ignore: int = -1
    configured: bool = False
    options: Any = None
    kind: Literal["image", "mask", "vector", "points", "numbers"] = "image"
    as_recorded: bool = False
    url: str = ""


Target = float | int | tuple[float, ...]
Point = tuple[float, float]
Region = tuple[int, int, int, int, float, float]
"""A rectangle of the frame: top, left, bottom and right in pixels, then mm per pixel (row, column), 0 if unknown."""

MIN_REGION_OVERLAP = 0.02
"""The fraction of a bounding box that must lie in a region for `Case.spacing_at` to consider that region's scale."""

MIN_REGION_COVERAGE = 0.8
"""The fraction of a bounding box that regions must cover for its scale to count as known."""


def is_same_scale(spacing: Sequence[float], other_spacing: Sequence[float]) -> bool:
    """Return whether two pixel spacings agree within 2%, which allows for rounding."""
    return bool(np.allclose(spacing, other_spacing, rtol=0.02, atol=0))


Reader = Callable[[Source, Sequence[int]], Array]


class TimeStamps(tuple[float, ...]):
    """The time stamps that a video file stores for its frames; empty if the frames are evenly spaced.

    It is a subclass of tuple only to mark where `Case.times_s` came from. The hash of a data set covers times from a
    table or a header, but not these, which are part of the video file itself.

    Attributes:
        header_fps: the frame rate that the file's header states, whatever the time stamps say.
    """

    header_fps: float | None

    def __new__(cls, times_s: Iterable[float] = (), header_fps: float | None = None) -> TimeStamps:
        """Return these times with the header's rate."""
        stamps = super().__new__(cls, times_s)
        stamps.header_fps = header_fps
        return stamps


@dataclass(frozen=True)
class Assessment:
    """A preprocessor's results on a recording, which are shown beside the model's predictions.

    Attributes:
        recording: the case before it was preprocessed.
        measurements: columns for its row in the table of predictions.
        findings: sentences that say what was excluded or withheld, and why.
        cautions: warnings that say why a prediction may be wrong.
        refusal: the reason why no model may predict on it; empty if one may.
        display: the file that says what a page shows of it; empty if there is none.
        values: the measurements that pages and ``serve`` show, also the withheld ones.
        tables: the rows of each table of events, by the name of its file.
    """

    recording: Case
    measurements: Mapping[str, Any]
    findings: tuple[str, ...]
    cautions: tuple[str, ...]
    refusal: str
    display: str
    values: tuple[Value, ...] = ()
    tables: Mapping[str, list[dict[str, Any]]] = field(default_factory=dict)

    @property
    def row(self) -> dict[str, Any]:
        """The table row of a video that gets no prediction from a model."""
        sentences = {"findings": " ".join(self.findings), "cautions": " ".join(self.cautions)}
        return {"case_id": self.recording.case_id, "frames": self.recording.frames, **self.measurements, **sentences}


@dataclass(frozen=True, kw_only=True)
class Case:
    """One video with everything that is known about it. Only the first four fields are required.

    For example, a video of 50 frames, of which the first and the twentieth have a mask::

        Case(case_id="p01_a4c", group_id="p01", frames=50, streams={"video": video, "mask": masks}, labelled=(0, 19))

    Attributes:
        case_id: a name that is unique within the data set.
        group_id: the patient. All cases of a patient go to the same split.
        frames: the number of frames.
        streams: the source of each stream, under ``video``, ``mask`` and any further names.

    Attributes: for the labels
        labelled: the indices of the frames that have a mask; None if all have one.
        model_labelled: those of them whose mask a model made. They are trained on, but by default not scored.
        targets: the labels of the whole video by name, such as ``{"ejection_fraction": 57.2}``. A class or a grade is
            its index, for which a data set may give its name. Several numbers, or the 0 or 1 of each label of a
            multilabel task, are a tuple.
        frame_targets: labels with a value for every frame, by name; NaN where unknown. A class is given by its index,
            and an anomaly as 0 or 1.
        points: landmarks, as name → frame number → (x, y) of each point. They are in pixels of the video, with 0 at the
            centre of the first pixel, and NaN where unknown. Frames without any are left out.
        history: a target's values at earlier visits, as name → pairs of time and value, the oldest first. The target
            itself is then the value at ``visit_time``. All these times are seconds from the same start as ``times_s``.
        visit_time: when the patient's visit took place, as text. With a ``history``, it is a number of seconds.

    Attributes: for splitting and grouping
        split: ``train``, ``val`` or ``test`` if the data set fixes it; None to let medvid split the patients.
        stratum: a category, such as the histological type, that stratified splits balance.
        study_id: the examination that the video belongs to. The videos of a study can be pooled into one prediction.
        clips: if the case stands for a whole study, the cases of its videos. Its own streams are those of the first.
        metadata: further columns that describe the case, such as the hospital. Results can be broken down by them.

    Attributes: for time
        fps: frames per second; None if unknown.
        has_playback_rate: whether ``fps`` is only a rate for playback, which may not be that of the recording.
        times_s: when each frame was taken, in seconds. It is needed only if the frames are not evenly spaced.
        header_timing: for a copy of a video, or several joined, the `stated_timing` of the original.
        source_frames: if frames were left out, the index of each remaining one in the original recording.

    Attributes: for the size of pixels
        spacing: mm per pixel (row, column); None if unknown.
        pixel_aspect: the width of a pixel over its height, if the file declares it, even without ``spacing``.
        regions: the rectangles of the frame for which a scale is known, if it does not hold everywhere. If their scales
            differ, ``spacing`` is None. To measure something, use `spacing_at`.
        has_changing_scale: whether the files state different scales for its frames, so that no spacing holds for all.

    Attributes: for what the video shows
        modality: DICOM's code, such as ``US`` or ``MR``; empty if unknown.
        view: the view that the data set names, such as ``A4C``. The setting ``study.views`` selects videos by it.
        shows: the view that the file itself names, or an ultrasound mode such as ``M-mode``; empty if unknown.
        is_still: whether it is a single image from a collection of images, rather than a video.

    Attributes: by which duplicate videos and patients are recognised
        recording: a hash of the video's content. medvid computes it; only a data set of copies sets it.
        sketch: thumbnails of the video, by which near copies are recognised. medvid computes it.
        public_name: a name that is the same in all public data sets that hold this recording, in whatever files.
        study_uid: the pseudonym of the video's DICOM study, which belongs to one patient; empty if unknown.
        aliases: further identifiers of the patient, such as the pseudonym in a DICOM header. Cases that share one
            belong to one patient.
        listed_group: the ``group_id`` before aliases or near copies joined it to another; empty if they did not.

    Attributes: that are added while the data are read
        notes: warnings about missing or contradictory data in its files, each a `Remark` or a plain text. Equal notes
            of several cases are merged, so a text must not contain a file name or a number that differs between cases.
        unknown_classes: the values of the classes that its masks do not annotate, although the video may show them.
            medvid sets this from ``train.partial_classes``.
        assessment: the results of the preprocessor that made this case from a recording.
    """

    MODES: ClassVar[tuple[str, str, str]] = ("spectral Doppler", "M-mode", "a rendering of a volume")
    """What an ultrasound file may show other than a section of the body."""

    case_id: str
    group_id: str
    frames: int
    streams: Mapping[str, Source]
    labelled: tuple[int, ...] | None = None
    model_labelled: tuple[int, ...] = ()
    split: str | None = None
    study_id: str = ""
    stratum: str = ""
    fps: float | None = None
    spacing: tuple[float, float] | None = None
    pixel_aspect: float = 1.0
    regions: tuple[Region, ...] = ()
    has_changing_scale: bool = False
    has_playback_rate: bool = False
    is_still: bool = False
    modality: str = ""
    shows: str = ""
    view: str = ""
    visit_time: str = ""
    targets: Mapping[str, Target] = field(default_factory=dict)
    frame_targets: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    points: Mapping[str, Mapping[int, tuple[Point, ...]]] = field(default_factory=dict)
    times_s: tuple[float, ...] = ()
    header_timing: tuple[float | None, tuple[float, ...]] | None = None
    history: Mapping[str, tuple[tuple[float, float], ...]] = field(default_factory=dict)
    metadata: Mapping[str, str] = field(default_factory=dict)
    source_frames: tuple[int, ...] = ()
    study_uid: str = ""
    recording: str = ""
    sketch: str = field(default="", compare=False, repr=False)
    aliases: tuple[str, ...] = field(default=(), compare=False, repr=False)
    listed_group: str = ""
    public_name: str = ""
    clips: tuple[Case, ...] = ()
    notes: tuple[Note, ...] = ()
    unknown_classes: tuple[int, ...] = ()
    assessment: Assessment | None = field(default=None, compare=False, repr=False)

    @property
    def videos(self) -> tuple[Case, ...]:
        """The videos of a study, or this video alone."""
        return self.clips or (self,)

    @property
    def unexpected_mode(self) -> str:
        """The mode, such as ``M-mode``, that a file shows although the data set names another view; else empty."""
        modes = (video.shows for video in self.videos if video.shows.casefold() != video.view.casefold())
        return next((mode for mode in modes if mode in self.MODES), "")

    @property
    def is_timed(self) -> bool:
        """Whether the real timing of its frames is known. Otherwise no result may be reported in seconds."""
        return bool(self.fps or self.times_s) and not self.has_playback_rate

    @property
    def shown_aspect(self) -> float:
        """The width over the height at which a pixel must be shown to have its true shape."""
        if self.spacing and self.pixel_aspect == 1:
            row_mm, column_mm = self.spacing
            return column_mm / row_mm
        return self.pixel_aspect

    @property
    def stated_timing(self) -> tuple[float | None, tuple[float, ...]]:
        """The ``fps`` and ``times_s`` as headers and tables give them, without the time stamps of videos.

        The stamps are part of the recording, so hashes of what is known about a case leave them out.
        """
        if self.header_timing is not None:
            return self.header_timing
        if isinstance(self.times_s, TimeStamps):
            return self.times_s.header_fps, ()
        return self.fps, self.times_s

    def times_of(self, frames: Integers) -> Floats:
        """Return when these frames were taken, in seconds; NaN where unknown."""
        if self.times_s:
            return np.asarray(self.times_s, np.float64)[frames]
        with np.errstate(divide="ignore", invalid="ignore"):
            return frames.astype(np.float64) / (np.nan if self.fps is None else self.fps)

    def spacing_at(self, places: Array) -> tuple[float, float] | None:
        """Return mm per pixel where these points [N,2] lie (row, column; NaN is left out); None if it is unknown.

        It is unknown if their bounding box reaches into regions of different scales, or lies outside all regions.
        """
        if self.has_changing_scale or (self.unexpected_mode and not self.regions):
            return None
        known_points = places[~np.isnan(places).any(1)]
        if not self.regions or not len(known_points):
            return self.spacing
        return _find_region_spacing(self.regions, known_points)

    @property
    def mask_count(self) -> int:
        """The number of frames that carry a mask."""
        if "mask" not in self.streams:
            return 0
        return self.frames if self.labelled is None else len(self.labelled)

    def is_labelled(self, frame: int) -> bool:
        """Whether this frame carries a mask."""
        return "mask" in self.streams and (self.labelled is None or frame in self.labelled)

    def drop_model_labels(self) -> Case:
        """Return the case with only its manual masks. Frames with pseudo-labels from a model become unlabelled."""
        if not self.model_labelled:
            return self
        frames = range(self.frames) if self.labelled is None else self.labelled
        return replace_fields(self, labelled=tuple(sorted(set(frames) - set(self.model_labelled))), model_labelled=())

    @property
    def only_model_labelled(self) -> bool:
        """Whether a model made all of its annotation, so that nothing is left to score it by."""
        has_other_labels = bool(self.targets or self.frame_targets or self.points)
        return 0 < self.mask_count <= len(self.model_labelled) and not has_other_labels

    @functools.cached_property
    def annotated(self) -> tuple[int, ...] | None:
        """The frames with a mask or, if there are no masks, with points; None if all frames count alike."""
        if "mask" in self.streams:
            return self.labelled
        if not self.points:
            return None
        return tuple(sorted({frame for frames in self.points.values() for frame in frames}))

    def positions(self, name: str) -> Floats:
        """Return the points of every frame [T,K,2], see ``points``; NaN where unknown."""
        num_points = max((len(points) for points in self.points[name].values()), default=0)
        positions = np.full((self.frames, num_points, 2), np.nan)
        for frame, points in self.points[name].items():
            positions[frame] = points
        return positions

    def select_frames(self, frames: Sequence[int], times_s: Sequence[float], streams: Mapping[str, Source]) -> Case:
        """Return the case of a new video that consists of some of this one's frames.

        Args:
            frames: the numbers of the frames to keep, in order.
            times_s: when each of these was taken, in seconds. It is ignored if the case has neither a rate nor times.
            streams: the streams of the new video. Of this case's other streams, only plain numbers are kept.
        """
        has_times = self.fps is not None or bool(self.times_s)
        duration = times_s[-1] - times_s[0] if has_times else 0.0
        labelled = None
        if self.labelled is not None:
            labelled = tuple(index for index, frame in enumerate(frames) if frame in self.labelled)
        source_frames = tuple(self.source_frames[frame] for frame in frames) if self.source_frames else tuple(frames)
        frame_targets = {name: tuple(values[frame] for frame in frames) for name, values in self.frame_targets.items()}
        model_labelled = set(self.model_labelled)
        number_streams = {name: source for name, source in self.streams.items() if source.kind == "numbers"}
        return replace(
            self,
            frames=len(frames),
            streams={**number_streams, **streams},
            labelled=labelled,
            model_labelled=tuple(index for index, frame in enumerate(frames) if frame in model_labelled),
            fps=round((len(frames) - 1) / duration, 6) if duration > 0 else self.fps,
            spacing=None,  # each frame is cropped and resized by itself, so pixel sizes differ
            regions=(),
            times_s=tuple(times_s) if has_times else (),
            header_timing=None,
            frame_targets=frame_targets,
            points={},  # they have moved with the crop and the resizing
            source_frames=source_frames,
        )


def _find_region_spacing(regions: Sequence[Region], points: Array) -> tuple[float, float] | None:
    """Return the spacing of the region that holds the bounding box of points [N,2]; see `Case.spacing_at`."""
    box_start = points.min(0)
    box_end = points.max(0) + 1
    region_starts, region_ends, spacings = np.hsplit(np.array(regions), 3)  # each [regions,2], as (row, column)
    overlap_sizes = np.clip(np.minimum(box_end, region_ends) - np.maximum(box_start, region_starts), 0, None)
    overlap_fractions = np.prod(overlap_sizes / (box_end - box_start), axis=1)
    row_mm, column_mm = spacings[overlap_fractions.argmax()].tolist()
    overlapped_spacings = spacings[overlap_fractions > MIN_REGION_OVERLAP]
    has_one_scale = all(is_same_scale((row_mm, column_mm), spacing) for spacing in overlapped_spacings)
    is_covered = overlap_fractions.sum() >= MIN_REGION_COVERAGE
    return (row_mm, column_mm) if row_mm and has_one_scale and is_covered else None


def drop_masks(case: Case) -> Case:
    """Return a case as if none of its frames had a mask."""
    if "mask" not in case.streams and case.labelled is None:
        return case
    streams = dict(case.streams)
    streams.pop("mask", None)
    return replace_fields(case, streams=streams, labelled=None, model_labelled=())


def replace_fields(case: Case, **changes: Any) -> Case:
    """Return a copy of a case with some fields changed, like ``dataclasses.replace`` but ten times as fast."""
    if type(case) is not Case:
        return replace(case, **changes)
    # Copy the attributes directly, without `__init__`, which would set each field of the frozen class in turn.
    fields = vars(case) | changes
    fields.pop("annotated", None)  # a cached property, which the changes may invalidate
    copy = object.__new__(Case)
    object.__setattr__(copy, "__dict__", fields)
    return copy


@dataclass(frozen=True, kw_only=True)
class Index:
    """All cases of a data set, and what there is to predict.

    Attributes:
        cases: every usable case.
        outputs: what a model predicts when it is trained on these data.
        unlabelled: the videos without annotation. medvid fills this in if training learns from them.
        skipped: the cases that were excluded, as case id → reason. A run shows them.
        unannotated: the ids of those ``skipped`` that only lack annotation. Training may learn from their videos.
        left_out: why other files are not read, by path or pattern (``*/Edge/*``). With an empty reason, they are
            ignored without a note.
        notes: what else the user should know about the data, each a `Remark` or a plain text; a run shows these too.
            A plain text, here or in a case, counts as a warning of the kind ``doubt``.
        paths: the path of each case, skipped or not, whose id is a pseudonym that none of the user's tables lists. They
            are written to ``paths.csv`` and nowhere else.
        synthetic: whether the videos are generated and show no real patient. Reports say so, and runs need no pseudonym
            key.
    """

    cases: tuple[Case, ...]
    outputs: tuple[OutputSpec, ...]
    unlabelled: tuple[Case, ...] = ()
    skipped: Mapping[str, str] = field(default_factory=dict)
    unannotated: frozenset[str] = frozenset()
    left_out: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[Note, ...] = ()
    paths: Mapping[str, str] = field(default_factory=dict)
    synthetic: bool = False
