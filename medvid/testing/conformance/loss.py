"""Conformance tests of a loss, with random predictions for the clips of `medvid.testing.samples`.

A loss consists of named terms. For each it returns a sum and a count; training divides the two after adding them up
over micro-batches and processes. Each test runs for every loss of the plugin under test, and each of its tasks.
"""

import copy
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import pytest
import torch
from torch import Tensor

from medvid.testing.batches import (
    compute_total_loss,
    make_random_outputs,
    select_batch_clips,
    with_all_frames_labelled,
    with_other_padding,
    with_unlabelled_pixels,
    without_labels,
)
from medvid.testing.losses import RepeatableLoss, make_repeatable, select_supervised
from medvid.testing.models import ModelUnderTest
from medvid.testing.samples import make_sample
from medvid.testing.subject import get_plugin_under_test, make_test_outputs
from medvid.testing.worker import RunInSubprocess
from medvid_core.data.batches import collate
from medvid_core.data.cases import UNLABELLED, Batch
from medvid_core.errors import ConfigError
from medvid_core.losses.base import Loss, build_loss
from medvid_core.specs import LossSpec, OutputSpec, resolve
from medvid_core.tasks import task_of

pytestmark = pytest.mark.usefixtures("single_thread")

FRAMES = 4
SIZE = (32, 32)


