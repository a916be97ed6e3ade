"""A GPU fills a selection of frames up to a constant size, which must change no loss."""

import pytest
import torch

from medvid import create_loss
from medvid_core import OutputSpec
from medvid_standard.losses import frames

OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("background", "solid", "cystic"))
LOSSES = {
    "focal": ("focal", {"balance": "frequency"}),
    "tversky": ("tversky", {}),
    "recall": ("recall", {}),
    "boundary": ("boundary-ce", {}),
    "centres": ("structure", {"frames": "centre", "form": "intended"}),
    "edges": ("structure", {"frames": "all", "edge": "paper"}),
}


def compute(name, settings):
    """Return the counts, sums and gradients of a loss on sparse labels, with NaN in the frames that must not count."""
    torch.manual_seed(0)
    is_real, is_labelled = torch.ones(4, 3, dtype=torch.bool), torch.ones(4, 3, dtype=torch.bool)
    is_real[0, 2] = is_labelled[1, 1] = is_labelled[3] = False
    batch = {"mask": torch.randint(3, (4, 3, 6, 5)), "frame_real": is_real, "mask_labelled": is_labelled}
    outputs = {"mask": torch.randn(4, 3, 3, 6, 5), "edge": torch.randn(4, 3, 2, 6, 5)}
    for logits in outputs.values():
        logits[~(is_real & is_labelled)] = torch.nan
        logits.requires_grad_()
    loss = create_loss(name, (OUTPUT,), **settings)
    sums = loss(outputs, batch)
    sum(sums.values()).backward()
    return loss.counts(batch), sums, [logits.grad for logits in outputs.values() if logits.grad is not None]


@pytest.mark.parametrize("case", LOSSES)
def test_frames_that_fill_up_a_selection_do_not_count(monkeypatch, case):
    expected = compute(*LOSSES[case])
    for module in ("medvid_standard.losses.imbalanced", "medvid_vivim.losses.structure"):
        monkeypatch.setattr(f"{module}.select_frames", frames.pad_selection)
    torch.testing.assert_close(compute(*LOSSES[case]), expected)


def test_the_size_of_a_filled_selection_does_not_depend_on_the_labels():
    is_wanted = torch.tensor([[False, False], [False, True], [False, False]])
    selection = frames.pad_selection(is_wanted, most=3)
    assert selection.take(torch.arange(6.0).view(3, 2), fill=-1).tolist() == [3, -1, -1]
    assert selection.clips[0] == 1
