"""The temporal stage, with the mixers of Vivim and of MediViSTA-SAM."""

import functools
import weakref
from unittest import mock

import numpy as np
import pytest
import torch

from medvid.fitting.layers.temporal_stage import cues
from medvid.fitting.layers.temporal_stage.blending import fit_parabolas
from medvid.fitting.layers.temporal_stage.neighbours import MARGIN
from medvid.fitting.layers.temporal_stage.views import VIEW, Views
from medvid.fitting.layers.temporal_stage.whole_video import SECTION_FRAMES
from medvid.fitting.stage import measure_overlap
from medvid.fitting.stage_clips import split_videos
from medvid.fitting.stage_examples import SegmentedClip, sample_example
from medvid.fitting.stage_training import fit_stage
from medvid.fitting.stage_validation import AnnotatedClip, validate_stage
from medvid.system.progress import Progress
from medvid_core.inference.sliding_windows import WindowBatch
from medvid_medivista_sam.network.attention import AttentionStage
from medvid_vivim.config import VivimConfig
from medvid_vivim.network.mamba import build_temporal_stage

KINDS = ("mamba", "causal", "attention")


def build(kind, strength=1.0):
    torch.manual_seed(0)
    stage = AttentionStage() if kind == "attention" else build_temporal_stage(VivimConfig(causal=kind == "causal"))
    stage.strength.data.fill_(strength)
    stage.normalisation.copy_(torch.tensor([0.0, 1.0]))
    return stage.eval()


def draw_beat(seed, frames=16):
    """Return a pulsing disc in noise and its logits, both [1,T,1,48,48]."""
    random = np.random.default_rng(seed)
    rows, columns = np.indices((48, 48)) - random.uniform(18, 30, (2, 1, 1))
    radius = 8 + 2 * np.sin(np.arange(frames) / 3 + seed)[:, None, None]
    logits = 3 * (radius - np.hypot(rows, columns))
    video = random.normal(0.2, 0.03, (48, 48)) + random.normal(0, 0.01, logits.shape) + 0.4 * (logits > 0)
    return [torch.from_numpy(each).float()[None, :, None] for each in (video, logits.clip(-10, 10))]


def make_clip(seed, frames=16):
    video, logits = draw_beat(seed, frames)
    return SegmentedClip(cues.resize(video[0], 96), cues.add_background(logits[0]))


@functools.cache
def train(kind):
    stage = build(kind, strength=0.0)
    fit_stage(stage, [make_clip(seed) for seed in range(8)], 300, np.random.default_rng(0), Progress(enabled=False))
    return stage.requires_grad_(False)


def dice(one, other):
    return float(2 * ((one > 0) & (other > 0)).sum() / ((one > 0).sum() + (other > 0).sum()))


def follow(stage, video, logits, size, watch=lambda batch: batch):
    """Give a video to the stage in batches of a size, with a network that answers with these logits."""

    def segment(windows):
        for frames, samples in windows:
            outputs = {"mask": logits[0, frames, None]}
            yield watch(WindowBatch(frames, samples, outputs, frames[-1] + 1, video[0, frames, None]))

    windows = (
        (frames.tolist(), [{"video": video[0, frame, None]} for frame in frames])
        for frames in torch.arange(video.shape[1]).split(size)
    )
    return stage.follow_video(windows, segment, "mask")


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_stage_changes_nothing(kind):
    video, logits = draw_beat(0, 5)
    assert torch.equal(build(kind, strength=0.0)(video, logits), logits)


@pytest.mark.parametrize("kind", KINDS)
@torch.no_grad()
def test_neither_padding_nor_other_clips_change_a_clip(kind):
    stage, (video, logits) = build(kind), map(torch.cat, zip(draw_beat(0, 8), draw_beat(1, 8), strict=True))
    together = stage(video, logits, torch.arange(8) < torch.tensor([[5], [8]]))
    assert torch.allclose(together[:1, :5], stage(video[:1, :5], logits[:1, :5]), atol=1e-4)
    assert not torch.allclose(together[1], logits[1], atol=1e-2)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("frames", "size"), [(1, 4), (SECTION_FRAMES + MARGIN, 1), (170, 7), (110, 100)])
@torch.no_grad()
def test_sections_leave_no_seams(kind, frames, size):
    stage, (video, logits) = build(kind), draw_beat(0, frames)
    batches = list(follow(stage, video, logits, size))
    assert [frame for batch in batches for frame in batch.starts] == list(range(frames))
    found = torch.cat([batch.outputs["mask"][:, 0] for batch in batches])
    assert torch.allclose(found, stage(video, logits)[0], atol=1e-3)


@pytest.mark.parametrize("kind", KINDS)
@torch.no_grad()
def test_frames_that_lie_far_apart_are_not_blended(kind):
    video, logits = (each[:, 4::9] for each in draw_beat(0, 60))
    assert torch.equal(build(kind)(video, logits), logits)


def test_a_long_video_is_not_held():
    held = []

    def watch(batch):
        held.append(weakref.ref(batch))
        assert sum(each() is not None for each in held) <= (SECTION_FRAMES + 2 * MARGIN) / 4 + 3
        return batch

    assert len(list(follow(build("attention"), *draw_beat(0, 240), 4, watch))) == 60


