"""A 2D renderer of a dressed person: outlined limbs, shaded as cylinders, with clothes that move with the body.

Every body segment is a bone with an outline in front of and behind it (`BodySegment`). A pixel's position on its
segment determines its shading and texture. Segments are painted from far to near (painter's algorithm).
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.walker import Doubles, Joints

Floats = npt.NDArray[np.float32]
Real = npt.NDArray[np.floating[Any]]
Colour = tuple[float, float, float]

PATTERNS = ("plain", "plain", "rings", "stripes", "checks", "blotches")
_TEXTURE_CELLS = 64  # cells along a side of a cloth texture
_CELLS_PER_METRE = 100.0
_EDGE_BLUR_PX = 1.3  # width of the ramp at an outline: the blur of the lens
_TO_END = 9.0  # a position far beyond the end of a bone: the cloth covers all the rest


@dataclass(frozen=True, kw_only=True)
class PersonAppearance:
    """Build and clothes of one person.

    Attributes:
        height_m: body height.
        stout: width of the body relative to a slim one.
        skin, hair, shirt, trousers, shoes: colours in 0 to 1.
        weave: pattern of the shirt, one of `PATTERNS`, and of the trousers.
        accent: second colour of the shirt's pattern.
        sleeve: fraction of the arm that the shirt covers: 0.5 to the elbow, 1 to the wrist.
        legs: fraction of the leg that the trousers cover: 0.5 to the knee, 1 to the foot.
        hem: how far the shirt hangs below the hip joint, in body heights.
        long_hair: whether it reaches the neck.
        seed: random seed of the weave.
    """

    height_m: float
    stout: float
    skin: Colour
    hair: Colour
    shirt: Colour
    accent: Colour
    trousers: Colour
    shoes: Colour
    weave: tuple[str, str]
    sleeve: float
    legs: float
    hem: float
    long_hair: bool
    seed: int


_SKINS = ((0.93, 0.76, 0.65), (0.86, 0.66, 0.53), (0.72, 0.52, 0.39), (0.50, 0.34, 0.25), (0.36, 0.24, 0.18))
_HAIRS = ((0.10, 0.08, 0.07), (0.25, 0.17, 0.11), (0.45, 0.33, 0.20), (0.62, 0.62, 0.62), (0.82, 0.81, 0.79))


def sample_appearance(rng: np.random.Generator, height_m: tuple[float, float] = (1.52, 1.78)) -> PersonAppearance:
    """Sample a person's build and clothes."""
    shirt, accent, trousers = (_sample_cloth_colour(rng) for _ in range(3))
    return PersonAppearance(
        height_m=float(rng.uniform(*height_m)), stout=float(rng.uniform(0.92, 1.28)),
        skin=_SKINS[int(rng.integers(len(_SKINS)))], hair=_HAIRS[int(rng.integers(len(_HAIRS)))], shirt=shirt,
        accent=accent, trousers=_scale_colour(trousers, 0.75),
        shoes=_scale_colour(_sample_cloth_colour(rng), float(rng.uniform(0.4, 1.1))),
        weave=(str(rng.choice(PATTERNS)), str(rng.choice(("plain", "plain", "plain", "blotches")))),
        sleeve=float(rng.choice((0.42, 0.5, 1.0, 1.0))), legs=float(rng.choice((0.56, 1.0, 1.0, 1.0))),
        hem=float(rng.uniform(0.0, 0.05)), long_hair=bool(rng.random() < 0.4), seed=int(rng.integers(2**31)),
    )  # fmt: skip


def _sample_cloth_colour(rng: np.random.Generator) -> Colour:
    """A dyed colour: any hue, mostly muted, from nearly black to white."""
    hue = rng.uniform(0, 6)
    value = rng.uniform(0.15, 0.95)
    saturation = rng.beta(1.3, 1.8)
    wheel = np.clip(np.abs(np.mod(hue + np.array([0.0, 4.0, 2.0]), 6.0) - 3.0) - 1.0, 0.0, 1.0)
    red, green, blue = value * (1.0 - saturation * (1.0 - wheel))
    return float(red), float(green), float(blue)


