"""The build and clothes of a person in the gait phantom, and the textures of their cloth."""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from medvid_standard.phantoms.gait_curves import Doubles

Floats = npt.NDArray[np.float32]
Colour = tuple[float, float, float]
"""Red, green and blue, each from 0 to 1."""

PATTERNS = ("plain", "plain", "rings", "stripes", "checks", "blotches")
"""The patterns from which a shirt's is sampled; "plain" is twice as likely as each of the others."""
TEXTURE_CELLS = 64  # cells along a side of a cloth texture


@dataclass(frozen=True, kw_only=True)
class PersonAppearance:
    """Build and clothes of one person. The names of the fields enter the fingerprints that runs store.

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
        height_m=float(rng.uniform(*height_m)),
        stout=float(rng.uniform(0.92, 1.28)),
        skin=_SKINS[int(rng.integers(len(_SKINS)))],
        hair=_HAIRS[int(rng.integers(len(_HAIRS)))],
        shirt=shirt,
        accent=accent,
        trousers=_scale_colour(trousers, 0.75),
        shoes=_scale_colour(_sample_cloth_colour(rng), float(rng.uniform(0.4, 1.1))),
        weave=(str(rng.choice(PATTERNS)), str(rng.choice(("plain", "plain", "plain", "blotches")))),
        sleeve=float(rng.choice((0.42, 0.5, 1.0, 1.0))),
        legs=float(rng.choice((0.56, 1.0, 1.0, 1.0))),
        hem=float(rng.uniform(0.0, 0.05)),
        long_hair=bool(rng.random() < 0.4),
        seed=int(rng.integers(2**31)),
    )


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


def make_cloth_textures(appearance: PersonAppearance) -> dict[str, Floats]:
    """Return the textures [64, 64, 3] of a person's shirt, trousers, shoes and skin."""
    rng = np.random.default_rng(appearance.seed)
    shirt_pattern, trousers_pattern = appearance.weave
    trousers_accent = _scale_colour(appearance.trousers, 0.6)
    return {
        "shirt": _make_texture(shirt_pattern, appearance.shirt, appearance.accent, rng),
        "trousers": _make_texture(trousers_pattern, appearance.trousers, trousers_accent, rng),
        "shoes": _make_texture("plain", appearance.shoes, appearance.shoes, rng),
        "skin": _make_texture("plain", appearance.skin, appearance.skin, rng),
    }


def _make_texture(pattern: str, colour: Colour, accent: Colour, rng: np.random.Generator) -> Floats:
    """One repeat of a cloth [64, 64, 3], one cell per centimetre; rows run along a limb, columns around it."""
    rows, columns = np.indices((TEXTURE_CELLS, TEXTURE_CELLS)) / TEXTURE_CELLS
    num_repeats = int(rng.integers(6, 11))
    rings = 0.5 + 0.5 * np.tanh(3.0 * np.sin(2 * np.pi * num_repeats * rows))
    stripes = 0.5 + 0.5 * np.tanh(3.0 * np.sin(2 * np.pi * num_repeats * columns))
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
    k = np.fft.fftfreq(TEXTURE_CELLS, 1.0 / TEXTURE_CELLS)
    low_pass = np.exp(-0.5 * (k[:, None] ** 2 + k**2) / (0.5 * waves) ** 2)
    field = np.fft.ifft2(np.fft.fft2(rng.standard_normal((TEXTURE_CELLS, TEXTURE_CELLS))) * low_pass).real
    return np.asarray(field / field.std())
