"""Matching a model's classes with those of other data: rules, conversions and units, without a network."""

import functools
import math
import shlex
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image

from medvid.evaluation.mapping.match import match
from medvid.settings.composition import resolve_config
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec

NAN = math.nan


def output(task, classes, name="label"):
    return OutputSpec(name=name, task=task, classes=tuple(classes.split()))


def masks(classes):
    return output("segmentation", classes, "mask")


def number(name, mean=None):
    return replace(output("regression", name, name), center=(mean,) if mean else (), scale=(1.0,) if mean else ())


def case(name="a", **fields):
    return Case(**{"case_id": name, "group_id": name, "frames": 3, "streams": {}, **fields})


def cases(name, values, units=None):
    rows = enumerate(zip(values, units or [{}] * len(values), strict=True))
    return [case(str(n), targets={name: value}, metadata=unit) for n, (value, unit) in rows]


@functools.cache
def composed(*words):
    return resolve_config(registry(), "unet", None, ["metrics=[auto]", *words])


def matched(ours, theirs, rules="", known=None, words=()):
    ours, theirs = (side if isinstance(side, tuple) else (side,) for side in (ours, theirs))
    index = Index(cases=tuple(known or [case()]), outputs=theirs)
    return match(ours, index, composed(f"evaluate.map=[{rules}]", *words))


def advised(ours, theirs, rules, known, refusal):
    """Be refused, and follow the advice."""
    with pytest.raises(ConfigError, match=refusal) as error:
        matched(ours, theirs, rules, known)
    text = str(error.value)
    return matched(ours, theirs, known=known, words=shlex.split(text[text.index('"evaluate.map') :]))


def converted(found, values, end=""):
    name = found.outputs[0].name + end
    return found.convert({name: torch.tensor(values, dtype=torch.float64)})[name].numpy().round(9).tolist()


def truths(found):
    return [each.targets.get(found.outputs[0].name) for each in found.cases]


def said(found):
    return "\n".join(found.record()["said"])


CAMUS, UDC = masks("background lv myo la"), masks("bg LV left_atrium ra rv")


@pytest.fixture
def drawn(tmp_path):
    """A mask of the values 0 to 4 and an unlabelled pixel, half as large as its frame."""
    Image.fromarray(np.uint8([[0, 1, 2, 3, 4, 9]])).save(tmp_path / "m.png")
    Image.new("L", (12, 2)).save(tmp_path / "v.png")
    video, mask = (Source(reader="frames", paths=(str(tmp_path / f"{name}.png"),)) for name in "vm")
    return case(
        frames=1, streams={"video": video, "mask": replace(mask, values=(0, 1, 2, 3, 4), ignore=9, options="resize")}
    )


def pixels(each):
    return read_case_masks(each, [0], (2, 12))[0][0, 0, ::2].tolist()


def test_the_same_classes_need_no_mapping():
    ef = number("ef", 55)
    assert matched((CAMUS, ef), (number("age"), ef, CAMUS), known=cases("ef", [30, 60])) is None


def test_what_one_side_lacks_is_background(drawn):
    found = matched(CAMUS, UDC, known=[drawn])
    assert found.outputs == (masks("background lv la"),)
    assert converted(found, [[0.1, 0.2, 0.3, 0.4]]) == [[0.4, 0.2, 0.4]]
    assert pixels(found.cases[0]) == [0, 1, 2, 0, 0, 255]
    assert pixels(found.restore_model_classes(found.cases[0])) == [0, 1, 3, 0, 0, 255]
    assert found.record()["outputs"]["mask"]["not_scored"] == {"model": ["myo"], "data": ["ra", "rv"]}


def test_probabilities_are_added_before_the_largest_is_taken():
    found = advised(CAMUS, masks("heart"), "heart:lv+myo", None, "one class cannot become two")
    assert (found.outputs, converted(found, [[0.4, 0.3, 0.3, 0]])) == ((masks("heart"),), [[0.6]])
    with pytest.raises(ConfigError, match="a prompt points at one class"):
        matched(CAMUS, masks("heart"), "lv+myo:heart", words=["evaluate.prompt=box"])


@pytest.mark.parametrize(("classes", "predicted"), [("atria", [[0.7]]), ("background atria", [[0.3, 0.7]])])
def test_a_coarser_model_merges_the_truth(drawn, classes, predicted):
    found = matched(masks(classes), UDC, "la+ra:atria, rv:-", [drawn])
    assert (pixels(found.cases[0]), converted(found, predicted)) == ([0, 0, 1, 1, 0, 255], predicted)


