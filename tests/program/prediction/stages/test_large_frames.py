"""Masks and counts that are made frame by frame, in bytes, are those of the plain computation."""

import numpy as np
import pytest
import torch

from medvid.prediction import upsampling
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.windows import Windows
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.batches import expand_batch
from medvid_core.data.cases import Case, Source
from medvid_core.data.geometry import make_crop_affine, resample_to_source
from medvid_core.data.loader import ClipPlan
from medvid_core.evaluation import masks as scored_masks
from medvid_core.metrics.base import Metric, compute_confusion_matrix
from medvid_core.metrics.pixels import count_values
from medvid_core.metrics.scored_frames import ScoredFrames, to_classes
from medvid_core.runtime.transfers import look_ahead
from medvid_core.specs import ClipSpec


def plain_classes(values):
    return (values[:, 0] > 0.5).long() if values.shape[1] == 1 else values.argmax(1)


@pytest.mark.parametrize("threads", [1, 2])
def test_masks_are_those_of_argmax_with_its_ties(threads, request):
    if threads == 2:
        request.getfixturevalue("two_threads")
    rng = np.random.default_rng(0)
    for trial in range(90):
        count, size = (1, 2, 3, 4, 13)[trial % 5], tuple(rng.integers(4, 24, 2).tolist())
        source = tuple(rng.integers(8, 160, 2).tolist())
        # few levels give exact ties; the last bit, those that rounding decides
        levels = rng.choice([0.3, 0.5, np.nextafter(np.float32(0.5), 1), 0.7], (2, count, *size)).astype(np.float32)
        if trial % 7 == 0:
            levels[rng.random(levels.shape) < 0.05] = np.nan
        box = Box(0, 0, *source) if trial % 3 else Box(1, 2, source[0] - 3, source[1] - 2)
        affine = make_crop_affine(box, size)
        if trial % 11 == 0:
            affine[0, 1] = 0.1
        maps = torch.from_numpy(levels)
        before = maps.clone()
        values = resample_to_source(maps, affine, source)
        wanted = plain_classes(values)
        found = np.stack([mask for _, mask in FrameBlock([0, 1], maps, affine, source).masks()])
        assert found.dtype == np.uint8
        np.testing.assert_array_equal(found, wanted, f"trial {trial}")
        assert torch.equal(to_classes(values), wanted)
        assert torch.equal(ScoredFrames(values, wanted, torch.ones(2, dtype=torch.bool)).predicted, wanted)
        np.testing.assert_array_equal(maps, before)


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 2])
def test_masks_computed_along_outlines_are_the_same(threads, request, monkeypatch):
    if threads == 2:
        request.getfixturevalue("two_threads")
    monkeypatch.setattr(upsampling, "_MAX_BOUNDARY_FRACTION", 1)
    rng, along_outlines = np.random.default_rng(1), 0
    for trial in range(60):
        count, size = (1, 2, 3, 4, 7)[trial % 5], tuple(rng.integers(2, 44, 2).tolist())
        source = tuple(rng.integers(135, 330, 2).tolist())
        blobs = torch.from_numpy(rng.normal(size=(1, count, 4, 4)).astype(np.float32))
        # from sharp outlines to maps so flat that rounding decides nearly everywhere
        logits = torch.nn.functional.interpolate(blobs, size, mode="bicubic") * (30, 2, 1e-3, 1e-6)[trial % 4]
        logits = logits.round() if trial % 3 == 0 else logits
        maps = logits.sigmoid() if count == 1 else logits.softmax(1)
        affine = make_crop_affine(Box(0, 0, *source), size)
        wanted = plain_classes(resample_to_source(maps, affine, source))
        np.testing.assert_array_equal(FrameBlock([0], maps, affine, source).classes(0)[None], wanted, f"trial {trial}")
        along_outlines += upsampling._upsample_along_boundaries(maps[0], source) is not None
    assert along_outlines > 45


@pytest.mark.parametrize("count", [2, 20, 21, 256])
def test_counts(count):
    values = np.random.default_rng(count).integers(256, size=(700, 600), dtype=np.uint8)
    np.testing.assert_array_equal(count_values(values, count), np.bincount(values.ravel())[:count])


@pytest.mark.parametrize("name", ["predicted", "mask", "valid"])
@pytest.mark.parametrize("how", ["assigned", "overridden"])
def test_counts_follow_what_a_metric_puts_in_place_of_an_attribute(name, how):
    given = torch.ones(1, 1, 2, 3), torch.ones(1, 2, 3, dtype=torch.long), torch.ones(1, dtype=torch.bool)
    frames = ScoredFrames(*given)
    value = torch.zeros_like(getattr(frames, name))
    if how == "assigned":
        setattr(frames, name, value)
    else:
        frames = type("Cleaned", (ScoredFrames,), {name: property(lambda self: value)})(*given)
    wanted = {"predicted": [0, 0, 6, 0], "mask": [0, 6, 0, 0], "valid": [0, 0, 0, 0]}[name]
    assert frames.confusion.flatten().tolist() == wanted


