"""Videos of other scanners, shown to networks whose answers are known without training."""

import csv
import json
from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch
from PIL import Image

import medvid as api
from medvid.measuring.vocabulary import has_laterality
from medvid.prediction.adapting.appearance import measure_frames
from medvid.prediction.adapting.form import summarise_appearances
from medvid.prediction.adapting.matching import match_video
from medvid.prediction.adapting.orientation import TURNS
from medvid.prediction.arrays import as_case
from medvid.prediction.ensemble import Ensemble
from medvid_core.data.cases import Source
from medvid_core.data.readers import read_stream
from medvid_core.models.training_videos import QualityFit, TrainingStatistics
from medvid_core.specs import OutputSpec
from medvid_standard.prompts.read import Prompt

MASKS = OutputSpec(name="mask", task="segmentation", classes=("lv",))
VOLUME = OutputSpec(name="edv", task="regression", classes=("edv",), center=(0.0,), scale=(1.0,))


def draw(seed, frames=24):
    """Return a sector of speckle with a bright, beating ellipse to the right of its axis, and the ellipse's masks."""
    random, (y, x) = np.random.default_rng(seed), np.indices((96, 128))
    sector = (np.hypot(x - 63.5, y) < 96) & (abs(x - 63.5) < 0.88 * y + 1)
    radii = 10 + 1.5 * np.sin(np.arange(frames) * np.pi / 8)
    masks = np.stack([np.hypot(x - 78, (y - 58) / 1.9) < radius for radius in radii])
    grey = (np.where(masks, 220, 70) + random.integers(-15, 15, masks.shape)) * sector
    return grey.astype(np.uint8)[..., None].repeat(3, 3), masks


def put_on_screen(frames, masks, seed):
    margins = ((0, 0), *np.random.default_rng(seed).integers(25, 60, (2, 2)))
    frames, masks = np.pad(frames, (*margins, (0, 0))), np.pad(masks, margins)
    for frame in frames:
        cv2.putText(frame, "ADULT ECHO 50 Hz", (3, 14), cv2.FONT_HERSHEY_SIMPLEX, 0.5, (255, 255, 255), 2)
    return frames, masks


def dice(one, other):
    return 2 * (one & other).sum() / (one.sum() + other.sum())


class Network(torch.nn.Module):
    """Finds what is bright. It is sure of that only in the right half of the frame."""

    def __init__(self):
        super().__init__()
        self.weight, self.batches = torch.nn.Parameter(torch.ones(())), []

    def forward(self, batch):
        self.batches.append(batch)
        video = batch["video"].mean(2, keepdim=True)
        bright, (height, width) = (video > 0.55).float(), video.shape[-2:]
        x, y = (torch.arange(width) + 0.5) / width, (torch.arange(height)[:, None] + 0.5) / height
        centre = torch.stack([(bright * each).sum((3, 4)) / bright.sum((3, 4)) for each in (x, y)], -1)
        logits = torch.where(bright > 0, torch.where(x > 0.5, 9.0, 0.2), -9.0)
        return {"mask": logits, "edv": 1000 * bright.mean((1, 3, 4)), "centre": centre}


def build(output=MASKS, **changes):
    network, info = Network(), api.create_model("unet", outputs=[MASKS], preset="tiny").medvid
    with as_case(draw(0)[0]) as case:
        videos = [(replace(case, fps=25.0, spacing=(1.0, 1.0)), measure_frames(draw(n)[0][::8])) for n in range(3)]
    fit = QualityFit(dice=0.95, usual=(0, 0, 0), unsure=0.9, always=[1])
    form = replace(summarise_appearances(videos, [output]), **{"quality": fit, "turns": list(TURNS), **changes})
    clip = replace(info.clip, mean=(0.0,) * 3, std=(1.0,) * 3)
    network.medvid = replace(
        info, outputs=(output,), clip=clip, size=(96, 128), frames=2, stride=2, form=TrainingStatistics(scanner=form)
    )
    return api.Predictor.load(network)


def test_a_familiar_video_is_left_alone_and_costs_no_further_window():
    predictor, (frames, masks) = build(), draw(5)
    found = predictor(frames, fps=25, spacing=1)
    assert np.array_equal(found.masks, masks)
    assert (found.notes, found.cautions, found.adaptation.steps) == ((), (), ())
    assert sum(len(batch["video"]) for batch in predictor.model.batches) == 12


