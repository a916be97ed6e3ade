"""The conformance kit lets a loss learn from unlabelled frames if, and only if, it declares that."""

from contextlib import nullcontext

import pytest

from medvid.testing.conformance import loss as checks
from medvid.testing.subject import iterate_references
from medvid_core import LossSpec, OutputSpec

MASK = OutputSpec(name="mask", task="segmentation", classes=("lesion",))


class Doubt:
    def __init__(self, config, outputs):
        self.name = outputs[0].name

    def counts(self, batch):
        return {"doubt": batch["frame_real"].sum()}

    def __call__(self, outputs, batch):
        p = outputs[self.name].sigmoid()
        return {"doubt": (p * (1 - p)).mean((2, 3, 4))[batch["frame_real"]].sum()}


@pytest.mark.parametrize("is_declared", [True, False])
def test_predictions_in_unlabelled_frames_may_count_if_that_is_declared(is_declared):
    spec = LossSpec(name="doubt", tasks=("segmentation",), build=f"{__name__}:Doubt", unlabelled=is_declared)
    assert dict(iterate_references(spec)).keys() == {"config", "build"}
    with nullcontext() if is_declared else pytest.raises(AssertionError, match="sums with other masks"):
        checks.test_frames_without_annotation_do_not_count(checks.LossUnderTest(spec, MASK))
