"""Plausibility checks for annotated (x, y) pixel coordinates. An image size is (height, width)."""

from collections.abc import Collection

from medvid_core.data.cases import Point

Size = tuple[float, float]


def is_inside(point: Point, size: Size, margin: float = 0.0) -> bool:
    """Return whether a point lies in the image, extended by ``margin`` (a fraction of each side).

    One more pixel is tolerated, because some tools measure from pixel corners and others from pixel centres.
    """
    return all(
        -1 - margin * side <= value <= side * (1 + margin) for value, side in zip(point, size[::-1], strict=True)
    )


def is_fraction(point: Point) -> bool:
    """Return whether a point looks like normalised coordinates, that is, fractions of width and height."""
    return all(0 <= value <= 1 for value in point) and any(0 < value < 1 for value in point)


def may_be_percent(points: Collection[Point], size: Size, is_only_video: bool = True) -> bool:
    """Return whether coordinates look like percentages: all are at most 100, in a much larger image.

    Args:
        points: the points of one video.
        size: the size of its frames.
        is_only_video: whether only this video is suspicious. If all videos are, the evidence is stronger, and a
            smaller image suffices.
    """
    min_side = 300 if is_only_video else 200
    return bool(points) and min(size) >= min_side and max(map(max, points)) <= 100


def explain_outside_points(points: Collection[Point], size: Size) -> str:
    """Return a sentence with the likely reason why some of these points lie outside the image."""
    if all(is_inside((y, x), size) for x, y in points):
        return (
            "All would fit with x and y swapped: "
            "x runs right and y down, in the video as a player displays it, after any rotation."
        )
    if all(0 <= value <= 100 for point in points for value in point):
        return "Give pixels of this video, not percent, nor pixels of a larger copy."
    return "Give pixels of this video, not those of a copy that is resized or cropped."
