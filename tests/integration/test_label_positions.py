"""A frame's answer does not depend on where the labels lay, and a model that has this fault is caught."""

import csv
import json
from collections import Counter
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

import medvid as api
from medvid.cohort.training_clips import build_training_clips
from medvid.media.augmenting.settings import AugmentConfig
from medvid.prediction.pipeline import predict_case, segment_case, subsample_and_normalise
from medvid.prediction.position_dependence import DISAGREEMENT_THRESHOLD, measure_disagreement
from medvid.prediction.windows import Windows
from medvid.runs.model_warnings import POSITION_WARNING
from medvid.settings.composition import resolve_config
from medvid.settings.plan import Plan
from medvid.settings.stored import format_config
from medvid.training.epoch import list_training_items
from medvid_core.config.settings import ClipConfig
from medvid_core.data.batches import collate
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipKey, draw_balanced_start, mirror_window
from medvid_core.io import checkpoint
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import registry
from medvid_core.specs import ClipSpec, OutputSpec

FRAMES, WINDOW, SIDE = 12, 4, 16
PATTERNS = {"first": (0,), "last": (11,), "both ends": (0, 11), "every fourth": (0, 4, 8), "stretch": (0, 1)}
TRAINED_PATTERNS = [
    name if name in ("first", "both ends") else pytest.param(name, marks=pytest.mark.exhaustive) for name in PATTERNS
]
OUTPUTS = {
    "masks": OutputSpec(name="mask", task="segmentation", classes=("square",)),
    "points": OutputSpec(name="centre", task="points", classes=("centre",)),
    "classes": OutputSpec(name="half", task="frame_classification", classes=("left", "right")),
}


def list_sides(video):
    return np.random.default_rng(video).integers(2, size=FRAMES)


def draw_masks(video):
    """A square jumps at random between the left and the right half, so that no other frame tells where it is."""
    masks = np.zeros((FRAMES, SIDE, SIDE), np.uint8)
    for mask, side in zip(masks, list_sides(video), strict=True):
        mask[4:12, 8 * side : 8 * side + 8] = 1
    return masks


def read_masks(source, frames):
    return draw_masks(source.options)[list(frames)]


def read_frames(source, frames):
    return np.stack([30 + 190 * read_masks(source, frames)] * 3, -1)


def make_case(video, kind, labelled):
    streams, sides = {"video": Source(reader=f"{__name__}:read_frames", options=video)}, list_sides(video)
    case = Case(case_id=f"v{video}", group_id=f"p{video}", frames=FRAMES, fps=10.0, streams=streams)
    if kind == "masks":
        mask = Source(reader=f"{__name__}:read_masks", kind="mask", values=(0, 1), options=video)
        return replace(case, streams=streams | {"mask": mask}, labelled=labelled)
    if kind == "points":
        return replace(case, points={"centre": {frame: ((3.5 + 8 * sides[frame], 7.5),) for frame in labelled}})
    return replace(case, frame_targets={"half": tuple(sides[f] if f in labelled else np.nan for f in range(FRAMES))})


class Positional(nn.Module):
    """The worst case: each position has weights of its own for all frames of the window."""

    def __init__(self, outputs):
        super().__init__()
        (self.output,) = outputs
        self.weight = nn.Parameter(torch.zeros(WINDOW, WINDOW))

    def forward(self, batch):
        maps = torch.einsum("ts,bshw->bthw", self.weight, batch["video"].mean(2))
        halves = torch.stack([half.mean((2, 3)) for half in maps.chunk(2, 3)], -1)
        if self.output.task == "points":
            x = 0.25 + 0.5 * halves.softmax(-1)[..., 1]
            return {self.output.name: torch.stack([x, torch.full_like(x, 0.5)], -1)[:, :, None]}
        return {self.output.name: maps[:, :, None] - 0.1 if self.output.task == "segmentation" else halves}


def load_clips(kind, labelled, videos=48, **settings):
    clip = ClipConfig(frames=WINDOW, size=(SIDE, SIDE), per_case=4, **settings)
    cases = [make_case(video, kind, labelled) for video in range(videos)]
    items = list_training_items(cases, clip, [OUTPUTS[kind]])
    clips = build_training_clips(cases, items, ClipPlan(clip, ClipSpec()), AugmentConfig(), seed=0)
    return collate([clips.load(ClipKey(0, item, item)) for item in range(len(items))])


