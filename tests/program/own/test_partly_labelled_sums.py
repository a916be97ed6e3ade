"""Each term of a sum of losses is a mean over what is labelled for it, and learns nothing from the rest."""

import pytest
import torch
import torch.nn.functional as F

import medvid
from medvid.own.loss_sum import list_function_losses
from medvid.training.loss_module import MarginalLoss
from medvid_core.cases import UNLABELLED

MASK = medvid.OutputSpec(name="mask", task="segmentation", classes=("background", "a", "b"))
LABEL = medvid.OutputSpec(name="label", task="classification", classes=("a", "b"))
PHASE = medvid.OutputSpec(name="phase", task="frame_classification", classes=("a", "b"))


def own_entropy(logits, target):
    return F.cross_entropy(logits, target)


@pytest.fixture
def outputs():
    torch.manual_seed(0)
    shapes = {"mask": (3, 2, 3, 8, 8), "label": (3, 2), "phase": (3, 2, 2)}
    return {name: torch.randn(shape, requires_grad=True) for name, shape in shapes.items()}


@pytest.fixture
def batch():
    """The first case has one outlined frame, the second half of each frame but no label, and the third no masks."""
    mask = torch.randint(3, (3, 2, 8, 8), generator=torch.Generator().manual_seed(1))
    mask[0, 1] = UNLABELLED
    mask[1, :, :4] = UNLABELLED
    mask[2] = UNLABELLED
    return {
        "case_id": ["first", "second", "third"],
        "frame_real": torch.ones(3, 2, dtype=torch.bool),
        "mask": mask,
        "mask_labelled": torch.tensor([[True, False], [True, True], [False, False]]),
        "targets": {"label": torch.tensor([1, 0, 0])},
        "targets_present": {"label": torch.tensor([True, False, True])},
    }


def select_pixels(logits, mask):
    """Return the log-probabilities [N,K] and the classes [N] of the labelled pixels."""
    is_labelled = mask != UNLABELLED
    return logits.log_softmax(-3).movedim(-3, -1)[is_labelled], mask[is_labelled]


def compute_dice_loss(probabilities, classes):
    target = F.one_hot(classes, 3)
    return 1 - ((2 * (probabilities * target).sum(0) + 1e-5) / ((probabilities + target).sum(0) + 1e-5))[1:].mean()


def compute_mean(loss, *micro_batches):
    """Add the sums and counts of (outputs, batch) pairs as training does."""
    sums = [loss(outputs, batch) for outputs, batch in micro_batches]
    counts = [loss.counts(batch) for _, batch in micro_batches]
    return sum(sum(each[part] for each in sums) / max(1, sum(each[part] for each in counts)) for part in sums[0])


def select_clip(entries, index):
    if isinstance(entries, dict):
        return {key: select_clip(value, index) for key, value in entries.items()}
    return entries[index : index + 1]


def assert_same_loss(actual, expected, outputs):
    torch.testing.assert_close(actual, expected)
    inputs = list(outputs.values())
    gradients = [
        torch.autograd.grad(value, inputs, retain_graph=True, materialize_grads=True) for value in (actual, expected)
    ]
    torch.testing.assert_close(*gradients)


def test_unlabelled_frames_and_pixels_count_for_no_term(outputs, batch):
    loss = medvid.create_loss(["dice", ("cross-entropy", 2), (own_entropy, 0.5)], [MASK])
    clips = [select_pixels(outputs["mask"][index], batch["mask"][index]) for index in (0, 1)]
    dice = sum(compute_dice_loss(logarithms.exp(), classes) for logarithms, classes in clips) / 2
    entropy = F.nll_loss(*select_pixels(outputs["mask"], batch["mask"]))
    labelled_fraction = 2 / 3  # a function sees the other pixels of labelled frames as rightly predicted background
    expected = dice + 2 * entropy + 0.5 * labelled_fraction * entropy
    assert_same_loss(loss.mean(outputs, batch), expected, outputs)
    divided = [(select_clip(outputs, index), select_clip(batch, index)) for index in range(3)]
    assert_same_loss(compute_mean(loss, *divided), expected, outputs)


def test_a_class_that_a_case_does_not_annotate_is_background_for_every_term(outputs, batch):
    batch["mask"][0].masked_fill_(batch["mask"][0] == 2, 0)
    loss = medvid.create_loss(["dice", ("cross-entropy", 2), (own_entropy, 0.5)], [MASK])
    first, first_classes = select_pixels(outputs["mask"][0], batch["mask"][0])
    second, second_classes = select_pixels(outputs["mask"][1], batch["mask"][1])
    merged = first.exp() @ torch.tensor([[1.0, 0, 0], [0, 1, 0], [1, 0, 0]])
    dice = (compute_dice_loss(merged, first_classes) + compute_dice_loss(second.exp(), second_classes)) / 2
    entropy = (F.nll_loss(merged[:, :2].log(), first_classes) + F.nll_loss(second, second_classes)) / 2
    actual = compute_mean(MarginalLoss(loss, "mask", {"first": (2,)}), (outputs, batch))
    assert_same_loss(actual, dice + (2 + 0.5 * 2 / 3) * entropy, outputs)


def test_a_case_trains_only_the_outputs_that_it_has(outputs, batch):
    loss = medvid.create_loss([("cross-entropy", 2), ("by-task", 0.5)], [MASK, LABEL])
    of_masks = F.nll_loss(*select_pixels(outputs["mask"], batch["mask"]))
    of_labels = F.cross_entropy(outputs["label"][[0, 2]], torch.tensor([1, 0]))
    assert_same_loss(loss.mean(outputs, batch), 2 * of_masks + 2.5 * of_labels, outputs)

    divided = [(select_clip(outputs, index), select_clip(batch, index)) for index in range(3)]
    divided[1][1].update(targets={}, targets_present={})  # a batch lacks a target that none of its clips has
    assert_same_loss(compute_mean(loss, *divided), 2 * of_masks + 2.5 * of_labels, outputs)
    only_label = F.cross_entropy(outputs["label"][2:], torch.tensor([0]))
    assert_same_loss(loss.mean(*divided[2]), 2.5 * only_label, outputs)


def test_frames_without_a_label_and_padding_count_for_no_term(outputs, batch):
    batch["frame_real"][2, 1] = False
    batch["frame_targets"] = {"phase": torch.tensor([[1, 0], [0, 0], [1, 1]])}
    batch["frame_targets_present"] = {"phase": torch.tensor([[True, True], [False, False], [True, True]])}
    loss = medvid.create_loss(["cross-entropy", (own_entropy, 0.5)], [PHASE])
    entropy = F.cross_entropy(outputs["phase"][[0, 0, 2], [0, 1, 0]], torch.tensor([1, 0, 1]))
    assert_same_loss(loss.mean(outputs, batch), 1.5 * entropy, outputs)


@pytest.mark.parametrize("output", [LABEL, MASK])
def test_a_function_is_tried_on_a_batch_without_its_labels(outputs, batch, output):
    """Another term of the sum, such as a smoothness, may be all that has something to count in the trial's batch."""
    unlabelled = select_clip(batch, 2) | {"targets": {}, "targets_present": {}}
    (function,) = list_function_losses(medvid.create_loss(["cross-entropy", own_entropy], [output]))
    assert function.check(select_clip(outputs, 2), unlabelled, is_alone=False) == []