@torch.no_grad()
def test_a_stream_gives_the_masks_of_the_whole_video_with_a_state_of_one_size():
    stage, (video, logits), state, sizes = build("causal"), draw_beat(0), {}, set()
    whole = stage(video, logits)
    for frame in range(16):
        found = stage(video[:, [frame]], logits[:, [frame]], state=state)
        assert torch.allclose(found[0, 0], whole[0, frame], atol=1e-4)
        sizes.add(sum(part.untyped_storage().nbytes() for entry in state.values() for part in entry))
    assert len(sizes) == 1


def test_a_parabola_keeps_a_peak_that_an_average_flattens():
    times = torch.arange(-3.0, 4).view(-1, 1, 1)
    weights, peak = torch.full((1, 7, 1, 1), 1 / 7), 9 - times**2
    shares = fit_parabolas(weights, times)
    assert float(shares.sum()) == pytest.approx(1)
    assert float((weights * peak).sum()) == pytest.approx(5)
    assert 8 < (shares * peak).sum() <= 9


def test_an_overshoot_heightens_a_peak_and_leaves_a_steady_movement():
    times = torch.arange(-3.0, 4).view(-1, 1, 1)
    shares = fit_parabolas(torch.full((1, 7, 1, 1), 1 / 7), times, overshoot=0.5)
    assert (shares * (9 - times**2)).sum() > 9
    assert float((shares * (9 + times)).sum()) == pytest.approx(9)
    at_the_end = torch.full((1, 4, 1, 1), 1 / 4), times[:4]
    assert torch.equal(fit_parabolas(*at_the_end, overshoot=0.5), fit_parabolas(*at_the_end))


@pytest.mark.parametrize("size", [(48, 48), (32, 64)])
def test_a_view_moves_the_centre_keeps_the_border_and_is_undone(size):
    places = torch.stack(torch.meshgrid(*(torch.arange(float(side)) for side in size), indexing="ij")).expand(
        3, 2, -1, -1
    )
    views = Views(torch.tensor([1.0, -1.0, 0.0]))
    moves = views.warp(places) - places
    assert (moves[:2, :, size[0] // 2, size[1] // 2].abs() > 0.5).all()
    assert moves[2].abs().max() < 1e-4
    assert moves[:, 0, [0, -1]].abs().max() < 0.2
    assert moves[:, 1, :, [0, -1]].abs().max() < 0.2
    assert (views.unwarp(views.warp(places)) - places).abs().max() < 0.2


@pytest.mark.parametrize(
    ("kind", "strength", "is_old", "wanted"),
    [("mamba", 1, True, [1, -1] * 3), ("mamba", 0, True, []), ("causal", 1, True, []), ("mamba", 1, False, [])],
)
def test_only_a_stage_of_an_earlier_release_alternates_views(kind, strength, is_old, wanted):
    stage, (video, logits) = build(kind, strength), draw_beat(0, 6)
    stored = {name: tensor for name, tensor in stage.state_dict().items() if not is_old or name != "revision"}
    stage.load_state_dict(stored)
    assert stage.state_dict().keys() == stored.keys()
    samples = [sample for batch in follow(stage, video, logits, 3) for sample in batch.samples]
    assert [float(sample[VIEW]) for sample in samples if VIEW in sample] == wanted
    signs = stage.choose_views({"video": video}).signs
    assert ([] if signs is None else signs[signs != 0].tolist()) == wanted
    assert stage.choose_views({"video": video[:, :1]}).signs is None
    assert stage.train().choose_views({"video": video}).signs is None


@pytest.mark.parametrize("frames", [4, 5, 16])
def test_examples_leave_their_clips_alone_and_keep_half_of_the_frames_clean(frames):
    clips, random = [make_clip(0, frames), make_clip(1, 4)], np.random.default_rng(0)
    for _ in range(25):
        clean, shown = sample_example(clips, random)
        assert len(clean.logits) >= 3
        assert shown.logits.isfinite().all()
        assert (clean.images != shown.images).flatten(1).any(1).float().mean() <= 0.5
    assert all(map(torch.equal, clips[0], make_clip(0, frames), strict=False))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["mamba", "causal", pytest.param("attention", marks=pytest.mark.exhaustive)])
def test_a_trained_stage_bridges_an_unknown_disturbance_and_keeps_nothing_that_has_left(kind):
    stage, (video, true) = train(kind), draw_beat(100)
    assert dice(stage(video, true), true) > 0.98

    striped, failed = video.clone(), true.clone()
    striped[:, 6:8, :, ::3], failed[:, 6:8] = 0, -10
    assert dice(stage(striped, failed)[:, 6:8], true[:, 6:8]) > 0.8

    emptied, gone = video.clone(), true.clone()
    emptied[:, 8:], gone[:, 8:] = video[:, 8:] - 0.4 * (true[:, 8:] > 0), -10
    found = stage(emptied, gone)
    assert (found[:, 8] > 0).sum() < 0.5 * (found[:, 7] > 0).sum()
    assert (found[:, 10 if kind == "causal" else 8 :] < 0).all()  # without later frames, it could also be covered
    assert dice(found[:, :8], true[:, :8]) > 0.95


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["mamba", pytest.param("attention", marks=pytest.mark.exhaustive)])
def test_a_trained_stage_steadies_masks_and_keeps_the_extremes_at_any_rate(kind):
    stage, (video, true) = train(kind), draw_beat(100, 60)
    shaking = true + 0.6 * torch.randn(60, 1, 1, 1, generator=torch.Generator().manual_seed(0))
    assert 1 - dice(stage(video, shaking), true) < 0.95 * (1 - dice(shaking, true))
    for stride in (1, 2, 3, 5):
        fewer = true[:, ::stride]
        areas, wanted = ((each > 0).sum((2, 3, 4)) for each in (stage(video[:, ::stride], fewer), fewer))
        assert abs(areas.min() / areas.max() - wanted.min() / wanted.max()) < 0.04


