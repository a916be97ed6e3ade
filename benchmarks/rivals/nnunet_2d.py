"""The package ``nnunetv2`` on single grey frames, for a given CPU time. It needs an environment of its own.

The planner, network, augmentation, loss and optimiser are nnU-Net's. Two changes favour it on a CPU: a batch of two, so
that it takes more steps, and a schedule that ends with the time. It predicts without mirroring. The data and the Dice
are those of ``varied_unet.py``.

With ``--gpu``, it keeps its own batch and gets twelve workers. The seconds are then those of the clock from its third
step on, so neither preprocessing nor compiling is charged.
"""

import argparse
import json
import os
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch
from PIL import Image
from varied_unet import print_dice, read_videos, score

if TYPE_CHECKING:
    from nnunetv2.inference.predict_from_raw_data import nnUNetPredictor

DATASET = "Dataset001_Frames"
BATCH = 2
GPU_WORKERS, GPU_WARMUP_STEPS = 12, 2
FLAT_SPACING = (999, 1, 1)
"""How nnU-Net marks a picture that is no volume."""


def write_dataset(data: Path, folder: Path) -> dict:
    """Write each frame as a case of nnU-Net, and return the content of ``dataset.json``."""
    for name in ("imagesTr", "labelsTr"):
        (folder / name).mkdir(parents=True)
    pairs = [pair for frames, masks in read_videos(data, "L") for pair in zip(frames, masks, strict=True)]
    for number, (frame, mask) in enumerate(pairs):
        Image.fromarray(frame[..., 0].astype(np.uint8)).save(folder / f"imagesTr/{number}_0000.png")
        Image.fromarray(mask.astype(np.uint8)).save(folder / f"labelsTr/{number}.png")
    last_class = max(int(mask.max()) for _, mask in pairs)
    labels = {"background": 0} | {f"class{label}": label for label in range(1, last_class + 1)}
    about = {"channel_names": {"0": "grey"}, "labels": labels, "numTraining": len(pairs), "file_ending": ".png"}
    (folder / "dataset.json").write_text(json.dumps(about), "utf-8")
    return about


def train(about: dict, root: Path, seconds: float, on_gpu: bool) -> nnUNetPredictor:
    """Plan, preprocess and train, and return nnU-Net's predictor."""
    from nnunetv2.experiment_planning import plan_and_preprocess_api as preparation
    from nnunetv2.inference.predict_from_raw_data import nnUNetPredictor
    from nnunetv2.training.nnUNetTrainer.nnUNetTrainer import nnUNetTrainer

    processes = GPU_WORKERS if on_gpu else 1
    preparation.extract_fingerprints([1], num_processes=processes)
    preparation.plan_experiments([1])
    preparation.preprocess([1], configurations=("2d",), num_processes=(processes,))
    plans = json.loads((root / "nnUNet_preprocessed" / DATASET / "nnUNetPlans.json").read_text("utf-8"))
    if not on_gpu:
        plans["configurations"]["2d"]["batch_size"] = BATCH
    device, clock = (torch.device("cuda"), time.perf_counter) if on_gpu else (torch.device("cpu"), time.process_time)
    trainer = nnUNetTrainer(plans | {"continue_training": False}, "2d", "all", about, device)
    # on a CPU, augment in this process, so that the time counts
    os.environ["nnUNet_n_proc_DA"] = str(GPU_WORKERS if on_gpu else 0)  # noqa: SIM112
    torch.backends.cudnn.benchmark = True  # as its own command does
    trainer.on_train_start()
    trainer.network.train()
    for _ in range(GPU_WARMUP_STEPS if on_gpu else 0):
        trainer.train_step(next(trainer.dataloader_train))
    start = clock()
    steps = 0
    while (done := (clock() - start) / seconds) < 1:
        for group in trainer.optimizer.param_groups:
            group["lr"] = trainer.initial_lr * (1 - done) ** 0.9
        trainer.train_step(next(trainer.dataloader_train))
        steps += 1
    print(steps, "steps")
    if on_gpu:
        trainer.dataloader_train._finish()
        trainer.dataloader_val._finish()
    trainer.set_deep_supervision_enabled(False)
    predictor = nnUNetPredictor(
        use_mirroring=False, perform_everything_on_device=on_gpu, device=device, allow_tqdm=False
    )
    weights = [trainer.network.state_dict()]
    predictor.manual_initialization(
        trainer.network, trainer.plans_manager, trainer.configuration_manager, weights, about, "nnUNetTrainer", None
    )
    return predictor


def predict(predictor: nnUNetPredictor, frame: np.ndarray) -> np.ndarray:
    """Return the mask [H,W] of a frame [H,W,1]."""
    volume = frame[None, None, ..., 0].astype(np.float32)
    return predictor.predict_single_npy_array(volume, {"spacing": FLAT_SPACING})[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float, help="CPU time of the training")
    parser.add_argument("training", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("--gpu", action="store_true")
    arguments = parser.parse_args()
    torch.manual_seed(0)
    with tempfile.TemporaryDirectory() as scratch:
        root = Path(scratch)
        folders = {name: str(root / name) for name in ("nnUNet_raw", "nnUNet_preprocessed", "nnUNet_results")}
        os.environ.update(folders, nnUNet_n_proc_DA="1")  # nnU-Net reads these when it is imported
        about = write_dataset(arguments.training, root / "nnUNet_raw" / DATASET)
        predictor = train(about, root, arguments.seconds, arguments.gpu)
    dice = []
    for frames, masks in read_videos(arguments.test, "L"):
        predicted = np.stack([predict(predictor, frame) for frame in frames])
        dice.append(list(score(torch.tensor(predicted), torch.tensor(masks), len(about["labels"]))))
    print_dice(arguments.test, dice)


if __name__ == "__main__":
    main()