def test_epicardium_is_near_the_myocardium_unless_the_data_have_both():
    assert "define ~myo differently" in said(matched(CAMUS, masks("epicardium")))
    both = matched(CAMUS, masks("bg epicardium myo")).record()["outputs"]["mask"]["classes"]
    assert both == {"myo": {"model": ["myo"], "data": ["myo"], "approximate": False}}


@pytest.mark.parametrize(
    ("rules", "refusal"),
    [
        ("myoo:-", "'myoo' is unknown. Did you mean 'myo'"),
        ("data/myo:-", "'myo' is unknown"),
        ("myo:rvv", "both model and data have. Did you mean 'rv'"),
        ("myo:ra, myocardium:rv", "myo already has the rule myo:ra"),
        ("lv:-, la:-", "no class in common. Drop less"),
        ("mask:-", "no class in common"),
        ("lv", "write a:b"),
        ("lv@mm", "between a number and its unit"),
        ("~rv", "no class that both"),
    ],
)
def test_wrong_rules(rules, refusal):
    with pytest.raises(ConfigError, match=refusal):
        matched(CAMUS, UDC, rules)


def test_the_model_keeps_its_classes_and_strange_cases_are_left_out():
    ours, theirs = output("classification", "a2c a4c other"), output("classification", "4CH plax 2CH", "view")
    known = cases("view", [0, 1, 2, 1])
    found = matched(ours, theirs, known=known)
    assert (found.outputs, truths(found), found.record()["left_out"]) == ((ours,), [1, 0], ["1", "3"])
    assert converted(found, [0.1, 0.2, 0.7]) == [0.1, 0.2, 0.7]
    assert "excludes 2 videos (plax: 2)" in said(found)
    assert "one of a2c, a4c" in said(found)
    assert truths(matched(ours, theirs, "plax:other", known)) == [1, 2, 0, 2]
    with pytest.raises(ConfigError, match="no class that both"):
        matched(output("classification", "a2c a4c"), theirs, "plax:other", known)
    with pytest.raises(ConfigError, match=r"evaluate\.map merges all classes"):
        matched(ours, theirs, "a2c+a4c:other", known)
    with pytest.raises(DataError, match="No case is annotated"):
        matched(ours, theirs, known=known[1:2])


def test_merged_classes_of_a_study_keep_the_positive_class_of_the_data():
    found = matched(
        output("classification", "mild none severe"), output("classification", "none any"), "mild+severe:any"
    )
    assert found.outputs[0].classes == ("none", "any")
    assert converted(found, [[0.3, 0.4, 0.3]], ":clips") == [[0.4, 0.6]]
    assert converted(found, [[0.5, 0.5, 0.5]], ":weights") == [[0.5, 0.5]]


def test_numbers_as_names_and_rules_for_one_side():
    three, known = output("classification", "0 1 2"), cases("label", [0, 1, 2])
    assert truths(matched(three, three, "data/0:1, data/label/1:0", known)) == [1, 0, 2]
    assert truths(matched(three, three, "2:1", known)) == [0, 1, 1]  # YAML reads 2:1 as 121
    assert "numbers are matched for 0, 1:" in said(matched(three, output("classification", "0 1")))


def test_two_findings_are_not_matched_by_yes_and_no():
    ours, theirs = output("classification", "no yes", "stenosis"), output("classification", "yes no", "narrow")
    assert truths(advised(ours, theirs, "", cases("narrow", [0]), "no class in common")) == [1]


def test_grades_keep_the_common_cuts():
    ours, theirs = output("ordinal", "0 1+ 2+ 3+"), output("classification", "high low middle")
    known = cases("label", [0, 1, 2])
    found = matched(ours, theirs, "0+1+:low, 2+ + 3+ + middle:high", known)
    assert (converted(found, [0.9, 0.6, 0.2]), truths(found)) == ([0.6], [1, 0, 1])
    assert "cut as low | high" in said(found)
    assert truths(advised(ours, theirs, "0+1+:low, 2++3+:high", known, "also have middle")) == [1, 0]
    with pytest.raises(ConfigError, match="only neighbouring"):
        matched(ours, theirs, "0+2+:low")


def test_labels():
    known = cases("label", [(1, NAN, 0), (0, NAN, 1), (0, 0, NAN), (0, NAN, NAN)])
    found = matched(output("multilabel", "asd a b x"), output("multilabel", "c d ASD"), "a+b+c+d:any", known)
    assert converted(found, [0.1, 0.7, 0.6, 0.9]) == [0.1, 0.7]
    np.testing.assert_equal(truths(found), [(0, 1), (1, NAN), (NAN, 0)])


