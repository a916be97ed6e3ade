"""The package ``nnunetv2`` on single grey frames, for a given CPU time. It needs an environment of its own.

The planner, network, augmentation, loss and optimiser are nnU-Net's. Two changes favour it on a CPU: a batch of two, so
that it takes more steps, and a schedule that ends with the time. It predicts without mirroring. The data and the Dice
are those of ``varied_unet.py``.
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


def train(about: dict, root: Path, seconds: float) -> nnUNetPredictor:
    """Plan, preprocess and train, and return nnU-Net's predictor."""
    from nnunetv2.experiment_planning import plan_and_preprocess_api as preparation
    from nnunetv2.inference.predict_from_raw_data import nnUNetPredictor
    from nnunetv2.training.nnUNetTrainer.nnUNetTrainer import nnUNetTrainer

    preparation.extract_fingerprints([1], num_processes=1)
    preparation.plan_experiments([1])
    preparation.preprocess([1], configurations=("2d",), num_processes=(1,))
    plans = json.loads((root / "nnUNet_preprocessed" / DATASET / "nnUNetPlans.json").read_text("utf-8"))
    plans["configurations"]["2d"]["batch_size"] = BATCH
    device = torch.device("cpu")
    trainer = nnUNetTrainer(plans | {"continue_training": False}, "2d", "all", about, device)
    os.environ["nnUNet_n_proc_DA"] = "0"  # noqa: SIM112  # augment in this process, so that the time counts
    trainer.on_train_start()
    trainer.network.train()
    start = time.process_time()
    steps = 0
    while (done := (time.process_time() - start) / seconds) < 1:
        for group in trainer.optimizer.param_groups:
            group["lr"] = trainer.initial_lr * (1 - done) ** 0.9
        trainer.train_step(next(trainer.dataloader_train))
        steps += 1
    print(steps, "steps")
    trainer.set_deep_supervision_enabled(False)
    predictor = nnUNetPredictor(
        use_mirroring=False, perform_everything_on_device=False, device=device, allow_tqdm=False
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
    arguments = parser.parse_args()
    torch.manual_seed(0)
    with tempfile.TemporaryDirectory() as scratch:
        root = Path(scratch)
        folders = {name: str(root / name) for name in ("nnUNet_raw", "nnUNet_preprocessed", "nnUNet_results")}
        os.environ.update(folders, nnUNet_n_proc_DA="1")  # nnU-Net reads these when it is imported
        about = write_dataset(arguments.training, root / "nnUNet_raw" / DATASET)
        predictor = train(about, root, arguments.seconds)
    dice = []
    for frames, masks in read_videos(arguments.test, "L"):
        predicted = np.stack([predict(predictor, frame) for frame in frames])
        dice.append(list(score(torch.tensor(predicted), torch.tensor(masks), len(about["labels"]))))
    print_dice(arguments.test, dice)


if __name__ == "__main__":
    main()
