"""The data contract: what an index holds (`Index`, `Case`, `Source`) and what the loader makes of it (`Batch`)."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal, TypedDict

import numpy as np

from medvid_core.arrays import Array as Array
from medvid_core.arrays import Floats, Integers
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of, task_of

if TYPE_CHECKING:
    from torch import Tensor

UNLABELLED = 255
"""Mask value of pixels without annotation; losses and metrics leave them out."""

LATEST = 8
"""Number of earlier measurements that a model is given."""

Sample = dict[str, Any]
"""One clip: as a `Batch`, without the leading axis B, and text instead of lists of text."""


class Batch(TypedDict, total=False):
    """Some clips, as a model and a loss get them: B clips, T frames, C channels, H × W pixels.

    Other streams that a model names in `ClipSpec.streams` are entries of the same dict, float, shaped by `Source.kind`:
    images [B,T,3,H,W] and masks [B,T,1,H,W], both from 0 to 1; vectors [B,T,2,H,W]; points [B,T,K,2], x and y as
    fractions of the clip's width and height, NaN where unknown or outside; numbers in any shape.

    Attributes:
        video: float [B,T,C,H,W], normalised as the model's `ClipSpec` says.
        frame_real: bool [B,T]; false for padding frames (see ``clip.padding``).
        mask: long [B,T,H,W], class of each pixel; 255 = unlabelled.
        mask_labelled: bool [B,T]; false if a frame has no annotation.
        targets: name → tensor [B,…], e.g. ``ejection_fraction``; 0 if unknown.
        targets_present: name → bool tensor [B]; false if unknown.
        frame_targets: name → float [B,T], a value for each frame, e.g. ``phase``; 0 if unknown. For points [B,T,K,2]: x
            and y as fractions of the clip's width and height, from its top left corner.
        frame_targets_present: name → bool, shaped like the targets; false if the value is unknown or the frame is not
            real.
        history: name → float [B,8,2], the latest numbers measured before the visit whose number is to be forecast, the
            newest first, and how many days before; NaN where there are fewer. Empty without `Case.history`.
        affine: float [B,3,3], source pixel (x, y, 1) → model pixel, pixel centres at integers: crop and resizing, no
            augmentation.
        source_size: long [B,2], height and width of the source in pixels.
        frame_index: long [B,T], frame numbers in the source; for prepared videos, in the original recording.
        case_id: names of the cases.
        group_id: their patients.
        fps: frames per second, float [B]; NaN if unknown.
        time_s: float64 [B,T], when each frame was taken, in seconds from an arbitrary start; with a `Case.history`,
            from the visit to be forecast, so below 0. NaN if unknown. Apple's GPU has no float64, so there the tensor
            stays on the CPU. Subtract first, then move: ``gaps.to(features)``.
        spacing: float [B,2], mm per source pixel (row, column); NaN if unknown.
        prompts: what the user points at, for models that take it; see `medvid_core.inference.prompted.Pointing`.
        features: cached features of a frozen encoder, float [B,…]; see `medvid_core.data.loader.ClipPlan.of`.
        problem: in training, why a clip could not be read; such clips never reach a model.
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