def _scale_colour(colour: Colour, factor: float) -> Colour:
    red, green, blue = (min(1.0, factor * channel) for channel in colour)
    return red, green, blue


def make_cloth_texture(pattern: str, colour: Colour, accent: Colour, rng: np.random.Generator) -> Floats:
    """One repeat of a cloth [64, 64, 3], one cell per centimetre; rows run along a limb, columns around it."""
    rows, columns = np.indices((_TEXTURE_CELLS, _TEXTURE_CELLS)) / _TEXTURE_CELLS
    count = int(rng.integers(6, 11))
    rings = 0.5 + 0.5 * np.tanh(3.0 * np.sin(2 * np.pi * count * rows))
    stripes = 0.5 + 0.5 * np.tanh(3.0 * np.sin(2 * np.pi * count * columns))
    noise = _sample_smooth_noise(rng, 5)
    accent_weight = {
        "plain": np.zeros_like(rows),
        "rings": rings,
        "stripes": stripes,
        "checks": 0.5 * (rings + stripes),
        "blotches": 0.5 + 0.5 * np.tanh(2.0 * noise),
    }[pattern]
    cloth = np.asarray(colour) + accent_weight[..., None] * (np.asarray(accent) - np.asarray(colour))
    return np.asarray(cloth * (1.0 + 0.06 * _sample_smooth_noise(rng, 9)[..., None]), dtype=np.float32)


def _sample_smooth_noise(rng: np.random.Generator, waves: int) -> Doubles:
    """Smooth periodic noise of unit power [64, 64], with up to this many waves per side."""
    k = np.fft.fftfreq(_TEXTURE_CELLS, 1.0 / _TEXTURE_CELLS)
    low_pass = np.exp(-0.5 * (k[:, None] ** 2 + k**2) / (0.5 * waves) ** 2)
    field = np.fft.ifft2(np.fft.fft2(rng.standard_normal((_TEXTURE_CELLS, _TEXTURE_CELLS))) * low_pass).real
    return np.asarray(field / field.std())


@dataclass(frozen=True, kw_only=True)
class BodySegment:
    """A bone with an outline.

    Attributes:
        start, end: joints; for limbs from the trunk outward, for the foot from heel to toe.
        along: positions on the bone, 0 at the start and 1 at the end, where the outline is given.
        front, back: distance of the outline from the bone there, in body heights.
        bow: how far the bone itself bends forward there.
        cloths: (position on the bone where it ends, name of a cloth), in order.
        detail: "" or "head".
    """

    start: str
    end: str
    along: tuple[float, ...]
    front: tuple[float, ...]
    back: tuple[float, ...]
    cloths: tuple[tuple[float, str], ...]
    bow: tuple[float, ...] = ()
    detail: str = ""


def _make_arm(looks: PersonAppearance, side: str) -> tuple[BodySegment, ...]:
    has_long_sleeves = looks.sleeve > 0.5
    slack = 0.004 if has_long_sleeves else 0.0
    upper_arm_cloths = ((_TO_END, "shirt"),) if has_long_sleeves else ((2 * looks.sleeve, "shirt"), (_TO_END, "skin"))
    forearm_cloths = (
        ((2 * looks.sleeve - 1.0, "shirt"), (_TO_END, "skin")) if has_long_sleeves else ((_TO_END, "skin"),)
    )
    return (
        BodySegment(
            start=f"{side}_shoulder", end=f"{side}_elbow", along=(0.0, 0.25, 0.6, 1.0),
            front=(0.027, 0.028, 0.025 + slack, 0.020 + slack), back=(0.030, 0.030, 0.025 + slack, 0.021 + slack),
            cloths=upper_arm_cloths,
        ),
        BodySegment(
            start=f"{side}_elbow", end=f"{side}_wrist", along=(0.0, 0.3, 0.7, 1.0),
            front=(0.020 + slack, 0.022 + slack, 0.017 + slack, 0.013 + slack),
            back=(0.021 + slack, 0.021 + slack, 0.016 + slack, 0.013 + slack), cloths=forearm_cloths,
        ),
        BodySegment(
            start=f"{side}_wrist", end=f"{side}_fingers", along=(0.0, 0.3, 0.7, 1.0),
            front=(0.013, 0.021, 0.019, 0.009), back=(0.012, 0.016, 0.014, 0.008), cloths=((_TO_END, "skin"),),
        ),
    )  # fmt: skip