def train(kind, labelled, **settings):
    """Return the share of the frames of new videos that a trained network gets right, and its disagreement."""
    outputs, batch = (OUTPUTS[kind],), load_clips(kind, labelled, **settings)
    network, loss = Positional(outputs), api.create_loss("dice-ce" if kind == "masks" else "by-task", outputs=outputs)
    optimizer, counts = torch.optim.SGD(network.parameters(), 0.3), loss.counts(batch)
    for _ in range(40):
        sum(value / counts[part] for part, value in loss(network(batch), batch).items()).backward()
        optimizer.step()
        optimizer.zero_grad()
    network.medvid = ModelInfo("medivista-sam", "1", {}, outputs, ClipSpec(), WINDOW, (SIDE, SIDE))
    windows = Windows(ClipPlan(network.medvid.clip_config(), ClipSpec()), 4, torch.device("cpu"))
    cases, right = {video: make_case(video, kind, labelled) for video in range(100, 106)}, []
    for video, case in cases.items():
        if kind == "masks":
            found = [mask for block in segment_case(network, *outputs, case, windows) for _, mask in block.masks()]
            right.append((found == draw_masks(video)).all((1, 2)))
        else:
            (found,) = predict_case(network, outputs, case, windows).values()
            right.append((found[:, 0, 0] > 7.5 if kind == "points" else found.argmax(1)).numpy() == list_sides(video))
    return np.mean(right), measure_disagreement(network, list(cases.values()), windows)


@pytest.mark.slow
@pytest.mark.parametrize("kind", OUTPUTS)
@pytest.mark.parametrize("pattern", TRAINED_PATTERNS)
def test_every_frame_is_right_wherever_the_labels_lay(kind, pattern):
    right, disagreement = train(kind, PATTERNS[pattern], balance_positions=True)
    assert right == 1
    assert disagreement < DISAGREEMENT_THRESHOLD


@pytest.mark.slow
@pytest.mark.parametrize("kind", OUTPUTS)
@pytest.mark.parametrize("pattern", TRAINED_PATTERNS)
def test_shifted_windows_catch_a_model_that_has_learnt_only_some_positions(kind, pattern):
    right, disagreement = train(kind, PATTERNS[pattern], sampling="all")
    assert right < 0.9
    assert disagreement > DISAGREEMENT_THRESHOLD


@pytest.mark.parametrize("stride", [1, 2, 5])
@pytest.mark.parametrize("pattern", PATTERNS)
def test_fixed_clips_show_each_label_once_and_use_all_positions_alike(pattern, stride):
    batch = load_clips("classes", PATTERNS[pattern], 8, sampling="all", stride=stride, balance_positions=True)
    present = batch["frame_targets_present"]["half"]
    assert Counter(batch["frame_index"][present].tolist()) == dict.fromkeys(PATTERNS[pattern], 8)
    assert present.sum(0).tolist() == [2 * len(PATTERNS[pattern])] * WINDOW
    assert batch["frame_real"].all()
    assert np.allclose(batch["time_s"].diff(), stride / 10)


@pytest.mark.parametrize("videos", [1, 2, 3])
def test_fixed_clips_of_few_videos_reach_all_positions(videos):
    batch = load_clips("classes", PATTERNS["first"], videos, sampling="all", balance_positions=True)
    assert batch["frame_targets_present"]["half"].sum(0).tolist() == [1] * WINDOW


def test_videos_without_labels_leave_no_position_out():
    cases = [make_case(video, "classes", () if video % 2 else (0,)) for video in range(2 * WINDOW)]
    items = list_training_items(
        cases, ClipConfig(frames=WINDOW, sampling="all", balance_positions=True), [OUTPUTS["classes"]]
    )
    assert [item.start for item in items] == [0, -1, -2, -3]


@pytest.mark.parametrize("frames", [3, WINDOW])
@pytest.mark.parametrize(("trained", "is_faulty"), [(1, True), (WINDOW, False)])
def test_a_video_that_fits_into_one_window_is_checked_if_it_has_few_labels(frames, trained, is_faulty):
    network = Positional([OUTPUTS["masks"]])
    network.weight.data[:trained] = torch.eye(WINDOW)[:trained]
    network.medvid = ModelInfo("medivista-sam", "1", {}, (network.output,), ClipSpec(), WINDOW, (SIDE, SIDE))
    windows = Windows(ClipPlan(network.medvid.clip_config(), ClipSpec()), 4, torch.device("cpu"))
    sparse, dense = (replace(make_case(0, "masks", (0,)), frames=frames, labelled=each) for each in ((0,), None))
    assert measure_disagreement(network, [sparse], windows) == is_faulty
    assert measure_disagreement(network, [dense], windows) is None


def test_a_video_is_adapted_once_for_all_its_places(monkeypatch):
    network = Positional([OUTPUTS["masks"]])
    network.medvid = ModelInfo("medivista-sam", "1", {}, (network.output,), ClipSpec(), WINDOW, (SIDE, SIDE))
    windows = Windows(ClipPlan(network.medvid.clip_config(), ClipSpec()), 4, torch.device("cpu"))
    adapt = Mock(wraps=subsample_and_normalise)
    monkeypatch.setattr("medvid.prediction.position_dependence.subsample_and_normalise", adapt)
    measure_disagreement(network, [make_case(video, "masks", None) for video in range(2)], windows)
    assert adapt.call_count == 2


