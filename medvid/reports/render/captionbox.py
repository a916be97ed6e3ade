"""The caption panel of an overlay video: lines of text, and curves or class bands over time, drawn with Pillow.

A `Track` holds one output's predicted and true value for every frame. It is drawn in one of three ways:

    kind        marked by                      drawn as
    quantity    a ``curve`` and ``measured``   the predicted and the true curve, on one scale
    score       only a ``curve``               the anomaly score's curve, above a band of the truly abnormal frames
    classes     ``bands``                      a band in the colours of the predicted classes, above one of the true

The ground truth appears only where it is known. From top to bottom, a panel looks like this::

    lines of text
    Phase:  ■ incision  ■ suture       the legend of a track
    pred.   ████████▒▒▒▒▒|▒▒▒▒▒        the track, with labels in the *gutter* on the left,
    true    ██████▒▒▒▒▒▒▒|▒▒▒▒▒        and a cursor at the current frame
"""

import itertools
import math
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw

from medvid.prediction.colours import palette
from medvid.reports.render.draw import font
from medvid_core.arrays import Floats
from medvid_core.tasks import Track

# Sizes in pixels, at scale 1.
_MARGIN = 6
_GUTTER = 46  # the space for labels to the left of curves and bands
_SWATCH_WIDTH = 14  # of a colour swatch in a legend, with the space after it
_SWATCH_SIDE = 9
_SWATCH_OFFSET = 3  # from the top of its line
_LEGEND_SPACING = 10  # between the entries of a legend
_GUTTER_PADDING = 5  # between a label and its curve or band
_RANGE_LABEL_INSET = 4  # from the top or bottom of a curve to the middle of the label of that end of its range
_LINE_HEIGHT = 18
_CURVE_HEIGHT = 40
_BAND_HEIGHT = 13
_GAP = 4
_TEXT_SIZE = 12
_SMALL_SIZE = 10

_TEXT_COLOUR = (235, 235, 235)
_FAINT_COLOUR = (110, 110, 110)
_CURSOR_COLOUR = (255, 255, 255)

Colour = tuple[int, int, int]


def choose_track_colours(track: Track) -> Sequence[Colour]:
    """Return the colour of each class; for a curve, those of its line and of truly abnormal frames."""
    if track.colours:
        return track.colours
    num_colours = max(2, len(track.classes))
    without_background = palette(1 + num_colours)[1:]
    return [(int(red), int(green), int(blue)) for red, green, blue in without_background]


def make_legend(track: Track) -> list[tuple[Colour | None, str]]:
    """Return the entries of a track's legend, each a colour (None for the title) and a text."""
    colours = choose_track_colours(track)
    if track.colours:  # a curve in a custom colour, which its title explains
        return [(colours[0], track.title)]
    if track.measured:
        true = [(colours[1], "true")] if track.known else []
        return [(None, f"{track.title}:"), (colours[0], "predicted"), *true]
    if track.curve is not None:
        abnormal = [(colours[1], f"truly {track.classes[0]}")] if track.known else []
        return [(None, f"{track.title}:"), (colours[0], "score"), *abnormal]
    return [(None, f"{track.title}:"), *zip(colours, track.classes, strict=False)]


def wrap_text(text: str, width: int, size: int = _TEXT_SIZE) -> list[str]:
    """Break a text, at a font size, into lines of a maximum width in pixels; a word that is wider by itself is cut."""
    rows: list[str] = []
    for word in text.split():
        extended_row = f"{rows[-1]} {word}" if rows else word
        if rows and font(size).getlength(extended_row) <= width:
            rows[-1] = extended_row
        else:
            rows.append(truncate_text(word, width, size))
    return rows


def truncate_text(text: str, width: int, size: int = _TEXT_SIZE) -> str:
    """Shorten a text to one line of a maximum width in pixels."""
    line = " ".join(text.split())
    if font(size).getlength(line) <= width:
        return line
    while line and font(size).getlength(f"{line}…") > width:
        line = line[:-1]
    return f"{line}…"


