"""Classes look exchanged if they are, and rarely if a model guesses or always gives one class."""

import numpy as np
import pytest

from medvid.evaluation.exchanged import warn_of_exchanged_classes
from medvid_core import OutputSpec
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.metrics import ScoredCase

from .simulated import draw_patients, rate

TASKS = ("classification", "frame_classification", "segmentation")


def warn(random, task, true, predicted, classes=2):
    """Return the notes, given the classes of each patient's three segments [P,3]. Clips and lesions have the first."""
    names = ("background",) * (task == "segmentation") + tuple("abcde"[:classes])
    one_hot = np.eye(classes)
    rows = []
    for patient in draw_patients(random, len(true)):
        rows.append(row := CaseRow(group_id=str(patient)))
        ids = {"case_id": "", "group_id": str(patient)}
        truth, answer = true[patient], predicted[patient]
        if task == "classification":
            row.scored = ScoredCase(**ids, predicted={"x": one_hot[answer[0]]}, true={"x": np.array(float(truth[0]))})
        elif task == "frame_classification":
            frames = {"x": truth.repeat(10).astype(float)}
            row.scored = ScoredCase(**ids, predicted={"x": one_hot[answer.repeat(10)]}, true={}, true_frames=frames)
        else:
            row.pixels = np.zeros((classes + 1, classes + 1), int)
            row.pixels[[0, truth[0] + 1]] = random.integers(0, 4, (2, classes + 1))  # stray pixels
            row.pixels[0, 0] = 9000
            row.pixels[truth[0] + 1, answer[0] + 1] = random.integers(300, 900)
    return list(warn_of_exchanged_classes(rows, [OutputSpec(name="x", task=task, classes=names)]))


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("count", [1, 4, 12])
@pytest.mark.parametrize(
    ("prevalence", "answers"), [([0.5, 0.5], [0.5, 0.5]), ([0.2, 0.8], [0.8, 0.2]), ([0.2] * 5, [0.2] * 5)]
)
def test_guesses_rarely_look_exchanged(task, count, prevalence, answers):
    def is_warned(random):
        true, predicted = (random.choice(len(p), (count, 3), p=p) for p in (prevalence, answers))
        return warn(random, task, true, predicted, len(prevalence))

    assert rate(is_warned, 50) <= 0.1


@pytest.mark.parametrize("task", TASKS)
def test_one_class_against_a_constant_answer_is_no_exchange(task):
    assert not warn(np.random.default_rng(0), task, np.ones((20, 3), int), np.zeros((20, 3), int))


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("is_exchanged", [False, True])
def test_a_good_model_shows_whether_classes_are_exchanged(task, is_exchanged):
    def is_warned(random):
        true = random.integers(2, size=(20, 3))
        return warn(random, task, true, true ^ is_exchanged ^ (random.random(true.shape) < 0.05))

    assert rate(is_warned, 15) == is_exchanged


@pytest.mark.parametrize(
    ("pixels", "patients"),
    [
        ([[9000, 5, 5], [5, 3, 600], [5, 400, 3]], 1),
        ([[9000, 5, 5], [5, 3, 900], [5, 60, 3]], 3),
        ([[9000, 600, 5], [5, 3, 400], [0, 0, 0]], 1),  # the data outline only the model's second organ
    ],
)
def test_organs_in_one_image_need_few_patients(pixels, patients):
    rows = [CaseRow(group_id=str(patient)) for patient in range(patients)]
    for row in rows:
        row.pixels = np.array(pixels)
    output = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "la"))
    assert "lv and la look exchanged" in next(warn_of_exchanged_classes(rows, [output]))
