"""Words, curves and bands next to a picture: the predictions for a case, drawn at a given width."""

import itertools
import math
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw

from medvid.prediction.colours import palette
from medvid.reports.render.draw import font
from medvid_core.arrays import Floats
from medvid_core.tasks import Track

# heights and widths in pixels, at scale 1; the gutter is left of curves and bands
_MARGIN, _GUTTER, _CHIP = 6, 46, 14
_LINE, _CURVE, _BAND, _GAP = 18, 40, 13, 4
_TEXT_SIZE, _SMALL_SIZE = 12, 10
_TEXT, _FAINT, _CURSOR = (235, 235, 235), (110, 110, 110), (255, 255, 255)

Colour = tuple[int, int, int]


def colours_of(track: Track) -> Sequence[Colour]:
    """Return the colour of each class; for a curve, those of its line and of truly abnormal frames."""
    rows = palette(max(3, len(track.classes) + 1))[1:]
    return track.colours or [(int(red), int(green), int(blue)) for red, green, blue in rows]


def legend_of(track: Track) -> list[tuple[Colour | None, str]]:
    """Return the coloured words of a legend."""
    colours = colours_of(track)
    if track.colours:
        return [(colours[0], track.title)]
    if track.measured:
        true = [(colours[1], "true")] if track.known else []
        return [(None, f"{track.title}:"), (colours[0], "predicted"), *true]
    if track.curve is not None:
        abnormal = [(colours[1], f"truly {track.classes[0]}")] if track.known else []
        return [(None, f"{track.title}:"), (colours[0], "score"), *abnormal]
    return [(None, f"{track.title}:"), *zip(colours, track.classes, strict=False)]


def wrapped(text: str, width: int, size: int = _TEXT_SIZE) -> list[str]:
    """Break a text, at a font size, into lines of a maximum width in pixels; a word that is wider by itself is cut."""
    rows: list[str] = []
    for word in text.split():
        longer = f"{rows[-1]} {word}" if rows else word
        if rows and font(size).getlength(longer) <= width:
            rows[-1] = longer
        else:
            rows.append(cut(word, width, size))
    return rows


def cut(text: str, width: int, size: int = _TEXT_SIZE) -> str:
    """Shorten a text to one line of a maximum width in pixels."""
    line = " ".join(text.split())
    if font(size).getlength(line) <= width:
        return line
    while line and font(size).getlength(f"{line}…") > width:
        line = line[:-1]
    return f"{line}…"


