"""A loss or metric is called only in a form in which it gives the known answers."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import medvid
from medvid import OutputSpec
from medvid.own import specs
from medvid.own.loss_forms import LossProbe, check_loss, choose_form
from medvid.own.metric_forms import MetricCall

ONE = OutputSpec(name="mask", task="segmentation", classes=("a",))
THREE = OutputSpec(name="mask", task="segmentation", classes=("background", "a", "b"))
LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))
SIZE = OutputSpec(name="size", task="regression", classes=("size",))


def draw_square(left):
    mask = torch.zeros(16, 16, dtype=torch.long)
    mask[2:6, left : left + 4] = 1
    return mask


def dice(predicted, true, axes):
    return ((2 * (predicted * true).sum(axes) + 1e-6) / ((predicted + true).sum(axes) + 1e-6)).mean()


@pytest.mark.parametrize(
    "metric",
    [
        lambda predicted, true: dice(predicted.flatten(1), true.flatten(1), 1),
        lambda predicted, true: dice(predicted, true, (1, 2)),
        lambda predicted, true: dice(predicted, true, (2, 3)),
        lambda predicted, true: dice(predicted[:, 0], true[:, 0], None),
        lambda predicted, true: dice(predicted, true, None),
    ],
)
def test_dice_scores_whole_masks_for_whichever_axes_it_is_written(metric):
    call, true = MetricCall(metric, ONE), draw_square(2)
    values = [call(predicted[None].float(), true) for predicted in (true, 0 * true, draw_square(9), draw_square(4))]
    assert values == pytest.approx([1, 0, 0, 0.5], abs=1e-5)


def test_a_metric_that_means_rows_or_columns_gets_the_mask():
    predicted, true = draw_square(14)[None].float(), draw_square(2)
    assert MetricCall(lambda a, b: (a.any(0).sum() - b.any(0).sum()).abs(), ONE)(predicted, true) == 2
    assert MetricCall(lambda a, b: (a.sum(1) - b.sum(1)).abs().float().mean(), ONE)(predicted, true) == 0.5


@pytest.mark.parametrize("output", [ONE, THREE])
@pytest.mark.parametrize(
    "metric",
    [
        lambda predicted, true: (predicted.sum(0) - true.sum(0)).abs().float().mean(),
        lambda predicted, true: (predicted.sum(0) - true.sum(0)).abs().sum(),
        lambda predicted, true: (predicted.sum(0) - true.sum(0)).abs().max(),
        lambda predicted, true: (predicted.sum(0) - true.sum(0)).float().mean(),
        lambda predicted, true: (predicted.float().mean(0) - true.float().mean(0)).abs().mean(),
        lambda predicted, true: (predicted != true).sum(0).float().mean(),
        lambda predicted, true: dice(predicted > 0, true > 0, 0),
    ],
)
def test_a_metric_of_columns_gets_the_mask(metric, output):
    predicted, true = draw_square(14).roll(1, 0) + draw_square(3).roll(2, 0), draw_square(2)
    probabilities = F.one_hot(predicted, max(2, len(output.classes))).movedim(-1, 0)[-len(output.classes) :].float()
    assert MetricCall(metric, output)(probabilities, true) == pytest.approx(float(metric(predicted, true)))


def test_a_sum_of_dice_over_a_batch_scores_whole_masks():
    call = MetricCall(lambda a, b: sum(dice(one, other, None) for one, other in zip(a, b, strict=True)), ONE)
    assert call(draw_square(4)[None].float(), draw_square(2)) == pytest.approx(0.5)


def test_an_unknown_metric_for_batches_is_refused_and_the_advice_works():
    def area_error(predicted, true):
        return (predicted - true).flatten(1).sum(1).abs().float().mean()

    with pytest.raises(medvid.ConfigError, match="'area_error' seems to be written for a batch"):
        MetricCall(area_error, ONE)
    advised = MetricCall(lambda predicted, true: area_error(predicted[None], true[None]), ONE)
    assert advised(draw_square(14)[None].float(), draw_square(2)) == 8


@pytest.mark.parametrize(
    ("metric", "output", "wanted"),
    [
        (lambda logits, true: dice(logits.sigmoid(), true, None), ONE, 0.5),
        (lambda logits, true: dice(logits.argmax(1), true, (1, 2)), ONE, 0.5),
        (lambda logits, true: dice(logits.argmax(1) == 1, (true == 1).long(), None), THREE, 0.5),
        (lambda logits, true: dice(logits.softmax(1)[:, 1], true == 1, None), THREE, 0.5),
        (lambda logits, true: (logits.argmax(1) == true).float().mean(), THREE, 15 / 16),
        (lambda logits, true: (logits.argmax(0) == true).float().mean(), THREE, 15 / 16),
    ],
)
def test_a_metric_with_its_own_activation_gets_logits(metric, output, wanted):
    probabilities = F.one_hot(draw_square(4), max(2, len(output.classes))).movedim(-1, 0)[-len(output.classes) :]
    call = MetricCall(metric, output)
    assert call(probabilities.float(), draw_square(2)) == pytest.approx(wanted, abs=1e-5)
    assert call.higher_is_better


@pytest.mark.parametrize(
    "metric",
    [
        lambda predicted, true: (predicted - true).abs().mean(),
        lambda predicted, true: (predicted.squeeze() - true).abs().mean(),
        lambda predicted, true: (predicted[:, 0] - true).abs().mean(),
        lambda predicted, true: (predicted - true.flatten()).abs().mean(),
        lambda predicted, true: np.corrcoef(predicted, true)[0, 1],
        lambda predicted, true: predicted.mean() - true.mean(),
    ],
)
def test_a_metric_of_one_number_compares_each_case_with_its_own_label(metric):
    true = torch.tensor([[10.0], [30.0], [70.0]])
    assert MetricCall(metric, SIZE)(true + 1, true) == pytest.approx(1, abs=1e-5)


def test_a_binary_overlap_is_refused_for_several_classes():
    with pytest.raises(medvid.ConfigError, match=r"gives 1\.67 for a perfect prediction"):
        MetricCall(lambda predicted, true: dice(predicted, true, None), THREE)
    assert MetricCall(lambda predicted, true: dice(predicted == 2, true == 2, None), THREE).higher_is_better


def test_probabilities_or_decisions_are_given_only_if_the_choice_is_clear():
    probabilities, true = torch.tensor([[0.4, 0.6], [0.7, 0.3], [0.8, 0.2]]), torch.tensor([1, 1, 0])
    with pytest.raises(medvid.ConfigError, match=r"predicted\.argmax\(1\)"):
        MetricCall(lambda predicted, true: (predicted * true).sum() / true.sum(), LABEL)
    advised = MetricCall(lambda predicted, true: (predicted.argmax(1) * true).sum() / true.sum(), LABEL)
    assert advised(probabilities, true) == 0.5
    named = MetricCall(lambda probability, true: (probability * true).sum() / true.sum(), LABEL)
    assert named(probabilities, true) == pytest.approx(0.45)
    entropy = MetricCall(lambda predicted, true: torch.special.entr(predicted).sum(-1).mean(), LABEL)
    assert entropy(probabilities, true) == pytest.approx(0.5948, abs=1e-4)
    signs = OutputSpec(name="signs", task="multilabel", classes=("a", "b"))
    accuracy = MetricCall(lambda predicted, true: (predicted == true).float().mean(), signs)
    assert accuracy(probabilities, probabilities.round()) == 1


def test_a_loss_is_not_called_in_a_form_that_broadcasts():
    def compute(function):
        with specs.register_temporarily("loss", "own-trial", function):
            batch = {"video": torch.zeros(2, 1, 3, 2, 2), "targets": {"size": torch.tensor([1.0, 5.0])}}
            return medvid.create_loss("own-trial", [SIZE]).mean({"size": torch.tensor([[2.0], [5.0]])}, batch)

    assert compute(lambda x, y: F.mse_loss(x.squeeze(1), y)) == compute(F.mse_loss) == 0.5
    with pytest.raises(medvid.ConfigError, match=r"broadcast.*logits \[N,1\] and a target \[N,1\]"):
        compute(lambda x, y: (x - y.flatten()).square().mean())


def test_a_score_is_refused_as_a_loss():
    probe = LossProbe(lambda logits, target: dice(logits.sigmoid(), target, None), (1, 8, 8))
    with pytest.raises(medvid.ConfigError, match="return 1 - score"):
        check_loss(probe, choose_form(probe))
