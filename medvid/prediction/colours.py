"""One colour per class, distinguishable for colour-blind readers, too."""

import colorsys
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

Colours = npt.NDArray[np.uint8]

# Okabe & Ito, "Color Universal Design" (2008); in this order because sky blue and orange stand out best on grey
_OKABE_ITO = (
    (86, 180, 233),
    (230, 159, 0),
    (0, 158, 115),
    (204, 121, 167),
    (240, 228, 66),
    (213, 94, 0),
    (0, 114, 178),
)
_GOLDEN_RATIO = 0.618034


def palette(classes: int) -> Colours:
    """Return the colour of each mask value, uint8 [max(2, classes),3].

    Args:
        classes: number of classes of the output; 1 is binary and has two mask values.

    Value 0, the background, is black. Beyond seven foreground classes the hues are spread by the golden ratio.
    """
    rows = [(0, 0, 0), *_OKABE_ITO[: max(2, classes) - 1]]
    for index in range(len(rows), max(2, classes)):
        hue = index * _GOLDEN_RATIO % 1.0
        saturation = 0.55 + 0.4 * (index % 2)
        brightness = 1.0 - 0.22 * (index % 3)
        red, green, blue = colorsys.hsv_to_rgb(hue, saturation, brightness)
        rows.append((round(255 * red), round(255 * green), round(255 * blue)))
    return np.array(rows, np.uint8)


def name_foreground_classes(classes: Sequence[str]) -> dict[int, str]:
    """Return the foreground class names by mask value. A single class has the value 1; otherwise 0 is background."""
    return {1: classes[0]} if len(classes) == 1 else dict(enumerate(classes[1:], 1))


def to_hex(colour: Sequence[int] | Colours) -> str:
    """Return ``#rrggbb``."""
    return "#" + "".join(f"{int(channel):02x}" for channel in colour)