class Captions:
    """The text and the tracks of a case, drawn once. `render_at` adds the cursor for each frame.

    Args:
        text_lines: lines of text; long ones are wrapped.
        tracks: curves and bands drawn below the text.
        width: in pixels.
        scale: scale of letters and heights.

    Attributes:
        image: RGB, as wide as requested and as high as needed.
    """

    def __init__(self, text_lines: Sequence[str], tracks: Sequence[Track], width: int, scale: float = 1.0) -> None:
        self.width = width
        self.tracks = tracks
        self.scale = scale
        self._track_extents: list[tuple[int, int]] = []  # the top and bottom of each track, for the cursor

        margin = self._scale(_MARGIN)
        rows = [row for line in text_lines for row in wrap_text(line, width - 2 * margin, self._scale(_TEXT_SIZE))]
        canvas = self._create_tall_canvas(len(rows))
        self._pen = ImageDraw.Draw(canvas)
        # Each drawing method takes the y at which it begins, and returns the y at which it ends.
        top = self._draw_text(rows, top=margin)
        for track in tracks:
            top = self._draw_legend(make_legend(track), top)
            bottom = self._draw_track(track, top)
            self._track_extents.append((top, bottom))
            top = bottom + 2 * self._scale(_GAP)
        self.image = canvas.crop((0, 0, width, top + margin))

    def render_at(self, frame: int) -> Image.Image:
        """Return the panel with a cursor at a frame."""
        image = self.image.copy()
        pen = ImageDraw.Draw(image)
        for track, (top, bottom) in zip(self.tracks, self._track_extents, strict=True):
            x = self._compute_x(frame + 0.5, len(track.truth))
            pen.line((x, top - 1, x, bottom + 1), fill=_CURSOR_COLOUR)
        return image

    def _scale(self, length: float) -> int:
        return round(length * self.scale)

    def _compute_x(self, position: float, num_frames: int) -> float:
        """Return the x coordinate of a position among ``num_frames`` frames."""
        left = self._scale(_GUTTER)
        return left + (self.width - left - self._scale(_MARGIN)) * position / max(1, num_frames)

    def _compute_track_edges(self) -> tuple[float, float]:
        """Return the x coordinates of the left and the right end of all tracks."""
        return self._compute_x(0, num_frames=1), self._compute_x(1, num_frames=1)

    def _create_tall_canvas(self, num_text_rows: int) -> Image.Image:
        """Return a black image that is high enough even if every legend entry takes a line of its own."""
        max_lines = 1 + num_text_rows + sum(len(make_legend(track)) for track in self.tracks)
        max_track_height = self._scale(_CURVE_HEIGHT) + self._scale(_BAND_HEIGHT) + 3 * self._scale(_GAP)
        height = max_lines * self._scale(_LINE_HEIGHT) + len(self.tracks) * max_track_height
        return Image.new("RGB", (self.width, height))

    def _draw_text(self, rows: Sequence[str], top: int) -> int:
        for row in rows:
            self._pen.text((self._scale(_MARGIN), top), row, fill=_TEXT_COLOUR, font=font(self._scale(_TEXT_SIZE)))
            top += self._scale(_LINE_HEIGHT)
        return top

    def _draw_legend(self, legend: Sequence[tuple[Colour | None, str]], top: int) -> int:
        """Draw the entries side by side, in as many rows as needed; return the top of the next element."""
        margin = self._scale(_MARGIN)
        size = self._scale(_TEXT_SIZE)
        left = margin
        for colour, text in legend:
            swatch_width = 0 if colour is None else self._scale(_SWATCH_WIDTH)
            label = truncate_text(text, self.width - 2 * margin - swatch_width, size)
            entry_width = swatch_width + math.ceil(font(size).getlength(label))
            if left > margin and left + entry_width > self.width - margin:
                left = margin
                top += self._scale(_LINE_HEIGHT)
            if colour is not None:
                side = self._scale(_SWATCH_SIDE)
                swatch_top = top + self._scale(_SWATCH_OFFSET)
                self._pen.rectangle((left, swatch_top, left + side, swatch_top + side), fill=colour)
            self._pen.text((left + swatch_width, top), label, fill=_TEXT_COLOUR, font=font(size))
            left += entry_width + self._scale(_LEGEND_SPACING)
        return top + self._scale(_LINE_HEIGHT)

    def _draw_track(self, track: Track, top: int) -> int:
        """Draw the prediction and, below it, the ground truth; return where that ends."""
        colours = choose_track_colours(track)
        if track.curve is None:  # classes
            assert track.bands is not None
            bottom = self._draw_bands(track.bands, colours, top, "pred.")
            true_classes = track.truth
        elif track.measured:  # a quantity. The true curve is drawn first, so that the predicted one lies on top.
            true_colour_first = list(reversed(colours[:2]))
            return self._draw_curves((track.truth, track.curve), true_colour_first, top)
        else:  # a score
            bottom = self._draw_curves((track.curve,), colours, top)
            true_classes = np.where(track.truth > 0, 1.0, math.nan)  # normal frames are left blank
        if not track.known:
            return bottom
        return self._draw_bands(true_classes, colours, bottom + self._scale(_GAP), "true")

    def _draw_bands(self, classes: Floats, colours: Sequence[Colour], top: int, label: str) -> int:
        """Draw the class of every frame [T], NaN blank, inside a faint outline."""
        bottom = top + self._scale(_BAND_HEIGHT)
        self._draw_gutter_label(label, (top + bottom) / 2)
        track_left, track_right = self._compute_track_edges()
        self._pen.rectangle((track_left, top, track_right, bottom), outline=_FAINT_COLOUR)
        for frame, class_index in enumerate(classes):
            if not math.isnan(class_index):
                left = self._compute_x(frame, len(classes))
                right = self._compute_x(frame + 1, len(classes))
                self._pen.rectangle((left, top, right, bottom), fill=colours[int(class_index)])
        return bottom

    def _draw_curves(self, curves: Sequence[Floats], colours: Sequence[Colour], top: int) -> int:
        """Draw curves [T], scaled to their range, which is written in the gutter. NaN leaves a gap."""
        bottom = top + self._scale(_CURVE_HEIGHT)
        values = np.concatenate(curves)
        defined = values[np.isfinite(values)]
        low = high = 0.0
        if len(defined):
            low = float(defined.min())
            high = float(defined.max())
            self._draw_gutter_label(f"{high:.3g}", top + self._scale(_RANGE_LABEL_INSET))
            self._draw_gutter_label(f"{low:.3g}", bottom - self._scale(_RANGE_LABEL_INSET))
        track_left, track_right = self._compute_track_edges()
        self._pen.line((track_left, bottom, track_right, bottom), fill=_FAINT_COLOUR)

        # The curves keep one pixel away from the top and the bottom.
        y_of_low = bottom - 1
        pixels_per_unit = (bottom - top - 2) / (high - low or 1.0)
        for curve, colour in zip(curves, colours, strict=False):
            points: list[tuple[float, float] | None] = []
            for frame, value in enumerate(curve):
                if math.isfinite(value):
                    x = self._compute_x(frame + 0.5, len(curve))
                    points.append((x, float(y_of_low - (value - low) * pixels_per_unit)))
                else:
                    points.append(None)
            self._draw_polyline(points, colour)
        return bottom

    def _draw_polyline(self, points: Sequence[tuple[float, float] | None], colour: Colour) -> None:
        """Connect points (x, y), with a gap at each None. The only point of a one-frame video becomes a dot."""
        for start, end in itertools.pairwise(points):
            if start and end:
                self._pen.line((*start, *end), fill=colour, width=self._scale(2))
        if len(points) == 1 and points[0]:
            self._pen.circle(points[0], self._scale(2), fill=colour)

    def _draw_gutter_label(self, text: str, middle: float) -> None:
        """Write a text into the gutter, right-aligned and vertically centred on ``middle``."""
        position = (self._scale(_GUTTER - _GUTTER_PADDING), middle)
        self._pen.text(position, text, fill=_TEXT_COLOUR, font=font(self._scale(_SMALL_SIZE)), anchor="rm")
