"""Cross-entropy and focal loss of clips and frames, and the losses of several outputs."""

import math

import pytest
import torch
from torchvision.ops import sigmoid_focal_loss

from medvid import create_loss
from medvid.testing.batches import compute_total_loss, make_random_outputs
from medvid.testing.samples import make_sample
from medvid_core import ConfigError, OutputSpec
from medvid_core.data.batches import collate

TASKS = ("classification", "multilabel", "frame_classification", "instants", "ordinal", "anomaly")
MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "a", "b"))


def make_output(task, name="x"):
    return OutputSpec(name=name, task=task, classes=("a",) if task == "anomaly" else ("a", "b", "c"))


def make_batch(output):
    """Three clips with masks and the output's targets, whose last frame is padding."""
    return collate([make_sample(number, output, 6, (8, 8), num_real_frames=5) for number in range(3)])


def compute(name, output, **settings):
    batch = make_batch(output)
    return compute_total_loss(create_loss(name, [output], **settings), make_random_outputs(output, batch), batch).item()


@pytest.mark.parametrize("task", TASKS)
def test_cross_entropy_is_the_usual_loss_without_its_further_terms(task):
    output = make_output(task)
    plain = compute("by-task", output, smoothing=0, mil_smoothness=0, mil_sparsity=0)
    assert compute("cross-entropy", output) == pytest.approx(plain, rel=1e-6)


@pytest.mark.parametrize("task", TASKS)
def test_focal_is_cross_entropy_without_gamma_and_less_with_it(task):
    output = make_output(task)
    weights = (3.0, 0.5, 2.0)[: len(output.classes)]
    entropy = compute("cross-entropy", output, class_weights=weights)
    assert entropy != pytest.approx(compute("cross-entropy", output))
    assert compute("focal", output, gamma=0, alpha=weights) == entropy
    assert 0 < compute("focal", output, alpha=weights) < entropy


def compute_by_hand(name, task, logits, target, **settings):
    batch = {"frame_real": torch.ones(1, 3, dtype=torch.bool), "targets": {}, "frame_targets": {}}
    kind = "frame_targets" if task in ("frame_classification", "instants") else "targets"
    batch[kind] = {"x": torch.tensor([target])}
    return create_loss(name, [make_output(task)], **settings).mean({"x": torch.tensor([logits])}, batch).item()


def test_focal_of_a_clip_and_of_frames():
    logits = [0.0, math.log(3), 0.0]  # 0.2, 0.6, 0.2
    right, wrong = -(0.4**2) * math.log(0.6), -(0.8**2) * math.log(0.2)
    assert compute_by_hand("focal", "classification", logits, 1, alpha=(1, 3, 1)) == pytest.approx(3 * right)
    of_frames = compute_by_hand("focal", "frame_classification", [logits] * 3, [1.0, 1.0, 2.0])
    assert of_frames == pytest.approx((2 * right + wrong) / 3)
    # the event counts half on its frame and a quarter on either neighbour
    of_instants = compute_by_hand("focal", "instants", [logits] * 3, [0.0, 1.0, 0.0], alpha=(1, 3, 1))
    assert of_instants == pytest.approx((3 * right + 2 * wrong) / 3)


def test_focal_of_labels_and_of_grades_is_that_of_torchvision():
    logits = [0.3, -1.2, 2.0]
    losses = sigmoid_focal_loss(torch.tensor(logits), torch.tensor([1.0, 0.0, 0.0]), alpha=-1)
    assert compute_by_hand("focal", "multilabel", logits, [1.0, 0.0, math.nan]) == pytest.approx(losses[:2].mean())
    of_grade = compute_by_hand("focal", "ordinal", logits[:2], 1, alpha=(1, 3, 1))
    assert of_grade == pytest.approx(3 * losses[:2].sum())


@pytest.mark.parametrize("name", ["cross-entropy", "focal"])
def test_earlier_stages_are_trained(name):
    output = make_output("frame_classification")
    batch = make_batch(output)
    last, first = (make_random_outputs(output, batch, seed)["x"] for seed in (0, 1))
    loss = create_loss(name, [output])
    expected = compute_total_loss(loss, {"x": last}, batch) + compute_total_loss(loss, {"x": first}, batch)
    torch.testing.assert_close(compute_total_loss(loss, {"x": last, "x/stage0": first}, batch), expected)


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("auto", {"mask/dice", "mask/cross_entropy", "second/dice", "second/cross_entropy", "dice"}),
        ("cross-entropy", {"mask/cross_entropy", "second/cross_entropy", "dice/cross_entropy"}),
        ("focal", {"mask/focal", "second/focal", "dice/focal"}),
    ],
)
def test_the_losses_of_masks_and_labels_add_up(name, parts):
    """The label is named like a part of the masks' loss."""
    label = make_output("classification", "dice")
    outputs = (MASK, label, OutputSpec(name="second", task="segmentation", classes=("a",)))
    batch = make_batch(label)
    predicted = {output.name: make_random_outputs(output, batch)[output.name] for output in outputs}
    loss = create_loss(name, outputs)
    assert loss(predicted, batch).keys() == loss.counts(batch).keys() == parts
    expected = sum(compute_total_loss(create_loss(name, [output]), predicted, batch) for output in outputs)
    torch.testing.assert_close(compute_total_loss(loss, predicted, batch), expected)


@pytest.mark.parametrize("name", ["auto", "cross-entropy", "focal"])
def test_labels_do_not_train_a_score_that_is_an_error_beside_masks(name):
    network = torch.nn.Linear(1, 1)
    network.scores_error = True
    with pytest.raises(ConfigError, match="Set loss=normal-only"):
        create_loss(name, [MASK, make_output("anomaly")]).check_training(network, [])


def test_settings_that_do_not_fit_a_label_are_refused():
    label = [make_output("classification")]
    with pytest.raises(ConfigError, match=r"loss.alpha has 2 values for the 3 classes of 'x'"):
        create_loss("focal", label, alpha=(1, 2))
    with pytest.raises(ConfigError, match=r"loss.class_weights has 2 values for the 3 classes of 'x'"):
        create_loss("cross-entropy", label, class_weights=(1, 2))
    with pytest.raises(ConfigError, match=r"counts pixels, and 'x' is no mask. Set loss.balance=alpha"):
        create_loss("focal", label, balance="frequency")
