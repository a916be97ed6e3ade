"""Bring a video into the form of the training videos. Whatever lies within their range is left as it is."""

import math
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from medvid.measuring.quantities import quantity
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.appearance import Appearance, measure_video, spread_frames
from medvid.prediction.adapting.form import EDGES, FIELDS, TONES, assume_sectors, read_form, wrap_angle
from medvid.prediction.adapting.warp import Warp, to_rows
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import ScannerForm
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of, without_masks

PACED = "read at the pace of the training videos"

UPRIGHT = np.eye(2)
TURNS = {"mirror": np.diag([-1.0, 1.0]), "invert": np.diag([1.0, -1.0]), "transpose": UPRIGHT[::-1]}
"""The maps of (x, y) from which all eight orientations of a frame are made."""

_FIRST_FRAMES, _SPREAD_FRAMES = (0, 3), 12
"""The frames that show quickly that a video is familiar, and the number on which any other is measured."""

_EDGE, _LETTERING, _TILT_DEG, _TONE, _RATIO = 0.07, 0.002, 6.0, 1.15, 1.15
"""How far a video may exceed the training range: three margins, and the factors for tone and for scale or rate."""

_MOST_GAIN = 4.0
"""A darker picture holds mostly noise."""

_HIDING_MARGIN, _MASK_MARGIN = 1.02, 1.04
"""The factors by which the outline of a sector is widened, since its faint rim is easily missed."""


def match_video(info: ModelInfo, video: Case, stretch: range | None = None) -> Match:
    """Measure a video or one of its stretches, and compare it with the training videos. DataError: it is unreadable."""
    frames = stretch or range(video.frames)
    first = sorted({frames[min(place, len(frames) - 1)] for place in _FIRST_FRAMES})
    match = Match(info, video, measure_video(video, first, info.clip_config()))
    if len(first) == len(frames) or not (match.adaptation.streams or match.look.is_blank):
        return match
    return Match(info, video, measure_video(video, spread_frames(video, _SPREAD_FRAMES, frames), info.clip_config()))


def match_stride(info: ModelInfo, fps: float) -> int:
    """Return the stride at which a clip spans the time that it did in training, as nearly as whole frames allow."""
    rates = read_form(info).spans.get("fps")
    if info.rate or info.frames == 1 or not rates or rates.holds(fps, _RATIO):  # a rate sets the pace by itself
        return info.stride
    return max(1, round(info.stride * fps / rates.usual))