@pytest.mark.parametrize("seed", range(6))
def test_a_tinted_tilted_sector_is_found_on_any_screen(seed):
    predictor, (frames, masks) = build(), draw(seed)
    angle = (0, 20, -25)[seed % 3]
    frames, masks = (np.stack([Image.fromarray(x).rotate(angle, expand=True) for x in xs]) for xs in (frames, masks))
    frames, masks = put_on_screen((frames * (1, 0.9, 0.7)).astype(np.uint8), masks, seed)
    found = predictor(frames)
    assert found.adaptation.steps == (
        "cropped to the imaging area",
        "converted to greyscale",
        *["straightened"] * bool(angle),
    )
    assert dice(found.masks > 0, masks) > 0.96
    assert not found.masks[:, :20].any()
    assert all(torch.equal(batch["video"][:, :, 0], batch["video"][:, :, 2]) for batch in predictor.model.batches)
    assert len(found.notes) == 1
    assert "ejection_fraction_percent" in found.measurements
    as_it_is = predictor(frames, settings=["clip.adapt=false"])
    assert as_it_is.masks[:, :20].any()
    assert as_it_is.notes == ()


@pytest.mark.parametrize("mirrored", [False, True])
@pytest.mark.parametrize("quarters", range(4))
def test_every_orientation_gives_the_same_masks(quarters, mirrored):
    frames, masks = (np.rot90(each[:, :, ::-1] if mirrored else each, quarters, (1, 2)) for each in draw(quarters))
    found = build()(frames)
    assert np.array_equal(found.masks, masks)
    assert found.quality.dice == pytest.approx(0.95, abs=0.01)
    assert bool(found.notes) == (mirrored or quarters > 0)


def test_a_hard_patient_is_mirrored_if_that_is_far_better():
    frames = draw(0)[0]
    frames[:, 20:30, 56:62] = 220  # a patch in which the network is unsure either way
    found = build(turns=["mirror"])(frames[:, :, ::-1])
    assert found.adaptation.steps == ("mirrored",)
    assert 0.8 < found.quality.dice < 0.89


def test_a_model_of_a_named_side_is_cautioned_instead_of_mirrored():
    found = build(replace(MASKS, classes=("left_kidney",)))(draw(0)[0][:, :, ::-1])
    assert found.adaptation.steps == ()
    assert found.quality.doubt == "the model is unsure of the outlines"


@pytest.mark.parametrize(
    ("name", "is_sided"),
    [("LeftFold", True), ("kidney_R", True), ("RIGHT lung", True), ("left ventricle", False), ("cleft", False)],
)
def test_names_that_say_a_side(name, is_sided):
    assert has_laterality([replace(MASKS, classes=(name,))]) == is_sided


