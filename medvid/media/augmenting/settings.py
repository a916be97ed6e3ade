"""The settings ``augment.…``. Imports no torch."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from medvid_core.config.settings import check_setting, require_choice
from medvid_core.specs import Settings

WIDE_RANGE_FACTOR = 3
"""The factor by which ``augment.wide`` widens the ranges of a movement."""

AUGMENT_PRESETS: Mapping[str, Settings] = {
    "none": {},
    "light": {
        "horizontal_flip": 0.5,
        "rotation_deg": 15.0,
        "affine": 0.2,
        "crop": 0.1,
        "blur": 0.1,
        "gamma": 0.1,
        "brightness": 0.1,
        "contrast": 0.1,
        "saturation": 0.1,
    },
    "medium": {
        "horizontal_flip": 0.5,
        "rotation_deg": 15.0,
        "affine": 0.3,
        "crop": 0.3,
        "blur": 0.2,
        "gamma": 0.2,
        "brightness": 0.3,
        "contrast": 0.3,
        "saturation": 0.3,
    },
    "heavy": {
        "horizontal_flip": 0.5,
        "rotation_deg": 20.0,
        "affine": 0.4,
        "crop": 0.4,
        "blur": 0.3,
        "gamma": 0.3,
        "brightness": 0.5,
        "contrast": 0.5,
        "saturation": 0.5,
    },
}
"""Augmentation strengths by name, taken from the ovarian fork of Vivim; keys that are not named are off."""


@dataclass
class AugmentConfig:
    """Data augmentation of training clips. Parameters are sampled once per clip, so that its frames stay consistent.

    Attributes:
        preset: ``light``, ``medium``, ``heavy`` or ``none`` (no augmentation) sets all the other keys, except those
            that you also give. ``custom`` sets no other key.
        horizontal_flip: probability of swapping left and right.
        vertical_flip: probability of turning a clip upside down.
        crop: probability of a random crop, which is resized to the clip's size.
        crop_side: shortest and longest side of that crop, as a fraction of the clip's.
        rotation_deg: largest rotation either way, in degrees.
        scale: largest relative zoom either way.
        translate: largest shift either way, as a fraction of the size.
        affine: probability of rotation, zoom and shift, which are applied together. The gaps repeat the frame's
            border, or are black with ``sector``.
        brightness: largest relative change of brightness.
        contrast: largest relative change of contrast.
        saturation: largest relative change of saturation.
        sharpness: largest change of the sharpness factor from 1, which leaves a frame as it is; a factor of 0 blurs.
            For example, ``sharpness=2`` samples factors from 0 to 3.
        colour_per_frame: sample brightness, contrast, saturation and sharpness separately for every frame, as the
            original Vivim does.
        gamma: probability of a gamma curve.
        gamma_range: smallest and largest gamma; above 1 is darker.
        blur: probability of Gaussian blur.
        blur_sigma: smallest and largest standard deviation of the blur, in pixels of the clip.
        noise: standard deviation of Gaussian noise, for pixel values from 0 to 1.
        pad: pad frames by this many pixels (0 after normalisation), then crop to the clip's size at a random position.
        wide: probability that rotation, zoom and shift are sampled from about three times their range.
        sector: for ultrasound sectors, the fraction of these wide movements in which only the anatomy moves, as with
            another depth or tilt of the probe. The sector then stays in its place, and changes its width. Some
            of these clips also get an effusion.
        deform: probability that one structure of the masks shrinks or grows among its surroundings, as in a disease.
        scanner: probability of each of five changes: uneven gain, smoothing or sharpening, clutter, lettering and
            lines, and the tint of videos in colour.
        variants: if above 0, training sees each clip either unchanged or in one of this many fixed augmented variants.
            A frozen encoder's features can then be cached. It needs ``clip.sampling=all``.
        skip_encoder: probability that a clip is augmented afresh, and gets zeros for a frozen encoder's cached
            features. It suits a network whose trained layers also read the frames. Other clips follow ``variants``.
        contraction: if above 0, ``deform`` imitates a heartbeat: a structure loses up to this fraction of its width,
            and the tissue around it thickens.
        transform: the name of the function that you give as ``transform=`` in Python, which sets this key.
    """

    preset: str = "custom"
    horizontal_flip: float = 0.0
    vertical_flip: float = 0.0
    crop: float = 0.0
    crop_side: tuple[float, float] = (0.8, 0.95)
    rotation_deg: float = 0.0
    scale: float = 0.0
    translate: float = 0.0
    affine: float = 1.0
    brightness: float = 0.0
    contrast: float = 0.0
    saturation: float = 0.0
    sharpness: float = 0.0
    colour_per_frame: bool = False
    gamma: float = 0.0
    gamma_range: tuple[float, float] = (0.7, 1.5)
    blur: float = 0.0
    blur_sigma: tuple[float, float] = (0.5, 1.5)
    noise: float = 0.0
    pad: int = 0
    wide: float = 0.0
    sector: float = 0.0
    deform: float = 0.0
    scanner: float = 0.0
    variants: int = 0
    skip_encoder: float = 0.0
    contraction: float = 0.0
    transform: str = ""

    @property
    def moves_clips(self) -> bool:
        """Whether some clips are rotated, zoomed or shifted."""
        return bool(self.affine and (self.rotation_deg or self.scale or self.translate))

    @property
    def changes_clips(self) -> bool:
        """Whether any change is switched on, apart from ``pad``."""
        probabilities = (self.horizontal_flip, self.vertical_flip, self.crop, self.deform, self.scanner, self.gamma)
        strengths = (self.brightness, self.contrast, self.saturation, self.sharpness, self.noise)
        return self.moves_clips or any((*probabilities, self.blur, *strengths))

    def __post_init__(self) -> None:
        require_choice("augment.preset", self.preset, ("custom", *AUGMENT_PRESETS))
        probabilities = ("horizontal_flip", "vertical_flip", "crop", "affine", "gamma", "blur", "wide", "deform")
        other_fractions = ("translate", "brightness", "contrast", "saturation", "sector", "scanner", "skip_encoder")
        for name in (*probabilities, *other_fractions):
            check_setting(0 <= getattr(self, name) <= 1, f"augment.{name}", getattr(self, name), "from 0 to 1")
        check_setting(self.variants >= 0, "augment.variants", self.variants, "0 or more")
        check_setting(0 <= self.scale < 1, "augment.scale", self.scale, "from 0 to below 1")  # 1 would zoom to nothing
        check_setting(0 <= self.contraction < 1, "augment.contraction", self.contraction, "from 0 to below 1")
        check_setting(0 <= self.rotation_deg <= 180, "augment.rotation_deg", self.rotation_deg, "from 0 to 180")
        check_setting(self.sharpness >= 0, "augment.sharpness", self.sharpness, "0 or more")
        for name, upper_limit in (("crop_side", 1.0), ("gamma_range", math.inf), ("blur_sigma", math.inf)):
            pair = getattr(self, name)
            allowed = f"two rising numbers above 0{', up to 1' if upper_limit == 1 else ''}"
            is_valid_range = len(pair) == 2 and 0 < pair[0] <= pair[1] <= upper_limit and pair[1] < math.inf
            check_setting(is_valid_range, f"augment.{name}", pair, allowed)
        check_setting(self.noise >= 0, "augment.noise", self.noise, "0 or more")
        is_set_from_python = self.transform.startswith("own-") or not self.transform
        check_setting(
            is_set_from_python, "augment.transform", self.transform, "left out. Give a function as transform= in Python"
        )
        check_setting(self.pad >= 0, "augment.pad", self.pad, "0 or more")