@dataclass(frozen=True)
class Match:
    """The adaptation of one video to one model.

    Attributes:
        info: the model.
        video: the video.
        look: its appearance.
        turn: a flip or quarter turn [2,2] of (x, y), applied after the sector is set upright; None for none.
        padding: the factor by which the frame is padded, so that the network sees the structures smaller.
        is_plain: whether the picture keeps its brightness, and also its place unless there is lettering around it.
    """

    info: ModelInfo
    video: Case
    look: Appearance
    turn: Floats | None = None
    padding: float = 1.0
    is_plain: bool = False

    @cached_property
    def form(self) -> ScannerForm:
        """The model's form. If its file records none, a sector is taken to be meant for a model of sectors."""
        form = read_form(self.info)
        return form if self.info.form.scanner or self.look.picture.direction_deg is None else assume_sectors(form)

    @cached_property
    def adaptation(self) -> Adaptation:
        """All that is done to the video."""
        warp, timing = self.warp, {"stride": self.stride} if self.stride != self.info.stride else {}
        steps = (*self._steps, *([PACED] if timing else []))
        if warp is None:
            return Adaptation(steps=steps, clip=timing)
        return Adaptation(
            steps=steps,
            streams=warp.wrap_streams(self.video, self.info.clip.streams),
            matrix=to_rows(warp.matrix),
            source_size=self.look.size,
            outline=self._widen_outline(_MASK_MARGIN),
            clip=timing | ({"size": self._size} if self._size != self.info.size else {}),
        )

    @cached_property
    def warp(self) -> Warp | None:
        """How its frames are redrawn; None if they stay as they are."""
        if not self._steps:
            return None
        corner, extent = self._box
        scaled = extent * self._zoom_out
        corner = corner + (extent - scaled) * (0.5, 0.2 if self.form.sector_deg == 0 else 0.5)  # depth grows downwards
        width, height = np.rint(scaled).clip(1).astype(int).tolist()
        return Warp(
            source_size=self.look.size,
            rows=to_rows(np.column_stack([self._rotation, -np.rint(corner + 0.5)])),
            canvas=(height, width),
            size=(height, width) if self.info.spec.framing else self._size,
            outline=self._widen_outline(_HIDING_MARGIN),
            to_grey=self.form.is_grey and not self.look.is_grey,
            tone=self._tone,
        )

    @property
    def stride(self) -> int:
        """The stride at which the video is read."""
        links_neighbours = any(source.kind == "vector" for source in self.video.streams.values())
        if links_neighbours or self.video.history or not self.video.fps:
            return self.info.stride
        return match_stride(self.info, self.video.fps)

    @property
    def remaining_tilt_deg(self) -> float | None:
        """The angle between the sector, as it is turned, and those of the training videos; None if unknown."""
        direction, usual = self.look.picture.direction_deg, self.form.sector_deg
        if direction is None or usual is None:
            return None
        axis = self._rotation @ (math.sin(math.radians(direction)), math.cos(math.radians(direction)))
        return wrap_angle(math.degrees(math.atan2(*axis)) - usual)

    @cached_property
    def _steps(self) -> tuple[str, ...]:
        if self.look.is_blank:
            return ()
        is_sector = self.form.sector_deg is not None
        is_scaled = self._size != self.info.size or bool((self._zoom_out != 1).any())
        has_other_spacing = is_scaled and bool((self._field_ratio != 1).any())
        steps = {
            "cut to its ultrasound sector" if is_sector else "cut to its picture": self._reframes,
            "made grey": self.form.is_grey and not self.look.is_grey,
            "matched in brightness": bool(self._tone),
            "cropped": bool((self._zoom_out < 1).any()),
            "matched in pixel spacing" if has_other_spacing else "matched in scale": is_scaled,
        }
        return (*(step for step, is_taken in steps.items() if is_taken), *_describe_rotation(self._rotation))

    @cached_property
    def _straightening(self) -> Floats:
        """The map [2,2] that points a sector with clear flanks in the direction of the training videos."""
        picture, usual = self.look.picture, self.form.sector_deg
        if usual is None or picture.direction_deg is None or not picture.has_sharp_flanks or self.info.preprocess:
            return UPRIGHT
        tilt, tilts = wrap_angle(picture.direction_deg - usual), self.form.spans.get("tilt")
        if abs(tilt) <= _TILT_DEG or (tilts and tilts.holds(tilt, margin=_TILT_DEG)):
            return UPRIGHT
        flip = UPRIGHT
        if abs(tilt) > 135:  # a scanner's switch for this leaves the sides as they are
            flip, tilt = TURNS["mirror" if usual % 180 else "invert"], wrap_angle(180 - tilt)
        quarters = 90 * round(tilt / 90)
        angle = math.radians(quarters if abs(tilt - quarters) <= _TILT_DEG else tilt)
        rotation: Floats = np.round([[math.cos(angle), -math.sin(angle)], [math.sin(angle), math.cos(angle)]], 9)
        return rotation @ flip

    @cached_property
    def _rotation(self) -> Floats:
        return self._straightening if self.turn is None else self.turn @ self._straightening

    @cached_property
    def _reframes(self) -> bool:
        """Whether the picture lies elsewhere on the screen than in training, or among more lettering."""
        spans, edges = self.form.spans, self.look.edges
        if EDGES[0] not in spans or self.info.preprocess:  # a preprocessor chooses the crop itself
            return False
        has_lettering = self.look.picture.lettering > spans["lettering"].high + _LETTERING
        if self.is_plain and not has_lettering:
            return False
        left, top, right, bottom = (spans[name] for name in EDGES)
        if self.form.sector_deg is None:  # only if the picture always filled most of the frame
            least = max(0, right.low - left.high) * max(0, bottom.low - top.high)
            return bool(least > 0.5 and np.prod(edges[2:] - edges[:2]) < 0.8 * least) and self._lies_on_screen
        if self.look.picture.inside.all():
            return False
        return bool(
            not all(spans[name].holds(edge, margin=_EDGE) for name, edge in zip(EDGES, edges, strict=True))
            or has_lettering
            or np.count_nonzero(self._straightening) > 2
        )

    @property
    def _lies_on_screen(self) -> bool:
        """Whether the dark parts are a screen: plain, and on three sides or beside a picture of the usual shape.

        Fluid, a shadow and a lifted probe also darken one side of a picture, but leave the shape of its frame.
        """
        frame, edges, aspects = self.look.frame, self.look.edges, self.form.spans["aspect"]
        whole = frame.width * self.video.shown_aspect / frame.height
        width, height = edges[2:] - edges[:2]
        is_surrounded = np.count_nonzero(np.append(edges[:2], 1 - edges[2:]) > _EDGE / 2) >= 3
        is_widened = aspects.holds(whole * width / height, _RATIO) and not aspects.holds(whole, _RATIO)
        return self.look.is_on_plain_ground and bool(is_surrounded or is_widened)

    @cached_property
    def _box(self) -> tuple[Floats, Floats]:
        """The top left corner (x, y), and the width and height, of what the network sees of the turned video."""
        frame, spans = self.look.frame, self.form.spans
        corners = np.add([(0, 0), (frame.width, frame.height)], (frame.left - 0.5, frame.top - 0.5))
        points = (self.look.outline if self._reframes else corners) @ self._rotation.T
        corner, extent = points.min(0), np.ptp(points, axis=0)
        if not self._reframes:
            return corner, extent
        start, end = np.reshape([spans[name].usual for name in EDGES], (2, 2))
        extent = extent / np.maximum(end - start, 0.05)
        # A narrow or partly dark sector is padded, because stretching it would distort the anatomy.
        pixel, aspects = np.abs(self._rotation) @ (self.video.shown_aspect, 1), spans["aspect"]
        aspect = extent[0] * pixel[0] / (extent[1] * pixel[1])
        narrowest = aspects.low if self.look.picture.has_sharp_flanks else aspects.usual
        padded = extent * np.maximum(1, (narrowest / aspect, aspect / aspects.high))
        return corner - start * extent - (padded - extent) / 2, padded

    @cached_property
    def _field_ratio(self) -> Floats:
        """By what factor the box is wider and higher, in millimetres, than those of training; 1 within their range."""
        spacing, spans = self.video.spacing, self.form.spans
        if not spacing or FIELDS[0] not in spans:
            return np.ones(2)
        millimetres = self._box[1] * np.linalg.norm(self._rotation * spacing[::-1], axis=1)
        if all(spans[name].holds(length, _RATIO) for name, length in zip(FIELDS, millimetres, strict=True)):
            return np.ones(2)
        ratio: Floats = millimetres / [spans[name].usual for name in FIELDS]
        return ratio if np.abs(np.log(ratio)).max() < math.log(4) else np.ones(2)  # beyond that, a header is wrong

    @property
    def _zoom_out(self) -> Floats:
        """The factors on the box. A model of sizes, such as volumes, gets the field of view of its training."""
        if any(map(_depends_on_size, self.info.outputs)):
            return 1 / self._field_ratio
        return np.full(2, self.padding)

    @cached_property
    def _size(self) -> tuple[int, int]:
        """The size of the clips. A model of masks keeps its pixel size this way, so that nothing has to be cut off."""
        info = self.info
        # An operator sets the depth of a sector so that the organ fills it, whatever its size in millimetres.
        factors = self._field_ratio if self.form.sector_deg is None else np.ones(2)
        if (factors == 1).all() or info.clip.fixed_size or info.spec.framing or without_masks(info.outputs):
            return info.size
        step = math.lcm(16, info.clip.multiple)
        height, width = step * np.rint(factors[::-1].clip(0.5, 2.5) * info.size / step).clip(2)
        return int(height), int(width)

    @cached_property
    def _tone(self) -> tuple[float, ...]:
        """The gain that gives the picture the usual brightness. Labels may depend on it, but outlines not.

        A scanner's gain moves both the median and the brightest values, whereas a lesion or fluid moves only one of
        them. So the one that asks for the smaller correction decides.
        """
        spans, outputs = self.form.spans, without_masks(self.info.outputs)
        if TONES[0] not in spans or not self.form.is_grey or not all(task_of(each).located for each in outputs):
            return ()
        tones = [(spans[name], value) for name, value in zip(TONES, self.look.tone, strict=True)]
        least, most = sorted(max(span.usual, 1 / 255) / max(value, 1 / 255) for span, value in tones)
        gain = least if least > 1 else min(most, 1)
        is_usual = all(span.holds(value, _TONE, 0.01) for span, value in tones) or 1 / _TONE < gain < _TONE
        return () if is_usual or self.is_plain else (round(min(gain, _MOST_GAIN), 3), 1.0)

    def _widen_outline(self, factor: float) -> tuple[tuple[float, float], ...]:
        if not self._reframes:
            return ()
        outline = self.look.outline
        centre = (outline.min(0) + outline.max(0)) / 2
        return to_rows((centre + factor * (outline - centre)).round(1))


def _depends_on_size(output: OutputSpec) -> bool:
    """Whether an output has a number that is not known to be a ratio."""
    known = (quantity(name) or quantity(output.name) for name in output.classes)
    return task_of(output).numeric and any(each is None or each.unit != "%" for each in known)


def _describe_rotation(rotation: Floats) -> list[str]:
    if abs(rotation[0, 1]) > abs(rotation[0, 0]):
        steps = {"turned by a quarter": True, "mirrored": np.linalg.det(rotation) < 0}
    else:
        steps = {"turned upside down": rotation[1, 1] < 0, "mirrored": rotation[0, 0] < 0}
    steps["straightened"] = np.count_nonzero(rotation) > 2
    return [step for step, is_taken in steps.items() if is_taken]