def drawn(source, frames):
    """Masks of 30 x 40 with five classes and unlabelled pixels; frame 3 has only those."""
    masks = np.stack([np.random.default_rng(frame).choice([0, 1, 2, 4, 255], (30, 40)) for frame in frames])
    masks[np.equal(frames, 3)] = 255
    return masks.astype(np.uint8)


class Seen(Metric):
    thread_safe = True

    def __init__(self, name, every_frame):
        self.name, self.every_frame, self.most = name, every_frame, 0

    def per_frame(self, frames):
        assert frames.mask.dtype == frames.predicted.dtype == torch.int64
        self.most = max(self.most, len(frames.mask))
        return {self.name: torch.tensor(frames.indices), f"{self.name}/tp": frames.confusion[:, 0, 0]}


@pytest.mark.parametrize("every_frame", [False, True])
def test_a_block_is_scored_in_parts(every_frame, monkeypatch):
    source = Source(reader=f"{__name__}:drawn", values=(0, 1, 2, 3, 4), ignore=255)
    monkeypatch.setattr("medvid_core.data.readers.resolve", lambda name: drawn)
    case = Case(case_id="a", group_id="a", frames=8, streams={"mask": source}, labelled=(0, 2, 3, 4, 5, 7))
    maps = torch.randn(8, 5, 8, 8, generator=torch.Generator().manual_seed(0)).softmax(1)
    block = FrameBlock(list(range(8)), maps, make_crop_affine(Box(0, 0, 30, 40), (8, 8)), (30, 40))
    metrics = [Seen("annotated", False), Seen("all", True)][: 1 + every_frame]
    scorer = scored_masks.FrameScorer(case, metrics, 5, "source", prompted_frames={0}, max_chunk_pixels=2 * 30 * 40)
    tally = scored_masks.MaskScores.concatenate(5, list(scorer.score(block)))
    scored = [2, 4, 5, 7]
    true, predicted = drawn(source, scored), resample_to_source(maps, block.affine, (30, 40)).argmax(1)[scored].numpy()
    assert (tally.frames, tally.frames_per_class.tolist()) == (4, [4, 4, 4, 0, 4])
    np.testing.assert_array_equal(tally.pixels, compute_confusion_matrix(true[true != 255], predicted[true != 255], 5))
    np.testing.assert_array_equal(tally.columns["annotated/tp"], ((true == 1) & (predicted == 1)).sum((1, 2)))
    assert tally.columns["annotated"].tolist() == scored
    assert not every_frame or tally.columns["all"].tolist() == list(range(8))
    assert max(metric.most for metric in metrics) == 2


@pytest.mark.parametrize("padding", ["zero", "repeat"])
@pytest.mark.parametrize(("frames", "stride", "overlap"), [(13, 2, 0), (7, 3, 0), (10, 1, 2)])
def test_a_batch_reads_each_frame_once(frames, stride, overlap, padding, monkeypatch):
    asked = []

    def read(source, numbers):
        asked.append(list(numbers))
        return drawn(source, numbers)

    monkeypatch.setattr("medvid_core.data.readers.resolve", lambda name: read)
    streams, targets = {"video": Source(reader="frames_of:test")}, {"phase": tuple(range(frames))}
    case = Case(case_id="a", group_id="a", frames=frames, streams=streams, frame_targets=targets)
    clip = ClipConfig(frames=4, stride=stride, overlap=overlap, size=(8, 8), padding=padding)
    windows = Windows(ClipPlan(clip, ClipSpec(frames=4, size=(8, 8))), 4, torch.device("cpu"))
    ((starts, samples),) = windows.batches(case)
    samples = [expand_batch(sample, windows.clips.spec, padding) for sample in samples]
    assert [sorted(set(numbers)) for numbers in asked] == [list(range(frames))]
    for start, sample in zip(starts, samples, strict=True):
        alone = windows.read(case, start)
        assert [sample.pop(key) for key in ("case_id", "group_id")] == [alone.pop("case_id"), alone.pop("group_id")]
        torch.testing.assert_close(sample, alone, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize(("device", "begun"), [("cpu", [1, 2, 3]), ("cuda", [2, 3, 3])])
def test_a_gpu_has_its_next_batch_before_the_caller_gets_one(device, begun):
    calls = []
    batches = (calls.append(number) or number for number in range(3))
    assert [(number, len(calls)) for number in look_ahead(batches, torch.device(device))] == list(enumerate(begun))
