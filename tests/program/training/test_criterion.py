"""No metric prefers a checkpoint because it leaves out the cases on which that checkpoint fails."""

import json
import math
from dataclasses import replace

import numpy as np
import pytest
import torch

import medvid
from medvid.components import build_metric
from medvid.own import specs
from medvid.testing.predictions import make_perfect_cases, make_random_cases, with_target_statistics
from medvid.training.criterion import count_failures
from medvid_core import Case, CaseMetric, Metric, MetricSpec, OutputSpec, plugins
from medvid_core.evaluation.scoring import CaseRow, _add_cross_case_values, summarise
from medvid_core.io import checkpoint
from medvid_core.metrics.base import compute_confusion_matrix
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.training import loop

MASKS = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "la"))
SPECS = {spec.name: spec for spec in plugins.registry().specs(MetricSpec)}
CLASSES = {"anomaly": ("anomaly",), "points": ("a_start", "a_end"), "frame_classification": ("background", "a")}


def draw(grown=0, classes=(1, 2)):
    """Return three masks of a ventricle that contracts, above an atrium."""
    masks, (y, x) = torch.zeros(3, 72, 48, dtype=torch.long), np.ogrid[:72, :48]
    for mask, radius in zip(masks, (11, 10, 8), strict=True):
        mask[((y - 28) / 2) ** 2 + (x - 24) ** 2 <= (radius + grown) ** 2] = 1 in classes
        mask[58 : 64 + grown, 20:28] = 2 * (2 in classes)
    return masks


def score_masks(metric, pairs):
    rows = []
    for predicted, true in pairs:
        certain = torch.nn.functional.one_hot(predicted, 3).movedim(-1, 1).float()
        columns = metric.per_frame(ScoredFrames(certain, true, torch.ones(3, dtype=torch.bool)))
        rows.append(CaseRow(metric.per_case({k: v.double().numpy() for k, v in columns.items()}), scored_frames=3))
        rows[-1].pixels = compute_confusion_matrix(true.numpy().ravel(), predicted.numpy().ravel(), 3)
    _add_cross_case_values(rows, [Case(case_id="a", group_id="a", frames=3, streams={})] * len(rows), [metric])
    return summarise(rows, [metric])


def judge(metric, cases, higher_is_better=False):
    """Return the criterion, such that less is better, and check that the reported values stay."""
    counting = count_failures(metric, higher_is_better)
    plain, summary = (
        score_masks(each, cases) if isinstance(each, Metric) else each.summarise(cases) for each in (metric, counting)
    )
    np.testing.assert_equal(summary, plain)
    return counting.criterion(summary) * (-1 if higher_is_better else 1)


@pytest.mark.parametrize("name", [name for name, spec in SPECS.items() if "segmentation" in spec.tasks])
def test_missing_a_hard_structure_never_pays(name):
    metric, higher = build_metric(SPECS[name], (MASKS,)), SPECS[name].higher_is_better
    rough, missed = (judge(metric, [(draw(), draw()), (hard, draw())], higher) for hard in (draw(1), draw(1, [2])))
    # the atrium's volume needs a scale, which these masks lack
    asks_only_for_false_alarms = "specificity" in name or name in ("empty-frames-marked", "false-alarms-a-minute")
    assert rough < missed or name == "atrial-volume" or asks_only_for_false_alarms


@pytest.mark.parametrize(
    ("name", "task"),
    [(name, task) for name, spec in SPECS.items() for task in spec.tasks if task != "segmentation"],
)
def test_an_answer_that_is_no_number_never_pays(name, task):
    output = with_target_statistics(OutputSpec(name="answer", task=task, classes=CLASSES.get(task, ("a", "b", "c"))))
    metric, higher = build_metric(SPECS[name], (output,)), SPECS[name].higher_is_better
    cases = make_random_cases(replace(output, task="regression") if task == "reconstruction" else output, 0)
    complete = judge(metric, cases, higher)
    assert abs(complete) == abs(metric.summarise(cases)[name])
    cases[1] = replace(cases[1], predicted={"answer": cases[1].predicted["answer"] * math.nan})
    assert not judge(metric, cases, higher) <= complete


def test_false_alarms_count_for_distances_but_not_for_metrics_of_present_classes():
    healthy = draw(classes=())
    clean, alarmed = ([(draw(1), draw()), (answer, healthy)] for answer in (healthy, draw()))
    hd95, present = (build_metric(SPECS[name], (MASKS,)) for name in ("hd95", "dice-present"))
    assert score_masks(hd95, clean)["hd95"] == judge(hd95, clean) < judge(hd95, alarmed)
    assert judge(present, clean, True) == judge(present, alarmed, True)