def test_frames_of_a_strange_class_are_unknown():
    ours, theirs = output("frame_classification", "cut clip wash"), output("frame_classification", "Wash sew work")
    found = matched(ours, theirs, "cut+clip:work", [case(frame_targets={"label": (0.0, 1.0, 2.0)})])
    np.testing.assert_equal(found.cases[0].frame_targets["label"], (1, NAN, 0))
    assert converted(found, [[0.3, 0.3, 0.4]]) == [[0.6, 0.4]]
    assert "excludes 1 frame (sew: 1)" in said(found)


def test_points():
    ours, theirs = output("points", "apex a b", "landmarks"), output("points", "b x tip", "points")
    marks = {0: ((1, 2), (3, 4), (5, 6)), 1: ((NAN, NAN), (3, 4), (NAN, NAN))}
    found = matched(ours, theirs, "tip:apex", [case(points={"points": marks})])
    assert found.cases[0].points["landmarks"] == {0: ((5, 6), (1, 2))}
    assert converted(found, [[[1, 1], [2, 2], [3, 3]]]) == [[[1, 1], [3, 3]]]
    with pytest.raises(ConfigError, match="cannot be merged"):
        matched(ours, theirs, "a:b")


@pytest.mark.parametrize(("name", "rules"), [("anomaly", ""), ("pause", "pause:stall"), ("pause", "pause+stall:x")])
def test_an_anomaly_under_another_name(name, rules):
    assert truths(
        matched(output("anomaly", "stall", "stall"), output("anomaly", name, name), rules, cases(name, [1]))
    ) == [1]


def test_numbers_are_found_in_any_output():
    ours = (output("regression", "edv mass ejection_fraction", "lv"), CAMUS)
    found = matched(ours, (number("EF"), number("lvedv_ml")), known=[case(targets={"EF": 50, "lvedv_ml": 120})])
    assert (truths(found), converted(found, [1, 2, 3])) == ([(120, 50)], [1, 3])
    assert "no match for mass. It is not tested" in said(found)
    assert "mask is not tested" in said(found)


def test_a_number_by_another_method_gets_limits_of_agreement():
    found = matched(number("ef"), (number("ef"), number("by_eye")), "data/ef:-, by_eye:~ef", words=["metrics=[mae]"])
    assert found.metrics == ["mae", "bland-altman"]


@pytest.mark.parametrize(
    ("ours", "name", "values", "units", "wanted"),
    [
        (number("ejection_fraction", 55), "ef", [0.3, 0.6], None, [30, 60]),
        (number("ef", 0.55), "ef", [30, 60], None, [0.3, 0.6]),
        (number("ivsd", 1), "septal_thickness", [11, 0.9], [{"unit": "MM"}, {"unit": "cm"}], [1.1, 0.9]),
        (number("gap_mm"), "gap", [1.5], [{"gap_unit": "cm"}], [15]),
        (number("gap_cm"), "gap_mm", [15], [{"unit": "ICU"}], [1.5]),
    ],
)
def test_units(ours, name, values, units, wanted):
    found = matched(ours, number(name), known=cases(name, values, units))
    assert np.ravel(truths(found)) == pytest.approx(wanted)
    assert "is converted from" in said(found)


@pytest.mark.parametrize(
    ("ours", "values", "units", "refusal", "wanted"),
    [
        (number("lvids", 3), [8.2, 8.8], None, "fit mm and cm", [0.82, 0.88]),
        (number("ivsd", 1), [1, 11], None, "fit mm and cm", [0.1, 1.1]),
        (number("gap"), [1, 11], [{"unit": "cm"}, {"unit": "mm"}], "model's unit is unknown", [1, 1.1]),
        (number("ivsd", 1), [1], [{"ivsd_unit": "centim."}], "cannot be converted", [1]),
    ],
)
def test_units_in_doubt(ours, values, units, refusal, wanted):
    found = advised(ours, ours, "", cases(ours.name, values, units), refusal)
    assert np.ravel(truths(found)) == pytest.approx(wanted)


def test_an_unknown_number_of_another_size_is_named_and_converted_by_rule():
    gap, known = number("gap", 2), [case(targets={"gap": 21}, history={"gap": ((0, 30),)})]
    assert "averages 21 here, but 2 in training" in said(matched(gap, gap, known=known))
    assert matched(gap, gap, "model/gap@cm, data/gap@mm", known).cases[0].history == {"gap": ((0, 3),)}
