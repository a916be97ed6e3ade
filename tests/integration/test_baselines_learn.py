"""Every baseline learns a few clips by heart that differ in plain sight; one that cannot is beaten by anything.

Loss and learning rate are those of the tiny preset. What counts is the answer in evaluation mode: a network that
normalises its own answers can bring its loss down and still be wrong.
"""

import pytest
import torch
from torch import Tensor

from medvid import create_metric
from medvid.testing.batches import compute_total_loss, run_without_gradients
from medvid.testing.models import ModelUnderTest
from medvid.testing.subject import make_test_outputs
from medvid_core import create_model, plugins
from medvid_core.data.cases import Batch
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.specs import OutputSpec

BASELINES = {
    "unet": {},
    "cnn": {},
    "cnn-gru": {},
    "cnn-transformer": {},
    "cnn-tcn": {},
    "r2plus1d": {},
    "snn": {},
    "cnn-snn": {},
    "cnn-lstm": {},
    "attention-branch": {},
    "cross-attention": {},
    "two-stream rgb": {"inputs": ("rgb",)},
    "two-stream flow": {"inputs": ("flow",)},
    "two-stream concat": {"fusion": "concat"},
    "two-stream 2d": {"trunk": "resnet18", "width": 64, "blocks": ()},
}
"""A model, with a word for its settings where it has some."""

STEPS, MASK_STEPS, EVERY = 600, 80, 20
"""At most so many; the U-Net that normalised its answers took more than 100 for masks."""

RADII = (0.0, 0.1, 0.25, 0.4)
"""Of what is to be segmented, in widths of the picture: how much of it there is, the network has to say itself."""


def baselines() -> list:
    """Each baseline that is installed, with each of its tasks; all but the first task are slow."""
    registry = plugins.registry()
    installed = {entry.spec.name: entry for entry in registry.provided["model"]}
    found = []
    for label, settings in BASELINES.items():
        name = label.split()[0]
        for number, task in enumerate(installed[name].spec.tasks if name in installed else ()):
            for output in make_test_outputs(task):
                model = ModelUnderTest(registry, installed[name], output)
                marks = [pytest.mark.slow] if number or "trunk" in settings else []
                found.append(pytest.param(model, settings, id=f"{label}-{task}-{len(output.classes)}", marks=marks))
    return found


def with_discs(batch: Batch, classes: int) -> Batch:
    """Draw a bright disc of another size into each clip, none into the first, and a brighter one in it if asked to."""
    video = batch["video"]
    y, x = torch.meshgrid(*(torch.linspace(-0.5, 0.5, size) for size in video.shape[-2:]), indexing="ij")
    mask = torch.stack([sum((x.hypot(y) < r / n).long() for n in range(1, classes)) for r in RADII])
    mask = mask[:, None].expand(batch["mask"].shape)
    noise = torch.randn(video.shape, generator=torch.Generator().manual_seed(0))
    return {**batch, "mask": mask, "video": mask[:, :, None] + 0.2 * noise}


def solved(output: OutputSpec, answer: Tensor, batch: Batch) -> bool:
    """Whether raw answers are right: every class, numbers nearest to their own truth, masks to a Dice of 0.9.

    Numbers cannot be told closer: in evaluation PyTorch's batch normalisation divides by the unbiased variance, which
    of four clips is a third larger than that in training.
    """
    if output.task == "segmentation":
        chances = answer.sigmoid() if len(output.classes) == 1 else answer.softmax(2)
        frames = ScoredFrames(*(part.flatten(0, 1) for part in (chances, batch["mask"], batch["mask_labelled"])))
        return create_metric("dice", (output,)).per_frame(frames)["dice"].min().item() > 0.9
    of_frames = output.task in ("frame_classification", "anomaly", "instants")
    truth = batch["frame_targets" if of_frames else "targets"][output.name]
    known = batch["frame_targets_present" if of_frames else "targets_present"][output.name]
    if output.task == "instants":  # neighbours share an instant's target, so its frame only has to stand out
        chances = answer.softmax(-1)[..., 1:].max(-1)
        is_instant = known & (truth > 0)
        has_class = (chances.indices[is_instant] + 1 == truth[is_instant]).all()
        return bool(has_class and chances.values[is_instant].min() > chances.values[known & ~is_instant].max())
    if output.task.endswith("classification"):
        answer = answer.argmax(-1)
    elif output.task == "ordinal":
        answer = (answer > 0).sum(-1)
    elif output.task != "regression":
        answer = answer > 0
    return torch.allclose(answer[known].double(), truth[known].double().view_as(answer[known]), rtol=0, atol=0.4)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize(("model", "settings"), baselines())
def test_a_baseline_learns_a_few_clips_by_heart(model, settings):
    output, steps = model.output, STEPS
    torch.manual_seed(0)
    network = create_model(model.spec.name, outputs=(output,), preset="tiny", **settings)
    batch, loss = model.batch(len(RADII)), model.loss()
    if output.task == "segmentation":
        batch, steps = with_discs(batch, max(2, len(output.classes))), MASK_STEPS
    # that of the two-stream networks is for their 3D trunks
    lr = 1e-3 if "trunk" in settings else model.spec.presets["tiny"].get("optimizer.lr", 1e-2)
    optimizer = torch.optim.Adam([p for p in network.parameters() if p.requires_grad], lr)
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        torch.autograd.backward(compute_total_loss(loss, network.train()(batch), batch))
        optimizer.step()
        if step % EVERY == 0 and solved(output, run_without_gradients(network.eval(), batch)[output.name], batch):
            return
    pytest.fail(f"after {steps} steps with the learning rate {lr:g} it still is wrong about the clips it learns")