def flatten_extremes(logits):
    return 0.85 * logits + 0.15 * logits.mean(1, keepdim=True)


@pytest.mark.parametrize(
    ("change", "is_kept"),
    [(lambda logits: logits + 0.02, True), (lambda logits: logits.roll(1, 3), False), (flatten_extremes, False)],
)
def test_a_stage_is_kept_unless_it_harms_dice_or_the_extremes(change, is_kept):
    video, logits = draw_beat(0)
    mask = (logits[0, :, 0] > 0).long()
    mask[::2] = 255
    clips = [AnnotatedClip(patient, video[0], logits[0], mask) for patient in "aab"]
    verdict, evidence = validate_stage(lambda _, logits: change(logits), clips, "validation patient")
    assert verdict == is_kept
    assert evidence.startswith("on 2 validation patients, Dice is ")
    assert "and 1.000 without" in evidence


def test_steady_structures_do_not_hide_that_the_stage_flattens_another():
    mask = torch.zeros(20, 3, 100, dtype=torch.long) + torch.arange(1, 4)[:, None]
    flattened = mask.clone()
    mask[10, 0, 40:], flattened[10, 0, 50:] = 0, 0
    right, wrong = (torch.nn.functional.one_hot(each).movedim(-1, 1).float() for each in (mask, flattened))
    is_kept, evidence = validate_stage(lambda *_: wrong[None], [AnnotatedClip("a", right, right, mask)], "patient")
    assert not is_kept
    assert "Dice is 0.999 with it and 1.000 without. It adds 10.0 points" in evidence


def test_a_single_drawn_frame_shows_that_the_stage_enlarges_a_structure():
    places = torch.arange(200).expand(4, 1, 200)
    mask = (places < 100).long()
    mask[1:] = 255
    shifted, enlarged = (each[:, None] - 0.5 for each in (((places >= 10) & (places < 110)) * 1, (places < 120) * 1))
    is_kept, evidence = validate_stage(
        lambda *_: enlarged[None], [AnnotatedClip("a", shifted, shifted, mask)], "patient"
    )
    assert not is_kept
    assert "Dice is 0.909 with it and 0.900 without. It adds 20.0 points" in evidence


def test_validation_videos_are_scaled_and_turned_like_those_of_training(monkeypatch):
    stored, harmonised = mock.Mock(frames=8), mock.Mock()
    stored.drop_model_labels.return_value = stored
    session = mock.Mock(items=[], **{"data.list_used.return_value": [stored]})
    monkeypatch.setattr("medvid.fitting.stage_clips.harmonise_all", lambda info, videos: [harmonised])
    assert split_videos(session, np.random.default_rng(0))[1] == [harmonised]


def test_a_stage_is_unproven_without_drawn_structures():
    video, logits = draw_beat(0, 4)
    is_kept, evidence = validate_stage(
        build("mamba"), [AnnotatedClip("a", video[0], logits[0], torch.zeros(4, 48, 48))], ""
    )
    assert is_kept
    assert "unproven" in evidence


@pytest.mark.parametrize(("shift", "wanted"), [(0, 1), (2, 0.8), (6, 0.4), (10, 0)])
def test_the_overlap_is_the_dice_between_neighbouring_frames(shift, wanted):
    logits = torch.full((4, 1, 48, 48), -30.0)
    for frame in range(4):
        logits[frame, :, :10, frame * shift : frame * shift + 10] = 30
    clip = make_clip(0, 4)._replace(logits=cues.add_background(logits))
    assert measure_overlap([clip]) == pytest.approx(wanted, abs=0.03)


@torch.no_grad()
def test_a_clear_glimpse_stays_if_it_is_a_lesion():
    stage, (video, logits) = build("attention"), draw_beat(0)
    logits[:, 7:9, :, :4, :4] = 1.0
    assert (stage(video, logits)[:, 7:9, :, :4, :4] < 1).all()
    stage.load_state_dict(stage.state_dict() | {"is_lesion": torch.tensor([0.0, 1.0])})
    assert (stage(video, logits)[:, 7:9, :, :4, :4] == 1).all()
