"""Backgrounds of the gait phantom: a randomly furnished room, or a plain backdrop.

In the helpers, ``width`` is that of the supersampled image, and ``floor`` the row at which wall and floor meet.
"""

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageDraw

Floats = npt.NDArray[np.float32]
_Rgb = tuple[int, int, int]

_SUPERSAMPLING = 3  # drawn this many times larger, then averaged
_WALL_COLOURS = ((226, 222, 210), (205, 214, 220), (214, 205, 190), (190, 200, 190), (232, 232, 232), (176, 182, 192))
_FLOOR_COLOURS = ((150, 115, 82), (120, 92, 68), (168, 164, 156), (112, 120, 126), (186, 170, 146), (140, 150, 140))
_WOOD_COLOURS = ((120, 84, 54), (168, 128, 88), (92, 66, 48), (210, 204, 196), (70, 74, 82))


def draw_room(rng: np.random.Generator, size: tuple[int, int], skirting: float) -> Floats:
    """Draw a room [H, W, 3] in 0 to 1; wall and floor meet at row ``skirting``."""
    height, width = size
    image = Image.new("RGB", (width * _SUPERSAMPLING, height * _SUPERSAMPLING), _sample_colour(rng, _WALL_COLOURS))
    pen = ImageDraw.Draw(image)
    pen_width, pen_height = image.size
    floor_row = int(skirting * _SUPERSAMPLING)
    _draw_wallpaper(rng, pen, pen_width, floor_row)
    furniture = rng.permutation(
        np.array([_draw_door, _draw_window, _draw_pictures, _draw_cabinet, _draw_chair, _draw_radiator], dtype=object)
    )
    num_objects = int(rng.integers(2, 5))
    for draw in furniture[:num_objects]:
        draw(rng, pen, pen_width, floor_row)
    _draw_floor(rng, pen, pen_width, pen_height, floor_row)
    room = (
        np.asarray(image, dtype=np.float32).reshape(height, _SUPERSAMPLING, width, _SUPERSAMPLING, 3).mean((1, 3))
        / 255.0
    )
    return np.asarray(np.clip(room * _sample_lighting(rng, size), 0.0, 1.0), dtype=np.float32)


def draw_backdrop(rng: np.random.Generator, size: tuple[int, int]) -> Floats:
    """Draw a seamless, evenly lit backdrop of one colour [H, W, 3] in 0 to 1."""
    return np.full((*size, 3), np.array(_sample_colour(rng, _WALL_COLOURS)) / 255.0, dtype=np.float32)


def _sample_colour(rng: np.random.Generator, colours: tuple[_Rgb, ...]) -> _Rgb:
    """One of the colours, slightly varied."""
    red, green, blue = np.array(colours[int(rng.integers(len(colours)))]) + rng.integers(-12, 13, 3)
    return _clip_to_byte(red), _clip_to_byte(green), _clip_to_byte(blue)


def _clip_to_byte(level: float) -> int:
    return int(min(max(level, 0), 255))


def _scale_colour(colour: _Rgb, factor: float) -> _Rgb:
    red, green, blue = (_clip_to_byte(factor * channel) for channel in colour)
    return red, green, blue