def _make_leg(looks: PersonAppearance, side: str) -> tuple[BodySegment, ...]:
    shank: tuple[tuple[float, str], ...] = ((0.97, "trousers"), (_TO_END, "shoes"))
    loose = 0.008
    if looks.legs < 0.75:  # shorts that end below the knee
        shank = ((2 * looks.legs - 1.0, "trousers"), (0.93, "skin"), (_TO_END, "shoes"))
        loose = 0.0
    return (
        BodySegment(
            start=f"{side}_hip", end=f"{side}_knee", along=(0.0, 0.2, 0.6, 1.0),
            front=(0.056, 0.056, 0.043, 0.033), back=(0.060, 0.056, 0.041, 0.030), cloths=((_TO_END, "trousers"),),
        ),
        BodySegment(
            start=f"{side}_knee", end=f"{side}_ankle", along=(0.0, 0.12, 0.35, 0.7, 1.0),
            front=(0.033, 0.031, 0.026 + loose / 2, 0.021 + loose, 0.018 + loose),
            back=(0.030, 0.032, 0.040, 0.026 + loose, 0.020 + loose), cloths=shank,
        ),
        BodySegment(
            start=f"{side}_heel", end=f"{side}_ball", along=(0.0, 0.15, 0.4, 0.75, 1.0),
            front=(0.020, 0.044, 0.046, 0.032, 0.024), back=(0.0, 0.0, 0.0, 0.0, 0.0), cloths=((_TO_END, "shoes"),),
        ),
        BodySegment(
            start=f"{side}_ball", end=f"{side}_toe", along=(0.0, 0.6, 1.0), front=(0.024, 0.018, 0.010),
            back=(0.0, 0.0, 0.0), cloths=((_TO_END, "shoes"),),
        ),
    )  # fmt: skip


def _make_trunk(looks: PersonAppearance, bulge: float) -> tuple[BodySegment, ...]:
    """Neck, trunk and head; the trunk from top to bottom."""
    hem_position = 1.0 + looks.hem / 0.288
    return (
        BodySegment(
            start="neck", end="chin", along=(0.0, 0.5, 1.0), front=(0.030, 0.026, 0.028), back=(0.034, 0.031, 0.034),
            cloths=((0.1, "shirt"), (_TO_END, "skin")),
        ),
        BodySegment(
            start="shoulders", end="hips", along=(0.0, 0.12, 0.3, 0.5, 0.7, 0.88, 1.0, 1.12),
            front=(0.020, 0.046, 0.066, 0.063, 0.058, 0.062, 0.056, 0.044),
            back=(0.030, 0.048, 0.056, 0.050, 0.047, 0.064, 0.073, 0.060),
            bow=(0.0, -0.6 * bulge, -bulge, -0.4 * bulge, 0.5 * bulge, 0.2 * bulge, 0.0, 0.0),
            cloths=((hem_position, "shirt"), (_TO_END, "trousers")),
        ),
        BodySegment(
            start="crown", end="chin", along=(0.46, 0.54, 0.60, 0.66, 0.73, 0.78, 0.86, 0.96, 1.0),
            front=(0.060, 0.058, 0.066, 0.069, 0.057, 0.059, 0.055, 0.050, 0.034),
            back=(0.060, 0.060, 0.058, 0.054, 0.048, 0.042, 0.032, 0.020, 0.008),
            cloths=((_TO_END, "skin"),), detail="head",
        ),
    )  # fmt: skip


