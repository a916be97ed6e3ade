"""Videos that change in their course, shown to a network whose answers are known without training."""

import json
import tracemalloc
from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch
from PIL import Image

import medvid as api
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.appearance import measure_frames
from medvid.prediction.adapting.form import get_appearance_statistics, summarise_appearances
from medvid.prediction.adapting.timeline import FLOW_REASON, MIN_CUT_FRAMES, CutFinder, restrict_to_segment, shows_flow
from medvid.prediction.arrays import as_case
from medvid.prediction.stages.base import LiveFrame
from medvid.prediction.stages.judging import StreamMonitor
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import read_stream
from medvid_core.models.training_videos import QualityFit, TrainingStatistics, ValueRange
from medvid_core.specs import OutputSpec
from medvid_standard.tools import Streamer

Y, X = np.indices((64, 80))
LESION = OutputSpec(name="mask", task="segmentation", classes=("lesion",))
HEART = replace(LESION, classes=("background", "lv", "la"))
UNSURE = "the model is unsure of the outlines"


def draw(frames=24, seed=0, centres=((30, 40),), scale=1.0):
    """Return noise with bright ellipses that beat once in 16 frames, and their masks."""
    radii = scale * (8 + np.cos(np.arange(frames) * np.pi / 8))
    distance = np.min([np.hypot(X - x, (Y - y) / 1.9) for y, x in centres] or [X + 99], axis=0)
    masks = distance < radii[:, None, None]
    grey = np.where(masks, 220, 80) + np.random.default_rng(seed).integers(-15, 15, masks.shape)
    return grey.astype(np.uint8)[..., None].repeat(3, 3), masks


def put_on_screen(pictures):
    small = np.stack([cv2.resize(each, (48, 38), interpolation=cv2.INTER_NEAREST) for each in pictures.view(np.uint8)])
    return np.pad(small, ((0, 0), (14, 12), (10, 22), (0, 0))[: small.ndim])