@pytest.mark.parametrize(
    ("start", "frames", "stride", "wanted"),
    [
        (-2, 9, 1, [2, 1, 0, 1]),
        (7, 9, 1, [7, 8, 7, 6]),
        (-3, 9, 2, [5, 3, 1, 3]),
        (-1, 2, 1, [1, 0, 1, 0]),
        (-3, 1, 1, [0] * 4),
    ],
)
def test_a_window_turns_back_at_the_ends(start, frames, stride, wanted):
    assert mirror_window(start, frames, ClipConfig(frames=4, stride=stride)).tolist() == wanted


@pytest.mark.parametrize("kind", OUTPUTS)
def test_videos_with_a_label_on_every_frame_keep_their_clips(kind):
    usual, balanced = (load_clips(kind, tuple(range(FRAMES)), 4, balance_positions=on) for on in (False, True))
    assert torch.equal(usual["frame_index"], balanced["frame_index"])


@pytest.mark.parametrize(("masks", "classes"), [((0,), range(FRAMES)), (None, (0,))])
def test_a_label_on_every_frame_does_not_hide_that_another_is_rare(masks, classes):
    case = replace(make_case(0, "masks", masks), frame_targets=make_case(0, "classes", classes).frame_targets)
    clip = ClipConfig(frames=WINDOW, balance_positions=True)
    (item,) = list_training_items([case], clip, [OUTPUTS["masks"], OUTPUTS["classes"]])
    assert item.is_balanced
    random = np.random.default_rng(0)
    assert {draw_balanced_start(case, clip, random) for _ in range(500)} == set(range(1 - WINDOW, FRAMES))


def test_only_published_methods_and_stored_configurations_keep_their_clips(tmp_path):
    def compose_config(*words, **more):
        return resolve_config(registry(), "vivim", overrides=words, **more).config

    stored = tmp_path / "config.yaml"
    stored.write_text(
        format_config(compose_config()).replace("  balance_positions: true\n", "").removeprefix("format: 1\n")
    )
    assert compose_config().clip.balance_positions
    assert compose_config("preset=auto", plan=Plan()).clip.balance_positions
    assert compose_config("preset=small").clip.balance_positions
    assert not compose_config("train.method=paper").clip.balance_positions
    assert not compose_config(config_file=stored).clip.balance_positions


@pytest.mark.slow
def test_the_run_its_report_and_every_use_of_its_model_say_so(tmp_path):
    rows = ["file,mask,group_id"]
    for video in range(16):
        for kind, pictures in (
            ("frames", 30 + video + 190 * draw_masks(video)),
            ("masks", 255 * draw_masks(video)[:1]),
        ):
            (folder := tmp_path / "data" / kind / f"v{video}").mkdir(parents=True)
            for frame, picture in enumerate(pictures):
                Image.fromarray(picture).save(folder / f"{frame}.png")
        rows.append(f"frames/v{video},masks/v{video},p{video}")
    (tmp_path / "data/manifest.csv").write_text("\n".join(rows))
    settings = "preset=tiny clip.frames=4 dataset.mask_sparse=true optimizer.name=sgd optimizer.lr=0.5 split.val=0"
    settings = [*settings.split(), "train.max_steps=30", "clip.adapt=false", "evaluate.overlays=0"]
    settings.append("clip.balance_positions=false")

    run = api.train(Positional, tmp_path / "data", settings, out=tmp_path / "run")
    assert run.printed.index(POSITION_WARNING[:60]) < run.printed.index("test cases of")
    page = run.report.read_text("utf-8")
    assert page.index("when its window is shifted") < page.index("<section>")
    video = tmp_path / "data/frames/v0"
    assert api.Predictor.load(run, model=Positional)(video).cautions[0] == POSITION_WARNING

    tensors, header = checkpoint.read(run.model_file)
    del header["training"]["depends_on_position"]  # as in the files of earlier releases
    checkpoint.write(run.model_file, tensors, header)
    (folder,) = api.predict(run, video, tmp_path / "predicted", video=False, model=Positional)
    (row,) = csv.DictReader((folder / "prediction.csv").read_text("utf-8-sig").splitlines())
    assert row["cautions"].startswith(POSITION_WARNING)
    api.evaluate(run, out=tmp_path / "scored", model=Positional)
    assert json.loads((tmp_path / "scored/summary.json").read_text("utf-8"))["warnings"][0] == POSITION_WARNING

    advice = ["clip.balance_positions=true", "clip.sampling=random"]
    assert " ".join(advice) in POSITION_WARNING
    mended = api.train(Positional, tmp_path / "data", [*settings, *advice], out=tmp_path / "mended")
    assert "window is shifted" not in mended.printed