class Captions:
    """Words and tracks of a case, drawn once.

    Args:
        words: lines of text; long ones are wrapped.
        tracks: curves and bands drawn below the words.
        width: in pixels.
        scale: scale of letters and heights.

    Attributes:
        image: RGB, as wide as requested and as high as needed.
    """

    def __init__(self, words: Sequence[str], tracks: Sequence[Track], width: int, scale: float = 1.0) -> None:
        self.width, self.tracks, self.scale = width, tracks, scale
        self.spans: list[tuple[int, int]] = []
        size = self._px(_TEXT_SIZE)
        rows = [row for line in words for row in wrapped(line, width - 2 * self._px(_MARGIN), size)]
        legends = [legend_of(track) for track in tracks]
        most_lines = len(rows) + sum(map(len, legends))
        most_of_track = self._px(_CURVE) + self._px(_BAND) + 3 * self._px(_GAP)
        canvas = Image.new("RGB", (width, (1 + most_lines) * self._px(_LINE) + len(tracks) * most_of_track))
        self.pen = ImageDraw.Draw(canvas)
        top = self._px(_MARGIN)
        for row in rows:
            self.pen.text((self._px(_MARGIN), top), row, fill=_TEXT, font=font(size))
            top += self._px(_LINE)
        for track, legend in zip(tracks, legends, strict=True):
            top = self._legend(legend, top)
            bottom = self._track(track, top)
            self.spans.append((top, bottom))
            top = bottom + 2 * self._px(_GAP)
        self.image = canvas.crop((0, 0, width, top + self._px(_MARGIN)))

    def at(self, frame: int) -> Image.Image:
        """Return the picture with a cursor at a frame."""
        picture = self.image.copy()
        pen = ImageDraw.Draw(picture)
        for track, (top, bottom) in zip(self.tracks, self.spans, strict=True):
            x = self._x(frame + 0.5, len(track.truth))
            pen.line((x, top - 1, x, bottom + 1), fill=_CURSOR)
        return picture

    def _px(self, length: float) -> int:
        return round(length * self.scale)

    def _x(self, position: float, count: int) -> float:
        """Return where a position among ``count`` frames lies."""
        left = self._px(_GUTTER)
        return left + (self.width - left - self._px(_MARGIN)) * position / max(1, count)

    def _legend(self, legend: Sequence[tuple[Colour | None, str]], top: int) -> int:
        """Draw coloured words one after another, in as many rows as needed; return where the next element starts."""
        margin, size = self._px(_MARGIN), self._px(_TEXT_SIZE)
        left = margin
        for colour, text in legend:
            chip = 0 if colour is None else self._px(_CHIP)
            shown = cut(text, self.width - 2 * margin - chip, size)
            wide = chip + math.ceil(font(size).getlength(shown))
            if left > margin and left + wide > self.width - margin:
                left = margin
                top += self._px(_LINE)
            if colour is not None:
                edge = self._px(_CHIP - 5)
                self.pen.rectangle((left, top + self._px(3), left + edge, top + self._px(3) + edge), fill=colour)
            self.pen.text((left + chip, top), shown, fill=_TEXT, font=font(size))
            left += wide + self._px(10)
        return top + self._px(_LINE)

    def _track(self, track: Track, top: int) -> int:
        """Draw the prediction and, below it, the ground truth; return where that ends."""
        colours = colours_of(track)
        if track.measured and track.curve is not None:
            return self._curves((track.truth, track.curve), colours[1::-1], top)
        if track.curve is not None:
            bottom = self._curves((track.curve,), colours, top)
            # normal frames are left blank
            truth = np.where(track.truth > 0, 1.0, math.nan)
        else:
            assert track.bands is not None
            bottom, truth = self._bands(track.bands, colours, top, "pred."), track.truth
        return self._bands(truth, colours, bottom + self._px(_GAP), "true") if track.known else bottom

    def _bands(self, classes: Floats, colours: Sequence[Colour], top: int, label: str) -> int:
        """Draw the class of every frame [T], NaN blank, inside a faint frame."""
        bottom = top + self._px(_BAND)
        self._beside(label, (top + bottom) / 2)
        self.pen.rectangle((self._x(0, 1), top, self._x(1, 1), bottom), outline=_FAINT)
        for number, kind in enumerate(classes):
            if not math.isnan(kind):
                ends = self._x(number, len(classes)), self._x(number + 1, len(classes))
                self.pen.rectangle((ends[0], top, ends[1], bottom), fill=colours[int(kind)])
        return bottom

    def _curves(self, curves: Sequence[Floats], colours: Sequence[Colour], top: int) -> int:
        """Draw curves [T] between their lowest and highest value, written next to them; gaps where undefined."""
        bottom = top + self._px(_CURVE)
        values = np.concatenate(curves)
        defined = values[np.isfinite(values)]
        low, high = (float(defined.min()), float(defined.max())) if len(defined) else (0.0, 0.0)
        for value, y in ((high, top + self._px(4)), (low, bottom - self._px(4))) if len(defined) else ():
            self._beside(f"{value:.3g}", y)
        self.pen.line((self._x(0, 1), bottom, self._x(1, 1), bottom), fill=_FAINT)
        unit = (bottom - top - 2) / (high - low or 1.0)
        for curve, colour in zip(curves, colours, strict=False):
            spots = [
                (self._x(i + 0.5, len(curve)), bottom - 1 - (value - low) * unit) if math.isfinite(value) else None
                for i, value in enumerate(curve)
            ]
            for one, other in itertools.pairwise(spots):
                if one and other:
                    self.pen.line((*one, *other), fill=colour, width=self._px(2))
            if len(spots) == 1 and spots[0]:
                self.pen.circle(spots[0], self._px(2), fill=colour)
        return bottom

    def _beside(self, text: str, middle: float) -> None:
        """Write into the gutter, right-aligned, at half height."""
        place = (self._px(_GUTTER - 5), middle)
        self.pen.text(place, text, fill=_TEXT, font=font(self._px(_SMALL_SIZE)), anchor="rm")