def lift_probe(frames):
    return np.where((Y < 5)[..., None], frames, frames // 12)


def dice(one, other):
    return 2 * ((one > 0) & (other > 0)).sum() / ((one > 0).sum() + (other > 0).sum())


class Network(torch.nn.Module):
    """Finds what is bright, and is unsure of what is nearly so. Of two classes, the second is on the right."""

    def __init__(self):
        super().__init__()
        self.weight, self.batches, self.states = torch.nn.Parameter(torch.ones(())), [], []

    def forward(self, batch):
        self.batches.append(batch)
        logits = 60 * (batch["video"].mean(2, keepdim=True) - 0.6)
        if len(self.medvid.outputs[0].classes) > 1:
            is_right = torch.arange(logits.shape[-1]) >= 58
            logits = torch.cat([0 * logits, logits.masked_fill(is_right, -20), logits.masked_fill(~is_right, -20)], 2)
        return {"mask": logits, "tip": logits}


class StreamingNetwork(Network):
    """Its state is the number of frames that it has seen."""

    def initial_state(self, count):
        return 0

    def step(self, batch, state):
        self.states.append(state)
        return self(batch), state + batch["video"].shape[1]


def build(output=LESION, network=Network, usual_dice=0.95, **spans):
    network, info = network(), api.create_model("unet", outputs=[LESION], preset="tiny").medvid
    with as_case(draw()[0]) as case:
        form = summarise_appearances([(case, measure_frames(draw(seed=n)[0][::8])) for n in range(3)], [output])
    fit = QualityFit(dice=usual_dice, usual=(0, 0, 0), unsure=0.9, always=[1, 2])
    form = replace(form, quality=fit, turns=(), spans=form.spans | spans)
    clip = replace(info.clip, mean=(0.0,) * 3, std=(1.0,) * 3)
    network.medvid = replace(
        info, outputs=(output,), clip=clip, size=(64, 80), frames=4, stride=1, form=TrainingStatistics(scanner=form)
    )
    return api.Predictor.load(network)


def find_cuts(frames):
    finder = CutFinder()
    return [cut for frame in frames if (cut := finder.add(frame))] + finder.finish()


CHANGES = {
    "layout": put_on_screen,
    "depth": lambda frames: draw(len(frames), scale=0.7)[0],
    "exposure": lambda frames: frames // 2,
    "lifted probe": lift_probe,
    "frozen": lambda frames: frames[:1].repeat(len(frames), 0),
    "empty": np.zeros_like,
}


@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("seed", range(4))
def test_a_lasting_change_begins_a_stretch_and_so_does_its_end(name, seed):
    frames, start = draw(48, seed)[0], int(np.random.default_rng(seed).integers(8, 20))
    assert find_cuts(frames) == []
    frames[start : start + 18] = CHANGES[name](frames[start : start + 18])
    assert find_cuts(frames) == [start, start + 18]


@pytest.mark.parametrize("length", range(1, MIN_CUT_FRAMES))
def test_a_short_disturbance_and_repeated_frames_begin_none(length):
    frames = draw(32)[0]
    assert find_cuts(frames.repeat(min(length, 4), 0)) == []
    frames[12 : 12 + length, :, 40:] //= 16
    assert find_cuts(frames) == []


def test_a_slow_fade_is_cut_into_stretches_of_like_brightness():
    gains = np.geomspace(1, 0.25, 120)
    cuts = find_cuts((draw(120)[0] * gains[:, None, None, None]).astype(np.uint8))
    assert 2 <= len(cuts) <= 3
    assert max(part[0] / part[-1] for part in np.split(gains, cuts)) < 1.8


def test_finding_cuts_takes_no_more_memory_for_a_longer_video():
    finder, frames, sizes = CutFinder(), draw(16)[0], []
    tracemalloc.start()
    for rounds in (3, 100):
        for _ in range(rounds):
            list(map(finder.add, frames))
        sizes.append(tracemalloc.get_traced_memory()[0])
    tracemalloc.stop()
    assert sizes[1] < sizes[0] + 20_000


def test_each_stretch_is_adapted_by_itself_and_no_window_spans_a_cut(tmp_path):
    predictor, (frames, masks) = build(), draw(33)
    frames[11:22], masks[11:22], frames[22:] = (
        put_on_screen(frames[11:22]),
        put_on_screen(masks[11:22]),
        frames[22:] // 3,
    )
    found = predictor(frames)
    steps = [each.steps for each in found.adaptation.segment_adaptations]
    assert steps == [(), ("cropped to the imaging area",), ("matched in brightness",)]
    assert np.array_equal(found.masks[:11], masks[:11])
    assert np.array_equal(found.masks[22:], masks[22:])
    assert dice(found.masks[11:22], masks[11:22]) > 0.95
    assert all(len((clip // 11).unique()) == 1 for batch in predictor.model.batches for clip in batch["frame_index"])
    assert [row["stretch"] for row in found.frame_rows] == [0] * 11 + [1] * 11 + [2] * 11
    assert found.cautions == ()

    (tmp_path / "clip").mkdir()
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(tmp_path / f"clip/{number:02}.png")
    (folder,) = api.predict(predictor.model, tmp_path / "clip", tmp_path / "out", video=False, progress=False)
    assert np.array_equal([Image.open(file) for file in sorted(folder.glob("masks/*.png"))], found.masks)
    stretches = json.loads((folder / "made.json").read_text())["adaptation"]["stretches"]
    assert [each["first_frame"] for each in stretches] == [0, 11, 22]
    assert '<img loading="lazy" src="clip/areas.svg"' in (tmp_path / "out/predictions.html").read_text("utf-8")
    assert "the image changes" in (folder / "areas.svg").read_text("utf-8")


def test_stretches_may_have_different_clip_sizes():
    predictor, (frames, masks) = build(width_mm=ValueRange(80, 80, 80), height_mm=ValueRange(64, 64, 64)), draw()
    frames[12:], masks[12:] = put_on_screen(frames[12:]), put_on_screen(masks[12:])
    assert dice(predictor(frames, spacing=1).masks, masks) > 0.95
    assert len({batch["video"].shape[-2:] for batch in predictor.model.batches}) == 2


def read_numbers(source, frames):
    return np.array(frames)


def test_numbers_of_frames_stay_with_their_frames(monkeypatch):
    monkeypatch.setattr(json, "read_numbers", read_numbers, raising=False)  # a module that can be imported by name
    video = Case(
        case_id="a", group_id="a", frames=20, streams={"ecg": Source(reader="json:read_numbers", kind="numbers")}
    )
    assert read_stream(restrict_to_segment(Adaptation(), video, range(12, 20)).streams["ecg"], [0, 7]).tolist() == [
        12,
        19,
    ]


def test_a_network_that_answers_nan_is_not_taken_to_see_a_healthy_video(monkeypatch):
    monkeypatch.setattr(Network, "forward", lambda self, batch: {"mask": batch["video"][:, :, :1] * torch.nan})
    assert build()(draw()[0]).quality.doubt == UNSURE


def test_a_stream_adapts_anew_and_forgets_once_a_change_has_lasted():
    model, (frames, masks) = build(network=StreamingNetwork).model, draw(30)
    model.medvid = replace(model.medvid, name="vivim")  # a model that may stream
    frames[12:] //= 3
    streamer = Streamer(model, torch.device("cpu"))
    found = np.stack([streamer.push(frame)["mask"] for frame in frames])
    known = 12 + MIN_CUT_FRAMES - 1
    assert model.states == [*range(known), *range(30 - known)]
    assert np.array_equal(found[:12], masks[:12])
    assert np.array_equal(found[known:], masks[known:])


def test_healthy_tissue_is_not_brightened_and_fluid_is_not_cut_off():
    predictor, healthy = build(), draw(centres=())[0]
    found = predictor(healthy)
    assert (found.adaptation.steps, found.masks.any(), found.cautions) == ((), False, ())
    assert not predictor(healthy // 2).masks.any()
    for fluid in (Y > 38, X > 52, (Y > 38) | (X > 60)):
        assert predictor(np.where(fluid[..., None], 0, draw()[0])).adaptation.steps == ()


def test_a_smaller_picture_at_the_top_of_the_screen_is_found():
    assert build()(np.roll(put_on_screen(draw()[0]), -14, 1)).adaptation.steps == ("cropped to the imaging area",)


@pytest.mark.parametrize(
    ("in_one_piece", "always", "is_turned"), [([], [1], False), ([1], [], False), ([1], [1], True)]
)
def test_an_empty_video_is_turned_only_in_search_of_anatomy_that_is_always_there(in_one_piece, always, is_turned):
    predictor = build()
    form = replace(get_appearance_statistics(predictor.info), turns=("mirror", "invert"), in_one_piece=in_one_piece)
    form = replace(form, quality=replace(form.quality, always=always))
    predictor.model.medvid = replace(predictor.info, form=TrainingStatistics(scanner=form))
    predictor(draw(centres=())[0])
    assert any(batch["affine"][:, :2, :2].min() < 0 for batch in predictor.model.batches) == is_turned


def test_an_adaptation_that_makes_the_model_unsure_is_dropped():
    predictor, (frames, masks) = build(median=ValueRange(0.58, 0.58, 0.58), bright=ValueRange(1.8, 1.8, 1.8)), draw()
    with as_case(frames) as case:
        assert predictor.choose_adaptations(case, predictor.open([case]).windows)[0].steps == ("matched in brightness",)
    found = predictor(frames)
    assert found.adaptation.steps == ()
    assert np.array_equal(found.masks, masks)


@pytest.mark.parametrize("absent", [slice(0, 0), slice(10, 12), slice(14, 24), slice(0, 24)])
def test_several_lesions_or_none_are_no_failure(absent):
    frames = draw(centres=((30, 15), (30, 40), (30, 65)))[0]
    frames[absent] = draw(centres=(), seed=1)[0][absent]
    found = build()(frames)
    assert (found.cautions, found.doubtful_frames) == ((), [])
    assert [row["estimated_dice/lesion"] == "" for row in found.frame_rows] == [
        n in range(24)[absent] for n in range(24)
    ]


def test_a_heart_may_leave_the_view_but_not_be_missing_throughout(assert_mentions):
    predictor, frames = build(HEART), draw(32, centres=((30, 30), (30, 70)))[0]
    frames[22:] = lift_probe(frames[22:])
    assert predictor(frames).cautions == ()
    frames[8:11] = draw(centres=())[0][:3]
    assert predictor(frames).doubtful_frames == [8, 9, 10]
    assert_mentions(predictor(draw(centres=())[0]).quality.doubt, "structure is missing")


def test_a_frame_that_is_marked_all_over_is_a_failure():
    frames = draw()[0]
    frames[10:13, :50] = 230
    found = build(**{"area/1": ValueRange(0.05, 0.07, 0.1)})(frames)
    assert found.doubtful_frames == [10, 11, 12]
    assert found.quality.doubt.startswith("far more of the image is marked")


def test_three_uncertain_frames_are_named_and_cautioned():
    frames, masks = draw(48)
    frames[20:23][masks[20:23]] = 155
    found = build()(frames)
    assert found.doubtful_frames == [20, 21, 22]
    assert (found.quality.doubt, found.row["doubtful_frames"]) == (f"{UNSURE} in some frames", 3)


@pytest.mark.parametrize(
    ("usual_dice", "grey", "words"), [(0.95, 220, ""), (0.8, 220, ""), (0.5, 220, "are poor"), (0.6, 155, UNSURE)]
)
def test_a_poor_model_is_called_unsure_only_if_it_is(usual_dice, grey, words):
    frames, masks = draw()
    frames[masks] = grey
    doubt = build(usual_dice=usual_dice)(frames).quality.doubt
    assert words in doubt if words else not doubt


def test_an_uncertain_atrium_does_not_withhold_the_ejection_fraction():
    predictor, (frames, masks) = build(HEART), draw(48, centres=((30, 30), (30, 70)))
    usual = predictor(frames, fps=25).measurements
    assert usual["beats"] == 3
    frames[masks & (X >= 58)] = 155
    found = predictor(frames, fps=25)
    assert found.quality.doubt == f"{UNSURE} (la)"
    assert found.frame_rows[0]["doubt"] == f"la: {UNSURE}"
    assert found.measurements == usual


@pytest.mark.parametrize("settings", [[], ["clip.adapt=false"]])
def test_an_ejection_fraction_does_not_span_a_change_of_depth(settings):
    predictor, (frames, _) = build(replace(LESION, classes=("lv",))), draw(56)
    usual = predictor(frames, fps=25).measurements["ejection_fraction_percent"]
    frames[38:] = draw(56, scale=0.75)[0][38:]
    found = predictor(frames, fps=25, settings=settings).measurements
    assert (found["ejection_fraction_percent"], found["end_systole_frame"] < 38) == (usual, True)


def test_colour_flow_is_cautioned_and_tints_and_logos_are_not():
    frames, masks = draw()
    with_logo = frames[0].copy()
    with_logo[:8, :12], with_logo[:, 40] = (255, 0, 0), (255, 255, 0)
    tints = [(255 * (frames[0] / 255) ** gammas).astype(np.uint8) for gammas in ((0.8, 1.1, 1.6), (0.5, 1.2, 3))]
    assert not any(map(shows_flow, [with_logo, *tints]))
    frames[8:12][masks[8:12] & (Y > 34)] = (40, 120, 250)
    found = build()(frames)
    assert (found.doubtful_frames, found.quality.doubt) == ([8, 9, 10, 11], f"{FLOW_REASON} in some frames")
    (watched,) = StreamMonitor(build().info, print).push(LiveFrame(0, frames[8], None, normalised_image=frames[0]))
    assert FLOW_REASON in watched.cautions
    classifier = api.create_model(
        "cnn", outputs=[OutputSpec(name="y", task="classification", classes=("a", "b"))], preset="tiny"
    )
    classifier.medvid = replace(classifier.medvid, form=build().info.form)
    assert f"The prediction may be wrong, because {FLOW_REASON}." in api.Predictor.load(classifier)(frames).cautions


def test_points_follow_their_stretch_and_have_no_confidence_out_of_view():
    predictor, (frames, masks) = build(OutputSpec(name="tip", task="points", classes=("end",))), draw(scale=0.3)
    frames[12:], masks[12:] = put_on_screen(frames[12:]), put_on_screen(masks[12:])
    found = predictor(frames)
    centres = [np.argwhere(mask).mean(0)[::-1] for mask in masks]
    assert found.points["tip"][:, 0] == pytest.approx(np.array(centres), abs=3)
    assert (len(found.adaptation.segment_adaptations), found.cautions) == (2, ())
    frames[4:6] = draw(centres=())[0][4:6]
    found = predictor(frames)
    assert [row["confidence/tip/end"] > 0.5 for row in found.frame_rows] == [n not in (4, 5) for n in range(24)]
    assert "may be out of view" in found.cautions[0]
    assert found.confidence["tip"].shape == (24, 1)
