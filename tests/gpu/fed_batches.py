"""Compare the batches of `CudaFeeder` with those that the CPU makes, and print the differences as one line of JSON.

``python fed_batches.py FOLDER``, on the stand-in. On a real GPU, a test calls `compare_all` itself.
"""

import json
import os
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
from PIL import Image

from medvid.cohort.training_clips import build_training_clips
from medvid.media.augmenting.settings import AugmentConfig
from medvid.training.feeding.budget import Budget
from medvid.training.feeding.cache import DiskCache
from medvid.training.feeding.cuda import build_feeder
from medvid_core.cases import Case, Source
from medvid_core.config.settings import ClipConfig
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem, RankBatchSampler
from medvid_core.runtime.stopping import StopControl
from medvid_core.specs import ClipSpec

STEPS = 12
CHANGES = AugmentConfig(horizontal_flip=0.5, rotation_deg=20, deform=0.5, scanner=0.3, contrast=0.3)
ROUTES = {
    "device": (CHANGES, 0),
    "device, with workers": (CHANGES, 2),
    "unchanged": (AugmentConfig(), 0),
    "host, with workers": (replace(CHANGES, noise=0.05), 1),
}


def write_cases(folder):
    """Return grey videos of one to five frames. The first has colour, and the files of the last are missing."""
    cases = []
    for number in range(6):
        frames = 1 + number % 5
        paths = {name: tuple(str(folder / f"{name}{number}-{n}.png") for n in range(frames)) for name in "vm"}
        for video_path, mask_path in zip(*paths.values(), strict=True) if number < 5 else ():
            coarse = np.random.default_rng(len(video_path) + number).integers(256, size=(4, 5, 3), dtype=np.uint8)
            image = Image.fromarray(coarse).resize((40, 32), Image.BILINEAR)
            image.convert("L" if number else "RGB").save(video_path)
            image.convert("L").point(lambda level: level > 128).save(mask_path)
        streams = {
            "video": Source(reader="frames", paths=paths["v"]),
            "mask": Source(reader="frames", paths=paths["m"], values=(0, 1)),
        }
        targets = {"frame_targets": {"phase": (0.5,) * frames}, "targets": {"size": 1.0} if number % 2 else {}}
        cases.append(Case(case_id=f"case-{number}", group_id="a", frames=frames, streams=streams, **targets))
    return cases


def build_dataset(folder, config):
    budget = Budget(folder / "cache", 10**8)
    if not budget.folder.exists():
        budget.create()
    clip = ClipConfig(frames=3, stride=1, size=(32, 40), padding="zero", black_out=False)
    plan = ClipPlan(clip, ClipSpec(), frame_cache=DiskCache(budget))
    items = [ClipItem(number, None, is_balanced=number == 3) for number in range(6)]
    dataset = build_training_clips(write_cases(folder), items, plan, config, seed=3)
    dataset.compact = True
    return dataset


def load_batches(dataset, device, workers):
    """Return the micro-batches of all steps, which are kept until the end, and the feeder."""
    trainer = SimpleNamespace(
        accelerator=SimpleNamespace(device=torch.device(device)),
        dataset=dataset,
        batches=RankBatchSampler(3, len(dataset.items), 6, 2, 0, 1, 0, STEPS),
        workers=workers,
        stop=StopControl(),
        run=SimpleNamespace(main=False),
        train=SimpleNamespace(accumulate=2),
        state=SimpleNamespace(step=0),
        method=SimpleNamespace(choose_clips=None),
    )
    feeder = build_feeder(trainer)
    feeder.start()
    return [batch for _ in range(STEPS) for batch in feeder.load_next_step()], feeder


def compare_with_cpu(dataset, workers):
    """Return the GPU's batches; and who has augmented them, and how far they are from the CPU's."""
    batches, feeder = load_batches(dataset, "cuda:0", workers)
    video_errors, mask_errors = [], []
    for batch, wanted in zip(batches, load_batches(dataset, "cpu", 0)[0], strict=True):
        assert batch.keys() == wanted.keys()
        for key in batch.keys() - {"video", "mask"}:
            if isinstance(wanted[key], list):
                assert batch[key] == wanted[key]
            else:
                _assert_same_on_gpu(batch[key], wanted[key])
        assert (batch["video"].dtype, batch["mask"].dtype) == (torch.float32, torch.int64)
        video_errors.append(float((batch["video"].cpu() - wanted["video"]).abs().max()))
        mask_errors.append(float((batch["mask"].cpu() != wanted["mask"]).float().mean()))
    return batches, {
        "feeder": type(feeder).__name__,
        "on_device": getattr(feeder, "augmenter", None) is not None,
        "video_levels": max(video_errors) * 255 * max(dataset.clip_plan.spec.std),
        "mask_fraction": max(mask_errors),
        "failed": sorted({case for batch in batches for case, problem in _list_problems(batch) if problem}),
    }


def compare_all(folder):
    """Return the comparison of each route, and whether its videos equal those of the first."""
    results, first_batches = {}, None
    for name, (config, workers) in ROUTES.items():
        batches, results[name] = compare_with_cpu(build_dataset(folder, config), workers)
        first_batches = first_batches or batches
        pairs = zip(batches, first_batches, strict=True)
        results[name]["as_first"] = all(torch.equal(one["video"], other["video"]) for one, other in pairs)
    return results


def _list_problems(batch):
    return zip(batch["case_id"], batch["problem"], strict=True)


def _assert_same_on_gpu(value, wanted):
    if isinstance(wanted, dict):
        assert value.keys() == wanted.keys()
        for key in wanted:
            _assert_same_on_gpu(value[key], wanted[key])
    else:
        assert value.is_cuda
        torch.testing.assert_close(value.cpu(), wanted, rtol=0, atol=0, equal_nan=True)


if __name__ == "__main__":
    import accelerate  # noqa: F401  (it asks the driver when it is imported, if it believes in a GPU)
    import standin

    folder = Path(sys.argv[1])
    with standin.cuda():
        os.environ.pop("MEDVID_EXPERIMENTAL_GPU", None)
        by_default = compare_with_cpu(build_dataset(folder, CHANGES), 0)[1]
        os.environ["MEDVID_EXPERIMENTAL_GPU"] = "1"
        with standin.counting() as counts:
            load_batches(build_dataset(folder, CHANGES), "cuda:0", 0)
        print(json.dumps({"default": by_default, "waits": counts.waits, "routes": compare_all(folder)}), flush=True)