@dataclass(frozen=True)
class LossUnderTest:
    """A loss with its default configuration, for one output.

    ``model`` is a model of the same plugin that uses this loss by default, if there is one. It provides any further
    outputs that the loss reads.
    """

    spec: LossSpec
    output: OutputSpec
    model: ModelUnderTest | None = None

    @cached_property
    def loss(self) -> Loss:
        """The loss. The test is skipped if it rejects the output, or if no network provides all outputs it reads."""
        try:
            raw_loss = build_loss(self.spec, resolve(self.spec.config)(), (self.output,))
        except ConfigError as error:
            pytest.skip(f"refuses this output: {error}")
        batch = self.batch()
        network = self.model.build() if self.model else None
        loss = make_repeatable(raw_loss, make_random_outputs(self.output, batch), batch, network)
        if loss is None:
            pytest.skip("it reads further outputs: to have it tried, name it in the recipe of a model that gives them")
        return loss

    def batch(self, num_real_frames: int = FRAMES) -> Batch:
        """Make two clips. With ``num_real_frames`` below `FRAMES`, their last frames are padding."""
        if self.model is None:
            return collate(
                [make_sample(n, self.output, FRAMES, SIZE, num_real_frames=num_real_frames) for n in range(2)]
            )
        frames = self.model.frames if self.model.spec.clip.fixed_frames else FRAMES
        num_padding_frames = FRAMES - num_real_frames
        return self.model.batch(2, frames, num_real_frames=max(1, frames - num_padding_frames))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Try every check on each loss, for each of its tasks."""
    subject = get_plugin_under_test(metafunc)

    def find_model(loss: LossSpec, output: OutputSpec) -> ModelUnderTest | None:
        for entry in subject.of_kind("model"):
            model = ModelUnderTest(subject.registry, entry, output)
            recipe = model.spec.recipe
            if loss.name in (recipe.get("loss"), recipe.get("loss.name")) and output.task in model.spec.tasks:
                return model
        return None

    losses = [
        LossUnderTest(entry.spec, output, find_model(entry.spec, output))
        for entry in subject.of_kind("loss")
        if isinstance(entry.spec, LossSpec)
        for task in entry.spec.tasks
        for output in make_test_outputs(task)
    ]
    ids = [f"{loss.spec.name}-{loss.output.task}-{len(loss.output.classes)}" for loss in losses]
    metafunc.parametrize("under_test", losses, ids=ids)


def _assert_close(left: dict[str, Tensor], right: dict[str, Tensor], context: str) -> None:
    assert left.keys() == right.keys(), f"{context}: terms {sorted(left)} and {sorted(right)}"
    for name in left:
        torch.testing.assert_close(
            left[name].float(), right[name].float(), rtol=1e-5, atol=1e-5, msg=lambda m: f"{context}: {m}"
        )


def test_parts_are_scalars_with_counts(under_test: LossUnderTest) -> None:
    """Each sum is a scalar with a count; some sum is differentiable, and no count is."""
    loss = under_test.loss
    batch = under_test.batch()
    counts = loss.counts(batch)
    sums = loss(make_random_outputs(under_test.output, batch), batch)
    assert counts.keys() >= sums.keys(), f"counts has {sorted(counts)}, the sums {sorted(sums)}"
    for name in sums:
        assert sums[name].shape == counts[name].shape == (), f"term {name!r} is not a scalar"
        assert not counts[name].requires_grad, f"the count of term {name!r} has a gradient"
    assert any(value.requires_grad for value in sums.values()), "the loss has lost its gradient"
    assert any(counts.values()), "the loss counts nothing in a batch where everything is annotated"


def test_batch_and_outputs_are_left_alone(under_test: LossUnderTest) -> None:
    """Computing the loss changes neither batch nor outputs, and counts stay the same."""
    loss = under_test.loss
    batch = under_test.batch()
    outputs = make_random_outputs(under_test.output, batch)
    before: Mapping[str, Any] = copy.deepcopy(batch)
    after: Mapping[str, Any] = batch
    outputs_before = {name: value.detach().clone() for name, value in outputs.items()}
    counts = loss.counts(batch)
    loss(outputs, batch)
    _assert_close(loss.counts(batch), counts, "counts before and after")
    for name, value in outputs_before.items():
        assert torch.equal(outputs[name], value), f"the loss changed the output {name!r}"
    for name, value in before.items():
        if isinstance(value, Tensor):
            assert torch.equal(after[name].nan_to_num(), value.nan_to_num()), f"the loss changed {name!r} in the batch"


def test_sums_and_counts_add_up(under_test: LossUnderTest) -> None:
    """A term is a sum with a count, not a mean. One that compares the clips of a batch only gets a warning."""
    loss = under_test.loss
    batch = under_test.batch()
    outputs = make_random_outputs(under_test.output, batch)

    def accumulate(*micro_batches: list[int]) -> dict[str, Tensor]:
        """Return each term as training computes it from micro-batches, given as lists of clip indices."""
        sums = []
        counts = []
        for clips in micro_batches:
            micro_batch = select_batch_clips(batch, clips)
            sums.append(loss({name: value[clips] for name, value in outputs.items()}, micro_batch))
            counts.append(loss.counts(micro_batch))
        return {
            term: torch.as_tensor(sum(row.get(term, 0) for row in sums) / sum(row.get(term, 0) for row in counts))
            for term in sums[0]
        }

    one_batch = accumulate([0, 1])
    two_micro_batches = accumulate([0], [1])
    doubled_batch = accumulate([0, 1, 0, 1])
    for term, value in one_batch.items():
        ratio = (doubled_batch[term] / value).item()  # 1 if both the sum and the count have doubled
        assert ratio != pytest.approx(0.5, 0.01), f"sums: term {term!r} is a mean, which its count would divide again"
        assert ratio != pytest.approx(2, 0.01), f"counts: that of term {term!r} does not grow with the batch"
        if not torch.allclose(two_micro_batches.get(term, value), value, rtol=1e-4, atol=1e-5, equal_nan=True):
            warnings.warn(
                f"The term {term!r} depends on train.accumulate and on the number of processes.", stacklevel=1
            )


def test_nothing_annotated_costs_nothing(under_test: LossUnderTest) -> None:
    """A term whose count is zero is zero, with finite gradients: no division by zero."""
    loss = under_test.loss
    batch = without_labels(under_test.batch())
    outputs = make_random_outputs(under_test.output, batch)
    counts = loss.counts(batch)
    sums = loss(outputs, batch)
    for name, value in sums.items():
        assert value.isfinite(), f"term {name!r} is {value.item()}"
        assert counts[name] > 0 or value == 0, f"term {name!r} has a count of zero, but its sum is {value.item()}"
    torch.autograd.backward(torch.stack(list(sums.values())).sum())
    gradient = outputs[under_test.output.name].grad
    assert gradient is None or gradient.isfinite().all(), "the gradient is not finite"


@pytest.mark.parametrize("scale", [1.0, 100.0])
def test_gradients_are_finite(under_test: LossUnderTest, scale: float) -> None:
    """Loss and gradients are finite, even for very confident predictions."""
    loss = under_test.loss
    batch = under_test.batch()
    outputs = make_random_outputs(under_test.output, batch, scale=scale)
    value = compute_total_loss(loss, outputs, batch)
    torch.autograd.backward(value)
    gradient = outputs[under_test.output.name].grad
    assert value.isfinite(), f"the loss is {value.item()}"
    assert gradient is not None, "no gradient reaches the output"
    assert gradient.isfinite().all(), "the gradient is not finite"


def test_padding_does_not_count(under_test: LossUnderTest) -> None:
    """Image, mask and prediction of padding frames do not matter."""
    loss = under_test.loss
    batch = with_all_frames_labelled(under_test.batch(num_real_frames=FRAMES - 1))
    outputs = make_random_outputs(under_test.output, batch)
    other_batch = with_other_padding(batch)
    other_outputs = dict(outputs)
    if task_of(under_test.output).belongs_to != "clip":
        name = under_test.output.name
        other_outputs[name] = outputs[name].detach().clone()
        other_outputs[name][~batch["frame_real"]] = 7.0
    _assert_close(loss.counts(batch), loss.counts(other_batch), "counts with other padding")
    _assert_close(loss(outputs, batch), loss(other_outputs, other_batch), "sums with other padding")


def test_frames_without_annotation_do_not_count(under_test: LossUnderTest) -> None:
    """In frames without annotation, the mask does not matter. Nor does the prediction, unless the loss says so."""
    if under_test.output.task != "segmentation":
        pytest.skip("this check applies only to segmentation")
    loss = under_test.loss
    batch = under_test.batch()
    name = under_test.output.name
    batch["mask_labelled"][:, 1::2] = False
    outputs = make_random_outputs(under_test.output, batch)
    other_batch = copy.deepcopy(batch)
    other_logits = outputs[name].detach().clone()
    other_batch["mask"][~batch["mask_labelled"]] = 0
    if not under_test.spec.unlabelled:
        other_logits[~batch["mask_labelled"]] = 7.0
    _assert_close(loss.counts(batch), loss.counts(other_batch), "counts with other masks")
    _assert_close(loss(outputs, batch), loss(outputs, other_batch), "sums with other masks")
    before = select_supervised(loss, loss(outputs, batch), batch)
    after = select_supervised(loss, loss({name: other_logits}, other_batch), batch)
    _assert_close(before, after, "sums with other masks")


def test_unlabelled_pixels_do_not_count(under_test: LossUnderTest) -> None:
    """The prediction at pixels marked 255 does not matter."""
    if under_test.output.task != "segmentation":
        pytest.skip("this check applies only to segmentation")
    if under_test.spec.unlabelled:
        pytest.skip("the loss learns from unlabelled pixels")
    loss = under_test.loss
    batch = with_unlabelled_pixels(under_test.batch())
    name = under_test.output.name
    outputs = make_random_outputs(under_test.output, batch)
    is_unlabelled = (batch["mask"] == UNLABELLED).unsqueeze(2)
    other_logits = torch.where(is_unlabelled, -outputs[name], outputs[name])
    before = select_supervised(loss, loss(outputs, batch), batch)
    after = select_supervised(loss, loss({name: other_logits}, batch), batch)
    _assert_close(before, after, "sums with other predictions there")


def test_right_costs_less_than_wrong(under_test: LossUnderTest) -> None:
    """A prediction that is right everywhere costs less than one that is wrong everywhere."""
    if under_test.output.task != "segmentation":
        pytest.skip("this check applies only to segmentation")
    loss = under_test.loss
    batch = under_test.batch()
    name = under_test.output.name
    num_classes = len(under_test.output.classes)
    mask = batch["mask"].unsqueeze(2)
    one_hot = mask == (1 if num_classes == 1 else torch.arange(num_classes).view(-1, 1, 1))
    logits = torch.where(one_hot, 8.0, -8.0)
    right_loss = compute_total_loss(loss, {name: logits}, batch)
    wrong_loss = compute_total_loss(loss, {name: -logits}, batch)
    assert right_loss < wrong_loss, (
        f"a right prediction costs {right_loss.item():.4f}, a wrong one {wrong_loss.item():.4f}"
    )


def _compute_counts(spec: LossSpec, output: OutputSpec, batch: Batch) -> dict[str, Tensor]:
    return RepeatableLoss(build_loss(spec, resolve(spec.config)(), (output,))).counts(batch)


def test_reaches_a_spawned_worker(under_test: LossUnderTest, spawned: RunInSubprocess) -> None:
    """Another process builds the loss from its spec, and counts the same."""
    loss = under_test.loss
    batch = under_test.batch()
    _assert_close(
        spawned(_compute_counts, under_test.spec, under_test.output, batch), loss.counts(batch), "counts there and here"
    )
