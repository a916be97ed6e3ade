"""What tasks write in tables they read back, and their trivial answers are the best that know nothing."""

import math
import re
from pathlib import Path

import numpy as np
import pytest

import medvid_core
from medvid_core import OutputSpec
from medvid_core.data.cases import Case
from medvid_core.tasks import find_mask_output, get_task, list_non_mask_outputs, parse_previous_values, task_of
from medvid_core.tasks.scored_case import ScoredCase
from medvid_standard.catalogue.common import TASKS

ABC = ("a", "b", "c")
P = np.array([0.2, 0.7, 0.1])
ANSWERS = {
    "classification": (P, np.array(1.0)),
    "ordinal": (P[:2], np.array(2.0)),
    "multilabel": (P, np.array([0.0, 1.0, math.nan])),
    "regression": (np.array([3.0, -4.5, 1e-9]), np.array([1.0, math.nan, 2.0])),
}
ANSWERS_OF_FRAMES = {
    "frame_classification": (np.stack([P, P[::-1]]), np.array([1.0, math.nan])),
    "anomaly": (np.array([0.5, 2.0]), np.array([1.0, math.nan])),
    "points": (np.array([[[3.5, 0.1]], [[1e-9, -2.0]]]), np.array([[[3.0, 1.0]], [[math.nan, math.nan]]])),
}


def cells(row: dict) -> dict[str, str]:
    """Return a row as a table holds it."""
    return {name: "" if isinstance(value, float) and math.isnan(value) else str(value) for name, value in row.items()}


def scored(**known) -> ScoredCase:
    return ScoredCase(**{"case_id": "a", "group_id": "p", "predicted": {}, "true": {}} | known)


@pytest.mark.parametrize("name", ANSWERS)
@pytest.mark.parametrize("known", [True, False])
def test_what_is_written_of_a_case_is_read_back(name, known):
    output = OutputSpec(name="x", task=name, classes=ABC)
    predicted, true = ANSWERS[name]
    last = {"x": np.ones(3)} if name == "regression" else {}
    case = scored(predicted={"x": predicted}, true={"x": true} if known else {}, last=last)
    row = cells(task_of(output).columns(output, case))
    found, truth, frames = task_of(output).read(output, row, [])
    np.testing.assert_array_equal(found, predicted)
    np.testing.assert_array_equal(truth, true if known else np.full(true.shape, math.nan))
    assert frames is None
    assert (parse_previous_values(output, row) is not None) == bool(last)


@pytest.mark.parametrize("name", ["frame_classification", "anomaly", "points"])
def test_what_is_written_of_frames_is_read_back(name):
    predicted, true = ANSWERS_OF_FRAMES[name]
    output = OutputSpec(name="x", task=name, classes=ABC if name == "frame_classification" else ("x",))
    task = task_of(output)
    lines = [cells(task.frame_columns(output, *pair)) for pair in zip(predicted, true, strict=True)]
    row = cells(task.columns(output, scored(predicted={"x": predicted}, true_frames={"x": true})))
    found, of_case, frames = task.read(output, row, lines)
    np.testing.assert_array_equal(found, predicted)
    np.testing.assert_array_equal(frames, true)
    assert np.isnan(of_case).all()


def test_constant_answers():
    """Shares of classes, odds of labels and grades, means of numbers."""
    expected = {
        "classification": (np.array([0.0, 0, 1, 1]), np.log([0.5, 0.5, 1e-6 / 4])),
        "multilabel": (np.array([[0, 1, 1], [0, 1, 0.0]]), np.log([1e-6, 1e6, 1])),
        "ordinal": (np.array([0.0, 1, 2, 2]), np.log([3, 1])),
        "regression": (np.array([[1, 2, 3], [3, 2, math.nan]]), np.array([2.0, 2, 3])),
        "anomaly": (np.array([0.0, 1]), np.array(0.0)),
        "points": (
            np.array([[[1.0, 2], [math.nan] * 2, [0, 0]], [[3, 6], [math.nan] * 2, [math.nan] * 2]]),
            np.array([[2, 4], [0.5, 0.5], [0, 0]]),
        ),
    }
    for name, (known, raw) in expected.items():
        output = OutputSpec(name="x", task=name, classes=ABC)
        np.testing.assert_allclose(get_task(name).constant(output, known), raw, atol=1e-5, err_msg=name)


def test_every_task_says_what_cases_hold():
    targets = {"classification": 1, "ordinal": 1, "multilabel": (0, 1, 0), "regression": (1.0, 2.0, 3.0), "anomaly": 0}
    held = {"regression": set(), "segmentation": set(), "anomaly": {"normal"}}
    for name in TASKS:
        output = OutputSpec(name="x", task=name, classes=ABC)
        frames = {"x": (math.nan, 1.0)} if name in ("frame_classification", "instants") else {}
        known = {"x": targets[name]} if name in targets else {}
        points = {"x": {1: ((math.nan, math.nan), (1.0, 2.0), (math.nan, math.nan))}} if name == "points" else {}
        case = Case(case_id="a", group_id="a", frames=2, streams={}, targets=known, frame_targets=frames, points=points)
        assert set(task_of(output).classes_in(case, output)) == held.get(name, {"b"}), name
        assert task_of(output).is_known(case, output) == (name != "segmentation"), name
        assert not task_of(output).classes_in(Case(case_id="a", group_id="a", frames=2, streams={}), output), name


def test_masks_are_told_from_the_rest():
    outputs = tuple(OutputSpec(name=name, task=name, classes=ABC) for name in TASKS)
    assert find_mask_output(outputs) == outputs[TASKS.index("segmentation")]
    assert [output.task for output in list_non_mask_outputs(outputs)] == [
        name for name in TASKS if name != "segmentation"
    ]


FOR_CERTAIN_TASKS = (
    "evaluation/analysis/proportions.py",
    "evaluation/analysis/shortcuts/annotation.py",
    "evaluation/analysis/shortcuts/problems.py",
    "evaluation/best_threshold.py",
    "evaluation/decisions.py",
    "experiments/cv/confusions.py",
    "fitting/shrinkage.py",
    "planning/rules.py",
    "planning/label_statistics.py",
    "prediction/lesions/classes.py",
)
"""These add an analysis or a rule for one of Standard's tasks, which other tasks do without."""


def test_the_kernel_compares_no_task_by_name():
    """A task that core has never heard of goes the same way."""
    root = Path(medvid_core.__file__).parents[1]
    tests = root.glob("medvid/testing/**/*.py")
    comparison = rf'task\w* (?:==|!=|in|not in) [("]+(?:{"|".join(TASKS)})"'
    sources = {*root.glob("medvid/**/*.py"), *root.glob("medvid_core/**/*.py")}.difference(tests)
    for path in sources - {root / "medvid" / name for name in FOR_CERTAIN_TASKS}:
        assert not re.findall(comparison, path.read_text("utf-8")), path.name