def _draw_wallpaper(rng: np.random.Generator, pen: ImageDraw.ImageDraw, width: int, floor: int) -> None:
    """Sometimes stripes, sometimes a dado of another colour."""
    pattern = ("plain", "stripes", "dado")[int(rng.integers(3))]
    colour = _sample_colour(rng, _WALL_COLOURS)
    if pattern == "stripes":
        step = int(rng.uniform(0.03, 0.07) * width)
        for left in range(0, width, step):
            pen.rectangle((left, 0, left + step // 2, floor), fill=colour)
    elif pattern == "dado":
        pen.rectangle((0, int(floor * rng.uniform(0.5, 0.65)), width, floor), fill=_scale_colour(colour, 0.9))


def _draw_floor(rng: np.random.Generator, pen: ImageDraw.ImageDraw, width: int, height: int, floor: int) -> None:
    """Boards or tiles that run away from the camera, and the skirting board."""
    colour = _sample_colour(rng, _FLOOR_COLOURS)
    pen.rectangle((0, floor, width, height), fill=colour)
    seam = _scale_colour(colour, 0.88)
    step = float(rng.uniform(0.06, 0.14)) * width
    vanishing_x = width * float(rng.uniform(0.35, 0.65))
    # How much closer together the seams are at the wall. They meet 0.9 image heights above it.
    perspective_scale = 0.9 * height / (0.9 * height + height - floor)
    for seam_index in range(-20, 40):
        bottom_x = seam_index * step
        pen.line(
            (vanishing_x + (bottom_x - vanishing_x) * perspective_scale, floor, bottom_x, height),
            fill=seam,
            width=_SUPERSAMPLING - 1,
        )
    if rng.random() < 0.6:
        for fraction in (0.12, 0.3, 0.58):
            row = floor + fraction * (height - floor)
            pen.line((0, row, width, row), fill=seam, width=_SUPERSAMPLING - 1)
    skirting_height = max(2, height // 45)
    pen.rectangle(
        (0, floor - skirting_height, width, floor), fill=_scale_colour(_sample_colour(rng, _WOOD_COLOURS), 1.1)
    )


def _draw_door(rng: np.random.Generator, pen: ImageDraw.ImageDraw, width: int, floor: int) -> None:
    left = rng.uniform(0.0, 0.85) * width
    door_width = 0.34 * floor
    door_height = rng.uniform(0.78, 0.88) * floor
    colour = _sample_colour(rng, _WOOD_COLOURS)
    pen.rectangle((left - 6, floor - door_height - 6, left + door_width + 6, floor), fill=_scale_colour(colour, 0.8))
    pen.rectangle((left, floor - door_height, left + door_width, floor), fill=colour)
    for low, high in ((0.08, 0.45), (0.52, 0.92)):
        box = (
            left + 0.15 * door_width,
            floor - high * door_height,
            left + 0.85 * door_width,
            floor - low * door_height,
        )
        pen.rectangle(box, outline=_scale_colour(colour, 0.75), width=3)
    pen.ellipse(
        (left + 0.85 * door_width, floor - 0.5 * door_height, left + 0.93 * door_width, floor - 0.46 * door_height),
        fill=(200, 190, 140),
    )


def _draw_window(rng: np.random.Generator, pen: ImageDraw.ImageDraw, width: int, floor: int) -> None:
    left = rng.uniform(0.0, 0.75) * width
    top = rng.uniform(0.1, 0.2) * floor
    pane_width = rng.uniform(0.35, 0.6) * floor
    pane_height = rng.uniform(0.35, 0.45) * floor
    pen.rectangle((left - 6, top - 6, left + pane_width + 6, top + pane_height + 6), fill=(236, 234, 228))
    pen.rectangle(
        (left, top, left + pane_width, top + pane_height), fill=_sample_colour(rng, ((168, 200, 226), (205, 220, 230)))
    )
    pen.line((left + pane_width / 2, top, left + pane_width / 2, top + pane_height), fill=(236, 234, 228), width=5)
    pen.line((left, top + pane_height / 2, left + pane_width, top + pane_height / 2), fill=(236, 234, 228), width=5)


def _draw_pictures(rng: np.random.Generator, pen: ImageDraw.ImageDraw, width: int, floor: int) -> None:
    for _ in range(int(rng.integers(1, 4))):
        left = rng.uniform(0.0, 0.9) * width
        top = rng.uniform(0.12, 0.35) * floor
        box_width = rng.uniform(0.12, 0.25) * floor
        box_height = rng.uniform(0.12, 0.25) * floor
        pen.rectangle((left, top, left + box_width, top + box_height), fill=_sample_colour(rng, _WOOD_COLOURS))
        pen.rectangle(
            (left + 5, top + 5, left + box_width - 5, top + box_height - 5),
            fill=_sample_colour(rng, _WALL_COLOURS + _FLOOR_COLOURS),
        )


def _draw_cabinet(rng: np.random.Generator, pen: ImageDraw.ImageDraw, width: int, floor: int) -> None:
    left = rng.uniform(-0.05, 0.8) * width
    box_width = rng.uniform(0.35, 0.7) * floor
    box_height = rng.uniform(0.25, 0.5) * floor
    colour = _sample_colour(rng, _WOOD_COLOURS)
    pen.rectangle((left, floor - box_height, left + box_width, floor), fill=colour)
    num_doors = int(rng.integers(2, 4))
    for k in range(num_doors):
        box = (
            left + k * box_width / num_doors + 3,
            floor - box_height + 6,
            left + (k + 1) * box_width / num_doors - 3,
            floor - 5,
        )
        pen.rectangle(box, outline=_scale_colour(colour, 0.72), width=3)


def _draw_chair(rng: np.random.Generator, pen: ImageDraw.ImageDraw, width: int, floor: int) -> None:
    left = rng.uniform(0.0, 0.88) * width
    seat_width = 0.19 * floor
    seat_height = 0.24 * floor
    leg_width = 0.022 * floor
    colour = _sample_colour(rng, _WOOD_COLOURS + _FLOOR_COLOURS)
    for column in (left, left + seat_width - leg_width):
        pen.rectangle((column, floor - seat_height, column + leg_width, floor), fill=_scale_colour(colour, 0.7))
    pen.rectangle((left, floor - 0.48 * floor, left + leg_width, floor - seat_height), fill=_scale_colour(colour, 0.7))
    pen.rectangle((left, floor - seat_height - 1.3 * leg_width, left + seat_width, floor - seat_height), fill=colour)


def _draw_radiator(rng: np.random.Generator, pen: ImageDraw.ImageDraw, width: int, floor: int) -> None:
    left = rng.uniform(0.0, 0.8) * width
    num_ribs = int(rng.integers(7, 13))
    rib_width = 0.045 * floor
    for k in range(num_ribs):
        box = (left + k * rib_width, floor - 0.32 * floor, left + (k + 0.7) * rib_width, floor - 0.05 * floor)
        pen.rectangle(box, fill=(228, 226, 220), outline=(188, 186, 180))


def _sample_lighting(rng: np.random.Generator, size: tuple[int, int]) -> Floats:
    """Brightness and tint that vary slowly over the image, with fine grain from plaster and dust [H, W, 3]."""
    rows, columns = np.indices(size, dtype=np.float32)
    y = rows / size[0] - 0.5
    x = columns / size[1] - 0.5
    lamp_x = rng.uniform(-0.6, 0.6)
    lamp_y = rng.uniform(-0.9, 0.0)
    falloff = np.exp(-0.5 * ((x - lamp_x) ** 2 + (y - lamp_y) ** 2) / rng.uniform(0.5, 1.2) ** 2)
    grain = rng.standard_normal(size, dtype=np.float32)
    coarse = (grain + np.roll(grain, 1, 0) + np.roll(grain, 1, 1) + np.roll(grain, (1, 1), (0, 1))) / 2
    level = rng.uniform(0.62, 0.8) + 0.3 * falloff + rng.uniform(0.003, 0.012) * coarse
    warmth = float(rng.uniform(-0.05, 0.07))
    return np.asarray(level[..., None] * np.array([1.0 + warmth, 1.0, 1.0 - warmth]), dtype=np.float32)