class Figure:
    """A person ready to be painted at one scale.

    Args:
        looks: build and clothes.
        bulge: how far the thorax bulges backward, in body heights.
        scale: pixels per metre.
        direction: 1 walks to the right of the image, -1 to the left.
    """

    def __init__(self, looks: PersonAppearance, bulge: float, scale: float, direction: int) -> None:
        self.looks = looks
        self.scale = scale
        self.direction = direction
        rng = np.random.default_rng(looks.seed)
        self.cloths = {
            "shirt": make_cloth_texture(looks.weave[0], looks.shirt, looks.accent, rng),
            "trousers": make_cloth_texture(looks.weave[1], looks.trousers, _scale_colour(looks.trousers, 0.6), rng),
            "shoes": make_cloth_texture("plain", looks.shoes, looks.shoes, rng),
            "skin": make_cloth_texture("plain", looks.skin, looks.skin, rng),
        }
        near, far = ("right", "left") if direction > 0 else ("left", "right")
        neck, trunk, head = _make_trunk(looks, bulge)
        # Each segment with its brightness: far limbs are in the shadow of the body.
        self.parts = (
            *((part, 0.70) for part in _make_arm(looks, far)),
            *((part, 0.74) for part in _make_leg(looks, far)[::-1]),
            (neck, 0.9),
            *((part, 1.0) for part in _make_leg(looks, near)[::-1]),
            (trunk, 1.0),
            (head, 1.0),
            *((part, 1.04) for part in _make_arm(looks, near)),
        )

    def paint(self, canvas: Floats, coverage: Floats, joints_px: Joints, frame: int) -> None:
        """Paint one frame over ``canvas`` [H, W, 3] in 0 to 1, and add its coverage to ``coverage`` [H, W].

        ``joints_px``: joints in pixels (column, row) [T, 2].
        """
        for segment, brightness in self.parts:
            self._paint(
                canvas, coverage, segment, brightness, joints_px[segment.start][frame], joints_px[segment.end][frame]
            )

    def _paint(
        self, canvas: Floats, coverage: Floats, segment: BodySegment, brightness: float, start: Doubles, end: Doubles
    ) -> None:
        """Alpha-blend one body segment, between two joints in pixels, into its bounding box on the canvas."""
        height_px = self.scale * self.looks.height_m
        width_scale = height_px * (self.looks.stout if segment.detail == "" and "heel" not in segment.start else 1.0)
        margin = width_scale * (max(*segment.front, *segment.back) + max(map(abs, segment.bow), default=0.0)) + 2.0
        low = np.minimum(start, end) - margin
        high = np.maximum(start, end) + margin
        left, top = (max(int(edge), 0) for edge in low)
        right = int(high[0]) + 1
        bottom = int(high[1]) + 1
        window = canvas[top:bottom, left:right]
        if window.size == 0:
            return
        rows = np.arange(window.shape[0], dtype=np.float32)[:, None] + np.float32(top + 0.5 - start[1])
        columns = np.arange(window.shape[1], dtype=np.float32) + np.float32(left + 0.5 - start[0])
        length = max(float(np.hypot(*(end - start))), 1e-3)
        ux, uy = (np.float32(step) for step in (end - start) / length)
        # The segment's coordinates: along the bone from 0 to 1, and across it in pixels, positive to the front.
        along = (columns * ux + rows * uy) / np.float32(length)
        across = np.float32(self.direction) * (columns * uy - rows * ux)
        on_bone = np.clip(along, segment.along[0], segment.along[-1])
        bow = np.interp(on_bone, segment.along, segment.bow) * width_scale if segment.bow else 0.0
        across = across - bow
        is_in_front = across > 0
        width = width_scale * np.where(
            is_in_front,
            np.interp(on_bone, segment.along, segment.front),
            np.interp(on_bone, segment.along, segment.back),
        )
        beyond = (along - on_bone) * length
        alpha = np.clip(0.5 - (np.hypot(across, beyond) - width) / _EDGE_BLUR_PX, 0.0, 1.0).astype(np.float32)
        lateral = np.clip(across / np.maximum(width, 1e-3), -1.0, 1.0)
        # lit from above and ahead; darker towards the outline
        shade = brightness * (0.66 + 0.34 * np.sqrt(1.0 - 0.92 * lateral**2) + 0.06 * lateral * (uy + 0.3))
        colour = self._look_up_colour(segment, along, along * length, across, lateral) * shade[..., None]
        window += (colour.astype(np.float32) - window) * alpha[..., None]
        window_coverage = coverage[top:bottom, left:right]
        window_coverage += (1.0 - window_coverage) * alpha

    def _look_up_colour(
        self, segment: BodySegment, along: Real, along_px: Real, across_px: Real, lateral: Real
    ) -> Floats:
        """Return the unshaded colour of each pixel of a segment [..., 3], blending where two cloths meet."""
        cells = _CELLS_PER_METRE / self.scale
        row, column = (
            np.floor(cells * position).astype(np.int64) & (_TEXTURE_CELLS - 1) for position in (along_px, across_px)
        )
        (_, name), *others = segment.cloths
        colour = self.cloths[name][row, column]
        border = segment.cloths[0][0]
        for until, name in others:
            edge = np.clip((along - border) * 24.0 + 0.5, 0.0, 1.0)[..., None]
            colour = colour + (self.cloths[name][row, column] - colour) * edge
            border = until
        return self._add_face(colour, along, lateral) if segment.detail == "head" else colour

    def _add_face(self, colour: Floats, along: Real, lateral: Real) -> Floats:
        """Hair, eye, mouth and ear on the side of a head."""
        looks = self.looks
        hairline = np.where(along < 0.34, 0.95 - 1.1 * np.maximum(along - 0.12, 0.0), 0.12 - 1.1 * (along - 0.34))
        hairline = np.where(along > (1.2 if looks.long_hair else 0.66), -2.0, np.maximum(hairline, -0.22))
        hair = np.clip((hairline - lateral) * 5.0, 0.0, 1.0)
        ear = np.exp(-(((along - 0.56) / 0.08) ** 2) - ((lateral + 0.02) / 0.13) ** 2) * 1.3
        eye = np.exp(-(((along - 0.5) / 0.035) ** 2) - ((lateral - 0.68) / 0.11) ** 2)
        brow = np.exp(-(((along - 0.42) / 0.025) ** 2) - ((lateral - 0.7) / 0.18) ** 2)
        mouth = np.exp(-(((along - 0.83) / 0.025) ** 2) - ((lateral - 0.85) / 0.16) ** 2)
        combed = colour + (np.asarray(looks.hair) - colour) * hair[..., None]
        face = combed + (0.88 * np.asarray(looks.skin) - combed) * np.clip(ear, 0.0, 1.0)[..., None]
        dark = 1.0 - 0.8 * eye - 0.4 * brow - 0.45 * mouth
        return np.asarray(face * dark[..., None], dtype=np.float32)


def project_joints(
    joints: Joints, height_m: float, scale: float, direction: int, origin: tuple[float, float]
) -> Joints:
    """Turn joints in body heights [T, 2] into pixels (column, row); ``origin``: pixel of x = 0 on the ground.

    The far foot is a little higher in the image, as the camera looks down on the floor.
    """
    far = "left" if direction > 0 else "right"
    raised = {f"{far}_{name}": 0.014 for name in ("ankle", "heel", "ball", "toe")} | {f"{far}_knee": 0.006}
    height_px = scale * height_m
    return {
        name: np.stack(
            [
                origin[0] + direction * height_px * position[:, 0],
                origin[1] - height_px * (position[:, 1] + raised.get(name, 0.0)),
            ],
            -1,
        )
        for name, position in joints.items()
    }