def test_a_rare_miss_is_better_than_poor_outlines_everywhere():
    hd95 = build_metric(SPECS["hd95"], (MASKS,))
    assert judge(hd95, [(draw(), draw())] * 9 + [(draw(0, [1]), draw())]) < judge(hd95, [(draw(6), draw())])


@pytest.mark.parametrize(("undefined", "fewest_pixels"), [(math.nan, 1), (math.inf, 1), (math.nan, 10)])
def test_an_unknown_metric_of_masks_is_charged_for_each_miss(undefined, fewest_pixels):
    class AreaError(Metric):
        name = "area"

        def per_frame(self, frames):
            predicted, true = ((each > 0).sum((1, 2)) for each in (frames.predicted, frames.mask))
            return {"area": torch.where(predicted < fewest_pixels, undefined, (predicted - true).abs())}

    answers = [[draw(), *[draw(0, ())] * misses, *[draw(1)] * (2 - misses)] for misses in range(3)]
    none, one, two = (judge(AreaError((MASKS,)), [(mask, draw()) for mask in masks]) for masks in answers)
    assert none < one < two


def test_a_late_alarm_is_better_than_none():
    output = OutputSpec(name="a", task="anomaly", classes=("a",))
    metric, (normal, easy, _, hard, *_) = build_metric(SPECS["detection-delay"], (output,)), make_perfect_cases(output)
    scores = hard.predicted["a"]
    late, none = (replace(hard, predicted={"a": each}) for each in (scores * np.roll(scores, 4), scores * 0))
    assert judge(metric, [normal, easy, late]) == 2
    assert judge(metric, [normal, easy, none]) == (len(scores) - scores.argmax()) / 2 > 2


def test_giving_up_on_a_number_or_a_case_does_not_pay():
    class LogError(CaseMetric):
        name = "log"

        def per_case(self, case):
            ratio = case.predicted["n"][1] / case.true["n"][1]
            return {"log": abs(math.log(ratio)) if ratio > 0 else math.nan}

    output = OutputSpec(name="n", task="regression", classes=("a", "b"))
    exact = make_perfect_cases(output)
    rough = [replace(case, predicted={"n": case.true["n"] + n % 3}) for n, case in enumerate(exact)]
    constant = [replace(case, predicted={"n": case.true["n"] * [1, 0]}) for case in exact]
    correlation = build_metric(next(s for s in SPECS.values() if s.name == "squared-correlation"), (output,))
    assert judge(correlation, rough, True) < judge(correlation, constant, True)
    assert judge(LogError((output,)), rough) < judge(LogError((output,)), [exact[0], *constant[1:]])


def mean_offset(predicted, true):
    """Average over the classes that were found, as the distances of MONAI do."""
    offsets = [(predicted == n).nonzero().float().mean(0) - (true == n).nonzero().float().mean(0) for n in (1, 2)]
    return torch.stack(offsets).norm(dim=1).nanmean()


def lowest_offset(predicted, true):
    """Raise an error if the atrium was not found."""
    return abs((predicted == 2).nonzero().max() - (true == 2).nonzero().max())


@pytest.mark.parametrize("function", [mean_offset, lowest_offset])
def test_a_function_is_charged_for_a_missed_class(function):
    with specs.register_temporarily("metric", "own-offset", function):
        metric = medvid.create_metric("own-offset", [MASKS])
        rough, missed = (judge(metric, [(draw(), draw()), (hard, draw())]) for hard in (draw(1), draw(0, [1])))
    assert rough < missed < 100


@pytest.mark.slow
def test_the_best_value_of_an_earlier_release_is_computed_again(vtus, tmp_path, monkeypatch):
    settings = ["preset=tiny", "train.epochs=3", "train.batch_size=8", "evaluate.overlays=0", "outputs=[Mask]"]
    run, step = medvid.StoredRun(tmp_path / "run"), loop.train_step
    with monkeypatch.context() as patch:
        patch.setattr(loop, "train_step", lambda session, *rest: (step(session, *rest)[0], session.state.best >= 0))
        with pytest.raises(KeyboardInterrupt):
            medvid.train("unet", vtus(), settings, out=run.path)
    tensors, header = checkpoint.read(run / run.LAST)
    checkpoint.write(run / run.LAST, tensors, header | {"state": header["state"] | {"best": 2.0}})
    (run / run.RECORD).write_text(json.dumps({k: v for k, v in run.record.items() if k != "counts_failures"}))
    assert header["state"]["best"] <= medvid.train(resume=run.path).record["best"]["value"] <= 1
