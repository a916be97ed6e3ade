"""A click corrects a model's mask where it lands, whatever SAM 2 answers."""

import numpy as np
import pytest

from medvid_annotate.drawings import ObjectMark
from medvid_annotate.refining import refine


def rectangle(left, top, right, bottom):
    mask = np.zeros((60, 100), bool)
    mask[top:bottom, left:right] = True
    return mask


MASK = rectangle(10, 10, 40, 50)


def click(mask, answer, *clicks):
    """Return the corrected mask, and what SAM 2 was asked."""
    asked = []
    mark = ObjectMark(
        1, points=tuple(each[:2] for each in clicks), positive=tuple(c[2] for c in clicks), mask_to_correct=mask
    )
    return refine(mark, lambda hints: asked.extend(hints) or [answer] * len(hints)), asked


def test_a_click_beside_the_mask_takes_what_sam_adds_there():
    bulge = rectangle(40, 27, 46, 33)
    found, (hint,) = click(MASK, rectangle(14, 10, 40, 50) | bulge, (43, 30, True))
    assert np.array_equal(found, MASK | bulge)
    assert (hint.box, hint.positive) == ((10, 10, 43, 49), (True, True))
    assert MASK[int(hint.points[0][1]), int(hint.points[0][0])]


@pytest.mark.parametrize("answer", [False, True])
@pytest.mark.parametrize(("x", "is_inside"), [(42, True), (37, False)])
def test_a_wild_answer_changes_only_the_surroundings_of_the_click(answer, x, is_inside):
    found, _ = click(MASK, np.full_like(MASK, answer), (x, 30, is_inside))
    rows, columns = np.nonzero(found != MASK)
    assert found[30, x] == is_inside
    assert np.hypot(rows - 30, columns - x).max() <= 7


def test_a_click_far_away_adds_an_object_and_another_takes_it_away():
    other = rectangle(84, 20, 96, 30)
    found, (hint,) = click(MASK, other, (90, 25, True))
    assert hint.box is None
    assert np.array_equal(found, MASK | other)
    assert np.array_equal(click(found, other, (90, 25, False))[0], MASK)
