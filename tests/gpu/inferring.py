"""Predict and score on the CPU and on CUDA, and print how far they differ and what the stand-in has counted, as JSON.

``python inferring.py FOLDER`` uses the stand-in. With a real GPU, call `compare` instead; its counts are empty.
"""

import json
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import accelerate  # noqa: F401  (libraries ask the driver when they are imported, if they believe in a GPU)
import cv2
import numpy as np
import standin
import torch
from PIL import Image

import medvid
from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.scorer import Scorer
from medvid.prediction.adapting.appearance import measure_frames
from medvid.prediction.adapting.form import summarise_appearances
from medvid.prediction.arrays import as_case
from medvid.settings.evaluation import EvaluateConfig
from medvid.system.device_scope import on_device
from medvid_core import Case, OutputSpec, Source
from medvid_core.data.loader import ClipPlan
from medvid_core.evaluation.scoring import score_cases
from medvid_core.models.training_videos import QualityFit, TrainingStatistics
from medvid_medivista_sam.network.attention import AttentionStage

HEART = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo"))
POLYP = OutputSpec(name="mask", task="segmentation", classes=("polyp",))
SIZE, SOURCE_SIZE = (48, 64), (96, 128)
LONG, STILLS = 150, 20


def draw(seed, frames):
    """Return a sector with a beating ellipse in a ring and a stray speck, uint8 [T,H,W], and the masks."""
    random, (y, x) = np.random.default_rng(seed), np.indices(SOURCE_SIZE)
    sector = (np.hypot(x - 63.5, y) < 96) & (abs(x - 63.5) < 0.88 * y + 1)
    radii = 10 + 1.5 * np.sin(seed + np.arange(frames) * np.pi / 8)[:, None, None]
    distance = np.hypot(x - 70, (y - 58) / 1.9) - radii
    masks = np.select([distance < 0, distance < 5], [1, 2]).astype(np.uint8)
    grey = np.array([60, 230, 150])[masks] + random.integers(-15, 15, masks.shape)
    grey[:, 60:65, 36:41] = 230
    return (grey * sector).astype(np.uint8), masks


def read_frames(source, frames):
    return draw(*source.options)[0][list(frames)]


def read_masks(source, frames):
    masks = draw(*source.options)[1][list(frames)]
    masks[:, :8] = 255
    return masks


read_frames.thread_safe = read_masks.thread_safe = True


class Network(torch.nn.Module):
    """Tells the classes by their brightness, and notes the size of each batch."""

    def __init__(self, channels):
        super().__init__()
        self.levels = torch.nn.Parameter(torch.tensor([0.2, 0.9, 0.6]).view(3, 1, 1))
        self.channels, self.sizes = channels, []

    def forward(self, batch):
        self.sizes.append(len(batch["video"]))
        logits = -30 * (batch["video"].mean(2, keepdim=True) - self.levels).abs()
        return {"mask": logits if self.channels == 3 else logits[:, :, 1:2] - logits[:, :, 2:]}


def build(device, output=HEART, frames=1, has_stage=False):
    torch.manual_seed(0)
    network, info = Network(len(output.classes)), medvid.create_model("unet", outputs=[output], preset="tiny").medvid
    if has_stage:
        network.temporal_stage = AttentionStage()
        network.temporal_stage.strength.data.fill_(1)
    with as_case(draw(0, 4)[0]) as case:
        videos = [(case, measure_frames(draw(seed, 3)[0][..., None].repeat(3, 3))) for seed in range(3)]
    fit = QualityFit(dice=0.95, usual=(0.1, 0.1, 0), unsure=0.5, always=[1])
    form = replace(summarise_appearances(videos, [output]), quality=fit, in_one_piece=(1,) if output is HEART else ())
    clip = replace(info.clip, mean=(0.0,) * 3, std=(1.0,) * 3)
    network.medvid = replace(info, clip=clip, size=SIZE, frames=frames, stride=1, form=TrainingStatistics(scanner=form))
    return medvid.Predictor.load(network, device=device)