@dataclass(frozen=True, kw_only=True)
class Source:
    """Where the frames of one stream are.

    Attributes:
        reader: ``frames`` (one file per frame), a format whose files hold a whole clip (``video``, ``dicom``, ``nifti``
            or a plugin's), or ``"module:attribute"`` of a function ``(source, frame_indices) -> array`` [T,H,W] or
            [T,H,W,3], uint8.
        paths: the files; empty for generated data. For ``frames``, ``""`` marks a frame without a file.
        values: for masks, the raw pixel value of each class, in class order; anything else but ``ignore`` is an error.
        nonzero: for masks, every non-zero raw value means class 1.
        ignore: for masks, the raw pixel value that means unlabelled; -1 for none.
        configured: for masks, whether these values come from the settings ``dataset.mask_…``; if so, error messages
            name the settings.
        options: extra for the reader, plain data and hashable: see `medvid_core.data.hashes.plain`.
        kind: how cropping, resizing and augmentation change a stream other than ``video`` and ``mask``: as an
            ``image``; as a ``mask`` (the covered fraction of each pixel; no photometric changes); as a ``vector``
            (optical flow in pixels: mirroring negates dx, resizing rescales both); as ``points`` (such as joints: x and
            y in pixels of the video, with 0 at the centre of the first pixel; NaN where unknown); or not at all, as
            ``numbers``, such as age, sex or an ECG. Readers return float32 [T,2,H,W] for vectors and [T,K,2] for
            points, an array of the same shape for every case for numbers, and uint8 as above for the others. Numbers
            given in ``options`` need no reader.
        as_recorded: keep the burned-in text that the format would black out. Core sets it for the input of a model with
            ``clip.black_out=false``; a reader that reads other sources passes it on.
        url: where a reader without ``paths`` finds its data. It counts in no hash: ``options`` must tell the content.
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
"""A part of the picture: top, left, bottom and right edge in pixels, then mm per pixel (row, column); 0 for none."""


def same_scale(one: Sequence[float], other: Sequence[float]) -> bool:
    """Whether two sizes of a pixel agree, apart from rounding."""
    return bool(np.allclose(one, other, rtol=0.02, atol=0))


Reader = Callable[[Source, Sequence[int]], Array]


class Stamps(tuple[float, ...]):
    """Frame times that are a part of the recording, and so do not count in the fingerprint of a data set.

    They are empty if the frames are evenly spaced.

    Attributes:
        header_fps: the rate that the header states, whatever the times say.
    """

    header_fps: float | None

    def __new__(cls, times_s: Iterable[float] = (), header_fps: float | None = None) -> Stamps:
        """Return these times with the header's rate."""
        stamps = super().__new__(cls, times_s)
        stamps.header_fps = header_fps
        return stamps


