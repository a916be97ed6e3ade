"""Statements about chance hold in simulation, and so do the warnings that have a test of their own."""

from types import SimpleNamespace

import numpy as np
import pytest
from scipy import stats

from medvid.evaluation.analysis import calibration
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.shortcuts.find import find_shortcuts, list_shortcut_warnings
from medvid.evaluation.analysis.subgroup_gaps import estimate_subgroup_gaps
from medvid.evaluation.analysis.uncertainty import list_cases
from medvid.evaluation.findings import Finding
from medvid.prediction import agreement
from medvid.prediction.out_of_distribution import NEGLIGIBLE_DIFFERENCE, find_differing_aspects, fit_summary
from medvid.statistics.calibration import ece, ece_by_chance
from medvid.statistics.jackknife import compute_gain_p_value
from medvid_core import Case, OutputSpec, Source

from .simulated import Cohort, draw_noise, draw_patients, rate


def test_the_jackknife_is_the_t_test_of_patients():
    gains = np.array([0.3, 0.1, -0.05, 0.2, 0.4])
    expected = stats.ttest_1samp(gains, 0, alternative="greater").pvalue
    repeated = gains.repeat(4)
    assert compute_gain_p_value(np.arange(20) // 4, lambda indices: repeated[indices].mean()) == pytest.approx(expected)
    assert compute_gain_p_value(np.arange(5), lambda indices: 0.2) == 1 / 32
    assert compute_gain_p_value(np.arange(5), lambda indices: -0.2) == 1
    assert compute_gain_p_value(np.arange(5), lambda indices: 0.2 if 0 in indices else np.nan) == 1


@pytest.mark.parametrize("is_of_patients", [False, True])
def test_the_ece_by_chance_is_that_of_a_calibrated_model(is_of_patients):
    patients = np.arange(150) // 5
    reached, stated = [], []
    for seed in range(40):
        random = np.random.default_rng(seed)
        p = random.random(30)[patients]
        y = (random.random(30)[patients] if is_of_patients else random.random(150)) < p
        reached.append(ece(p, y))
        stated.append(
            ece_by_chance(p, calibration._find_patient_clusters(Finding("ill", 0, p, y, patients.astype(str))))
        )
    assert np.mean(stated) == pytest.approx(np.mean(reached), rel=0.12)


@pytest.mark.slow
def test_about_one_gap_in_twenty_excludes_zero_by_chance():
    def excludes_zero(random):
        cohort = Cohort(random, "dice", 40)
        cases = list_cases(cohort.score(0.6), ["dice"])
        first_other = int(np.sum(cohort.patients < 15))
        gap = estimate_subgroup_gaps(cases[:first_other], cases[first_other:], cohort.metrics, 200)["dice"]
        return not gap.low <= 0 <= gap.high

    assert 0.02 <= rate(excludes_zero, 150) <= 0.1


@pytest.mark.parametrize("metric", ["accuracy", "balanced-accuracy", "auroc"])
def test_a_p_value_that_cannot_fall_is_not_significant(metric):
    doubted = 0
    for seed in range(12):
        cohort = Cohort(np.random.default_rng(seed), metric, 7)
        first, second = (
            ModelScores(list_cases(cohort.score(skill), [metric]), cohort.metrics, cohort.directions, 128)
            for skill in (1, -0.3 * (seed % 3))
        )
        difference = first.estimate_differences(second)[metric]
        if "p cannot fall" in difference.note or "do not differ" in difference.note:
            doubted += 1
            assert difference.p_value >= 0.05
    assert doubted


def simulate_shortcuts(random, count, prevalence, strength):
    """Each patient has one class, and comes from the site of that class with the probability ``strength``."""
    classes = len(prevalence)
    labels = random.choice(classes, count, p=prevalence)
    sites = np.where(random.random(count) < strength, labels, random.integers(classes, size=count))
    source = Source(reader="video", paths=("a.mp4",))
    cases = [
        Case(
            case_id=str(number),
            group_id=str(patient),
            frames=8,
            streams={"video": source},
            targets={"label": int(labels[patient])},
            metadata={"site": f"site {sites[patient]}"},
        )
        for number, patient in enumerate(draw_patients(random, count))
    ]
    output = OutputSpec(name="label", task="classification", classes=tuple("abcd"[:classes]))
    shortcuts = find_shortcuts(cases, [output])
    assert all(shortcut.balanced_accuracy > shortcut.chance for shortcut in shortcuts)
    return list_shortcut_warnings(shortcuts)


@pytest.mark.parametrize(
    ("count", "prevalence", "strength", "seeds", "least", "most"),
    [
        (4, [0.5, 0.5], 0, 40, 0, 0.1),
        (30, [0.9, 0.1], 0, 150, 0, 0.08),
        (30, [0.25] * 4, 0, 40, 0, 0.1),
        (30, [1, 0], 1, 2, 0, 0),
        (40, [0.5, 0.5], 0.8, 10, 0.9, 1),
        (40, [0.25] * 4, 0.8, 10, 0.9, 1),
    ],
)
def test_a_shortcut_is_no_accident_and_beats_guessing(monkeypatch, count, prevalence, strength, seeds, least, most):
    monkeypatch.setattr("medvid.evaluation.analysis.shortcuts.columns.image_size", lambda source: (64, 64))
    assert least <= rate(lambda random: simulate_shortcuts(random, count, prevalence, strength), seeds) <= most


@pytest.mark.parametrize(
    ("count", "bias", "words", "least", "most"),
    [
        (6, 0, "on average", 0, 0.1),
        (30, 0, "on average", 0, 0.05),
        (30, 9, "too high", 0.9, 1),
        (30, -9, "low", 0.9, 1),
    ],
)
def test_a_bias_of_a_measurement_is_no_accident(monkeypatch, count, bias, words, least, most):
    name = "ejection_fraction_percent"
    monkeypatch.setattr(agreement, "read_pairs", lambda folder: folder.pairs)

    def is_warned(random):
        patients = draw_patients(random, count)
        errors = bias + 8 * draw_noise(random, patients)
        pairs = [(name, str(patient), 55, 55 + error) for patient, error in zip(patients, errors, strict=True)]
        checks = agreement.measure_agreement([SimpleNamespace(pairs=pairs)])
        assert bias or not agreement.find_biases(checks)
        return words in " ".join(agreement.warn_of_measurements(checks, [name]))

    assert least <= rate(is_warned) <= most


@pytest.mark.parametrize("count", [2, 6, 30])
@pytest.mark.parametrize(("shift", "least", "most"), [(0, 0, 0.05), (0.5, 0.95, 1)])
def test_only_other_videos_are_unlike_the_training_videos(count, shift, least, most):
    def is_unlike(random):
        patients = np.append(draw_patients(random, count), count)
        columns = {
            aspect: 0.03 * np.stack([draw_noise(random, patients) for _ in range(4)], 1)
            for aspect in NEGLIGIBLE_DIFFERENCE
        }
        *videos, new = ({aspect: values[n] for aspect, values in columns.items()} for n in range(len(patients)))
        summary = fit_summary(videos, list(map(str, patients[:-1])))
        return find_differing_aspects(summary, new | {"colour": new["colour"] + shift})

    assert least <= rate(is_unlike, 25) <= most