def put_on_screen(frames):
    frames = np.pad(frames, ((0, 0), (30, 30), (50, 40)))
    for frame in frames:
        cv2.putText(frame, "ADULT ECHO 50 Hz", (3, 14), cv2.FONT_HERSHEY_SIMPLEX, 0.5, (255,), 2)
    return frames


def predict(device, video, overlap=0, **model):
    predictor = build(device, **model)
    prediction = predictor(video, overlap=overlap)
    assert np.array_equal(prediction.pixels[:, 1], (prediction.masks == 1).sum((1, 2)))
    return predictor.model.sizes, {"masks": prediction.masks, "scores": [prediction.quality.dice]}


def score(device, metrics):
    predictor = build(device)
    cases = []
    for seed in range(STILLS):
        video = Source(reader="inferring:read_frames", options=(seed, 2))
        mask = Source(reader="inferring:read_masks", options=(seed, 2), values=(0, 1, 2), ignore=255)
        streams, labelled = {"video": video, "mask": mask}, (1,) if seed % 2 else None
        cases.append(Case(case_id=f"{seed}", group_id=f"{seed}", frames=2, streams=streams, labelled=labelled))
    clips = ClipPlan(predictor.info.clip_config(), predictor.info.clip)
    scorer = Scorer((HEART,), build_metrics(metrics, (HEART,)), clips, predictor.device, EvaluateConfig())
    rows = score_cases(predictor.model, cases, scorer)
    scores = [row[name] for row in rows for name in metrics]
    fractions = np.stack([row.pixels / row.pixels.sum() for row in rows])
    return predictor.model.sizes, {"masks": fractions > 0.01, "scores": [*scores, *fractions.flat]}


def write_predictions(device, folder):
    paths = [folder / f"clip_{name}" for name in "abc"]
    for seed, path in enumerate(paths):
        path.mkdir(exist_ok=True)
        for number, frame in enumerate(draw(seed, 2)[0]):
            Image.fromarray(frame).save(path / f"{number}.png")
    predictor = build(device)
    with on_device(device):
        folders = medvid.predict(predictor.model, paths, folder / device, video=False, progress=False)
    masks = [np.asarray(Image.open(file)) for case in folders for file in sorted(case.glob("masks/*.png"))]
    return predictor.model.sizes, {"masks": np.stack(masks), "scores": [len(folders)]}


def with_full_memory(job, device):
    """Do a job on a GPU that has no room to decide the classes of any pixels."""
    refusals = []

    def argmax(maps, axis):
        if maps.is_cuda:
            refusals.append(maps.shape)
            raise torch.OutOfMemoryError("CUDA out of memory")
        return torch.argmax(maps, axis)

    with mock.patch.object(torch.Tensor, "argmax", argmax):
        result = job(device)
    assert bool(refusals) == (device == "cuda")
    return result


def compare(folder):
    """Return for each job the sizes of its batches on CUDA, its differences from the CPU, and the counts."""
    long = draw(0, LONG)[0]
    jobs = {
        "plain": lambda device: predict(device, long),
        "adapted": lambda device: predict(device, put_on_screen(long[:20])),
        "overlapping": lambda device: predict(device, long[:21], overlap=2, frames=4),
        "temporal stage": lambda device: predict(device, long, has_stage=True),
        "lesions": lambda device: predict(device, long[:20], output=POLYP),
        "validation": lambda device: score(device, ["dice", "jaccard", "mae"]),
        "test": lambda device: score(device, ["dice", "hd95", "s-measure"]),
        "folder": lambda device: write_predictions(device, folder),
    }
    jobs |= {f"{name} without memory": partial(with_full_memory, jobs[name]) for name in ("adapted", "test")}
    results = {}
    for name, job in jobs.items():
        _, expected = job("cpu")
        with standin.counting() as counts:
            sizes, computed = job("cuda")
        results[name] = {
            "sizes": sizes,
            "foreground": float(np.mean(expected["masks"] > 0)),
            "other_pixels": float(np.mean(computed["masks"] != expected["masks"])),
            "score_difference": float(np.abs(np.subtract(computed["scores"], expected["scores"])).max()),
            **vars(counts),
        }
    return results


if __name__ == "__main__":
    with standin.cuda():
        print(json.dumps(compare(Path(sys.argv[1]))))