@dataclass(frozen=True, kw_only=True)
class Case:
    """One video with everything known about it: a row of a data set's index.

    Attributes:
        case_id: unique within the data set.
        group_id: the patient; cases of one group never straddle a split.
        frames: number of frames.
        streams: stream name (``video``, ``mask``, …) → source.
        labelled: indices of the frames that carry a mask; None for all.
        model_labelled: those of them whose mask a model made. Training learns from them; scores rest on `drawn`.
        split: ``train``, ``val`` or ``test`` if the data set fixes it.
        fps: frames per second; None where unknown.
        spacing: mm per pixel (row, column); None where unknown.
        pixel_aspect: width over height of a pixel, if the file declares oblong ones; known even without ``spacing``.
        regions: if the scale holds only for parts of the picture, these; ``spacing`` is None if they differ. To
            measure, ask `spacing_at`.
        modality: DICOM's code, such as ``US`` or ``MR``; empty where unknown.
        shows: the view that the file itself names, or an ultrasound mode such as ``M-mode``; empty where unknown.
        targets: name → value, e.g. ``{"ejection_fraction": 57.2}``; a class or grade is its index, several labels or
            numbers are a tuple.
        frame_targets: name → the value of every frame, NaN where unknown; a class is its index, an anomaly 0 or 1.
        times_s: when each frame was taken, in seconds, if frames are not evenly spaced.
        header_timing: in a copy or a join of videos, its `stated_timing`.
        points: name → frame → (x, y) of each point in pixels of the recording, with 0 at the centre of the first pixel;
            NaN where unknown. Frames without any are left out.
        history: name of a target → (time, value) at earlier visits, oldest first; the target itself is then the value
            at ``visit_time``. All these times are in seconds from the same start as ``times_s``.
        source_frames: if frames were left out, the number of each frame in the original recording; empty: the same.
        study_uid: pseudonym of the DICOM study the video is from; one study has one patient. Empty where unknown.
        recording: fingerprint of the video's content, see `medvid.cohort.identity`; only copies bring their own.
        public_name: names a recording that several public data sets hold in different files: the same in all of them.
        clips: if the case stands for a study with one answer, its videos; its own streams are those of the first.
        notes: what its files leave unknown or contradict, and what was done about it. Commands print each distinct text
            once, with the cases it applies to, so a text names no file and no number that differs between cases.
    """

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
    public_name: str = ""
    clips: tuple[Case, ...] = ()
    notes: tuple[str, ...] = ()

    @property
    def videos(self) -> tuple[Case, ...]:
        """The videos of a study, or this video alone."""
        return self.clips or (self,)

    @property
    def shown_aspect(self) -> float:
        """Width over height at which a pixel has its true shape: ``pixel_aspect``, or else what ``spacing`` implies."""
        return self.spacing[1] / self.spacing[0] if self.spacing and self.pixel_aspect == 1 else self.pixel_aspect

    @property
    def stated_timing(self) -> tuple[float | None, tuple[float, ...]]:
        """The ``fps`` and ``times_s`` as headers and tables give them, without the time stamps of videos.

        The stamps are part of the recording, so hashes of what is known about a case leave them out.
        """
        if self.header_timing is not None:
            return self.header_timing
        return (self.times_s.header_fps, ()) if isinstance(self.times_s, Stamps) else (self.fps, self.times_s)

    def times_of(self, frames: Integers) -> Floats:
        """Return when these frames were taken, in seconds; NaN where unknown."""
        if self.times_s:
            return np.asarray(self.times_s, np.float64)[frames]
        with np.errstate(divide="ignore", invalid="ignore"):
            return frames.astype(np.float64) / (np.nan if self.fps is None else self.fps)

    def spacing_at(self, places: Array) -> tuple[float, float] | None:
        """Return mm per pixel where these points [N,2] lie (row, column; NaN is left out); None if it is unknown.

        It is unknown if the rectangle around them reaches into regions of different scales, or lies outside all.
        """
        places = places[~np.isnan(places).any(1)]
        if not self.regions or not len(places):
            return self.spacing
        low, high, regions = places.min(0), places.max(0) + 1, np.array(self.regions)
        inside = np.clip(np.minimum(high, regions[:, 2:4]) - np.maximum(low, regions[:, :2]), 0, None)
        shares = np.prod(inside / (high - low), axis=1)
        row, column = regions[shares.argmax(), 4:].tolist()
        alike = all(same_scale((row, column), scale) for scale in regions[shares > 0.02, 4:])
        return (row, column) if row and alike and shares.sum() >= 0.8 else None

    @property
    def mask_count(self) -> int:
        """The number of frames that carry a mask."""
        return 0 if "mask" not in self.streams else self.frames if self.labelled is None else len(self.labelled)

    def is_labelled(self, frame: int) -> bool:
        """Whether this frame carries a mask."""
        return "mask" in self.streams and (self.labelled is None or frame in self.labelled)

    def drawn(self) -> Case:
        """Return the case with only the masks that people drew: its model-labelled frames are unlabelled."""
        if not self.model_labelled:
            return self
        frames = range(self.frames) if self.labelled is None else self.labelled
        return altered(self, labelled=tuple(sorted(set(frames) - set(self.model_labelled))), model_labelled=())

    @property
    def only_model_labelled(self) -> bool:
        """Whether a model made all of its annotation, so that nothing is left to score it by."""
        return 0 < self.mask_count <= len(self.model_labelled) and not (
            self.targets or self.frame_targets or self.points
        )

    @functools.cached_property
    def annotated(self) -> tuple[int, ...] | None:
        """The frames with a mask or, if there are no masks, with points; None if all frames count alike."""
        if "mask" in self.streams:
            return self.labelled
        return tuple(sorted({frame for frames in self.points.values() for frame in frames})) if self.points else None

    def positions(self, name: str) -> Floats:
        """Return the points of every frame [T,K,2], see ``points``; NaN where unknown."""
        count = max((len(points) for points in self.points[name].values()), default=0)
        found = np.full((self.frames, count, 2), np.nan)
        for frame, points in self.points[name].items():
            found[frame] = points
        return found

    def knows(self, output: OutputSpec) -> bool:
        """Whether the case has annotation that this output can be trained on or compared with."""
        return task_of(output).is_known(self, output)

    def taken(self, frames: Sequence[int], times_s: Sequence[float], streams: Mapping[str, Source]) -> Case:
        """Return the case as a new video of some of its frames.

        Args:
            frames: which, in order.
            times_s: when each of these was taken, in seconds; ignored if neither rate nor times are known.
            streams: those of the new video; of this case's other streams, only numbers are kept.
        """
        timed = self.fps is not None or bool(self.times_s)
        duration = times_s[-1] - times_s[0] if timed else 0.0
        by_model = set(self.model_labelled)
        return replace(
            self,
            frames=len(frames),
            streams={**{name: source for name, source in self.streams.items() if source.kind == "numbers"}, **streams},
            labelled=None if self.labelled is None else tuple(k for k, f in enumerate(frames) if f in self.labelled),
            model_labelled=tuple(k for k, f in enumerate(frames) if f in by_model),
            fps=round((len(frames) - 1) / duration, 6) if duration > 0 else self.fps,
            spacing=None,  # each frame is cropped and resized by itself, so pixel sizes differ
            regions=(),
            times_s=tuple(times_s) if timed else (),
            header_timing=None,
            frame_targets={name: tuple(values[f] for f in frames) for name, values in self.frame_targets.items()},
            points={},  # they have moved with the crop and the resizing
            source_frames=tuple(self.source_frames[f] if self.source_frames else f for f in frames),
        )

    def only(self, outputs: Sequence[OutputSpec]) -> Case:
        """Return the case with only what these outputs need: masks are not read to predict a class."""
        return self if masks_of(outputs) is not None else without_mask(self)