def test_a_dark_video_is_brightened():
    frames, masks = draw(0)
    found = build()(frames // 3)
    assert found.adaptation.steps == ("matched in brightness",)
    assert np.array_equal(found.masks, masks)


@pytest.mark.parametrize(("fps", "stride"), [(None, 2), (27, 2), (50, 4), (12.5, 1)])
def test_clips_span_the_time_of_training(fps, stride):
    predictor, (frames, masks) = build(), draw(0)
    assert np.array_equal(predictor(frames, fps=fps).masks, masks)
    assert predictor.model.batches[0]["frame_index"][0].tolist() == [0, stride]


def test_a_model_of_sizes_gets_its_scale_and_a_model_of_ratios_does_not():
    frames, predictor = draw(0)[0], build(VOLUME)
    usual, finer = (predictor(frames, spacing=mm).numbers["edv"] for mm in (1.0, 0.5))
    assert "matched in pixel spacing" in predictor(frames, spacing=0.5).adaptation.steps
    assert finer == pytest.approx(usual / 4, rel=0.05)
    assert build(replace(VOLUME, classes=("ef",)))(frames, spacing=0.5).adaptation.steps == ()


def test_a_model_of_masks_without_sectors_keeps_its_pixel_size():
    predictor, (frames, masks) = build(sector_deg=None), draw(0)
    assert dice(predictor(frames, spacing=1.5).masks > 0, masks) > 0.98
    assert predictor.model.batches[0]["video"].shape[-2:] == (144, 192)


def read_flow(source, frames):
    return np.broadcast_to(np.float32([3, 1])[:, None, None], (len(frames), 2, *source.options)).copy()


@pytest.mark.parametrize("quarters", range(4))
def test_points_prompts_and_flow_follow_the_adaptation(quarters, monkeypatch):
    frames, masks = put_on_screen(*(np.rot90(each, quarters, (1, 2)).copy() for each in draw(0)), quarters)
    predictor, inside = build(OutputSpec(name="centre", task="points", classes=("lv",))), np.argwhere(masks[0])[:, ::-1]
    assert predictor(frames).points["centre"][0, 0] == pytest.approx(inside.mean(0), abs=0.3)

    batch = predictor.model.batches[0]
    affine, seen = batch["affine"][0], batch["video"][0, 0, 0].numpy() > 0.55
    box = (*inside.min(0).tolist(), *inside.max(0).tolist())
    prompt = Prompt(frame=0, label=1, box=box, mask=masks[0]).to_model(0, affine, (96, 128))
    assert dice(prompt["mask"].numpy() > 0, seen) > 0.95
    assert prompt["box"].tolist() == pytest.approx([*np.argwhere(seen.T).min(0), *np.argwhere(seen.T).max(0)], abs=1.1)

    monkeypatch.setattr(json, "read_flow", read_flow, raising=False)  # a module that can be imported by name
    with as_case(frames) as case:
        flow = Source(reader="json:read_flow", kind="vector", options=masks.shape[1:])
        case = replace(case, streams={**case.streams, "flow": flow})
        with_flow = replace(predictor.info, clip=replace(predictor.info.clip, streams=("video", "flow")))
        moved = read_stream(match_video(with_flow, case).adaptation.streams["flow"], [0])
    assert moved[0, :, 48, 64] == pytest.approx(affine[:2, :2].numpy() @ (3, 1), abs=1e-4)


def break_up(frames):
    frames[:, 52:64, 60:95] = 70
    return frames


@pytest.mark.parametrize(
    ("spoil", "doubt"),
    [
        (np.zeros_like, "the video shows nothing"),
        (lambda frames: frames[:1].repeat(24, 0), "the video is frozen"),
        (break_up, "a structure is missing or falls into pieces"),
    ],
)
def test_doubtful_masks_give_no_ejection_fraction(spoil, doubt):
    found = build()(spoil(draw(0)[0]))
    assert found.findings == (f"No ejection fraction: {doubt}.",)
    assert found.cautions == (*found.input_warnings, f"The masks cannot be trusted, because {doubt}.")


def test_stray_pieces_are_removed_only_from_anatomy_that_has_one_piece():
    frames, masks = draw(0)
    frames[:, 70:74, 100:104] = 220
    assert np.array_equal(build(in_one_piece=[1])(frames).masks, masks)
    assert build()(frames).masks[:, 70:74, 100:104].all()


def test_predict_agrees_with_the_predictor_and_an_ensemble_and_lists_doubtful_videos_first(tmp_path):
    videos = {"a": put_on_screen(*draw(0), 0)[0][:, :, ::-1], "b": break_up(draw(1)[0])}
    for name, frames in videos.items():
        (tmp_path / "in" / name).mkdir(parents=True)
        for number, frame in enumerate(frames):
            Image.fromarray(frame).save(tmp_path / "in" / name / f"{number:02}.png")
    folder, _ = api.predict(build().model, tmp_path / "in", tmp_path / "out", video=False, progress=False)
    written = np.stack([Image.open(file) for file in sorted(folder.glob("masks/*.png"))])
    assert np.array_equal(written, build()(videos["a"]).masks)
    assert np.array_equal(written, api.Predictor.load(Ensemble([build().model, build().model]))(videos["a"]).masks)
    rows = list(csv.DictReader((tmp_path / "out" / "predictions.csv").read_text("utf-8-sig").splitlines()))
    assert [(row["case_id"], row["doubtful"]) for row in rows] == [("b", "yes"), ("a", "no")]
    assert rows[1]["adapted"] == "cropped to the imaging area and mirrored"
    assert json.loads((folder / "made.json").read_text())["adaptation"]["matrix"][0][0] < 0


def test_a_model_without_a_form_adapts_only_if_asked():
    predictor, (frames, masks) = build(), put_on_screen(*draw(0), 0)
    predictor.model.medvid = replace(predictor.info, form=TrainingStatistics())
    found = predictor(frames)
    assert (found.quality, found.adaptation.steps) == (None, ())
    assert dice(predictor(frames, settings=["clip.adapt=true"]).masks > 0, masks) > 0.96


def test_the_form_holds_no_exact_value_of_a_recording():
    with as_case(frames := draw(0)[0]) as case:
        spans = summarise_appearances(
            [(replace(case, fps=50.793, spacing=(0.663, 0.663)), measure_frames(frames))], []
        ).spans
    assert (spans["fps"], spans["height_mm"]) == ((51, 51, 51), (64, 64, 64))


@pytest.mark.parametrize("around", ["white margins", "a grey screen in black margins", "a panel", "a black start"])
def test_the_sector_is_found_despite(around):
    frames, masks = put_on_screen(*draw(0), 0)
    if around == "a black start":
        frames[:4] = masks[:4] = 0
    elif around == "a panel":
        frames[:, :, np.nonzero(frames[0, 30:])[1].max() - 12 :] = 150
    else:
        screen, margin = (0, 255) if around == "white margins" else (20, 0)
        frames = frames.clip(screen)
        frames[:, -12:] = frames[:, :2] = frames[:, :, :12] = frames[:, :, -12:] = margin
    found = build()(frames)
    assert "cropped to the imaging area" in found.adaptation.steps
    assert not found.masks[:, :20].any()
    assert (found.masks > 0)[masks].mean() > 0.95