def known_each(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> list[bool]:
    """Return for each case whether it `Case.knows` any of the outputs."""
    known = [False] * len(cases)
    for output in outputs:
        is_known = task_of(output).is_known
        known = [before or is_known(case, output) for before, case in zip(known, cases, strict=True)]
    return known


def without_mask(case: Case) -> Case:
    """Return a case as if none of its frames had a mask."""
    if "mask" not in case.streams and case.labelled is None:
        return case
    streams = dict(case.streams)
    streams.pop("mask", None)
    return altered(case, streams=streams, labelled=None, model_labelled=())


def altered(case: Case, **changes: Any) -> Case:
    """Return what ``dataclasses.replace`` does, in a tenth of its time."""
    if type(case) is not Case:
        return replace(case, **changes)
    fields, made = vars(case) | changes, object.__new__(Case)
    fields.pop("annotated", None)  # cached
    object.__setattr__(made, "__dict__", fields)
    return made


@dataclass(frozen=True, kw_only=True)
class Index:
    """All cases of a data set and what there is to predict.

    Attributes:
        cases: every usable case.
        outputs: what a model trained on this data predicts.
        unlabelled: videos without annotation; core asks the data set for them if a loss learns from them.
        skipped: cases left out, with the reason: shown in the run header.
        notes: what else the user should know about the data, one line each: also shown in the run header. Here and in
            a case, a note makes ``data check`` doubt the data unless it is a `medvid.cohort.notes.Remark`.
        paths: id → path of the cases, skipped ones too, that are named by a pseudonym and that no table of the user's
            lists. They are written to ``paths.csv`` and nowhere else.
        synthetic: whether the videos are generated and show no real patient. Reports say so, and runs need no
            pseudonym key.
    """

    cases: tuple[Case, ...]
    outputs: tuple[OutputSpec, ...]
    unlabelled: tuple[Case, ...] = ()
    skipped: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    paths: Mapping[str, str] = field(default_factory=dict)
    synthetic: bool = False
