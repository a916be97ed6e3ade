"""Train nnU-Net's 2D configuration for a given CPU time, and segment other frames with it.

``elsewhere.py`` runs this in an environment that has ``nnunetv2`` and need not have medvid:
``python nnunet_2d.py FOLDER SECONDS SEED``. FOLDER holds ``raw/Dataset001_frames`` in nnU-Net's layout; the masks of
its ``imagesTs`` are written to ``FOLDER/predicted``.

Plan, network, augmentation, loss, optimiser and mirrored prediction are nnU-Net's own. Two things are changed, since
its 250,000 steps would take months: the learning rate decays over the given time, and a batch has two frames, its
minimum. With the planned batch, the time would pay for a few dozen steps.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

DATASET = "Dataset001_frames"


def main(folder: Path, seconds: float, seed: int) -> None:
    for name in ("raw", "preprocessed", "results"):  # read when nnU-Net is imported
        os.environ[f"nnUNet_{name}"] = str(folder / name)
    os.environ |= {"nnUNet_n_proc_DA": "1", "nnUNet_compile": "false"}
    import numpy as np
    import torch
    from nnunetv2.experiment_planning import plan_and_preprocess_api as planning
    from nnunetv2.inference.predict_from_raw_data import nnUNetPredictor
    from nnunetv2.run.run_training import get_trainer_from_args
    from PIL import Image

    planning.extract_fingerprints([1], num_processes=1, verbose=False)
    planning.plan_experiments([1])
    planning.preprocess([1], configurations=["2d"], num_processes=[1])
    file = folder / "preprocessed" / DATASET / "nnUNetPlans.json"
    plans = json.loads(file.read_text())
    plans["configurations"]["2d"]["batch_size"] = 2
    file.write_text(json.dumps(plans))

    os.environ["nnUNet_n_proc_DA"] = "0"  # noqa: SIM112  (augment in this process, whose time is counted)
    torch.manual_seed(seed)
    np.random.seed(seed)
    device = torch.device("cpu")
    trainer = get_trainer_from_args(DATASET, "2d", "all", device=device)
    trainer.on_train_start()
    trainer.network.train()
    began, steps = time.process_time(), 0
    while (done := (time.process_time() - began) / seconds) < 1:
        trainer.lr_scheduler.step(done * trainer.num_epochs)
        trainer.train_step(next(trainer.dataloader_train))
        steps += 1

    trainer.set_deep_supervision_enabled(False)
    predictor = nnUNetPredictor(device=device, perform_everything_on_device=False, allow_tqdm=False)
    predictor.manual_initialization(
        trainer.network,
        trainer.plans_manager,
        trainer.configuration_manager,
        [trainer.network.state_dict()],
        trainer.dataset_json,
        type(trainer).__name__,
        trainer.inference_allowed_mirroring_axes,
    )
    reader, out = trainer.plans_manager.image_reader_writer_class(), folder / "predicted"
    out.mkdir(exist_ok=True)
    for path in sorted((folder / "raw" / DATASET / "imagesTs").iterdir()):
        mask = predictor.predict_single_npy_array(*reader.read_images([str(path)]))
        Image.fromarray(np.asarray(mask[0], np.uint8)).save(out / path.name.replace("_0000", ""))
    print(json.dumps({"steps": steps}))


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), float(sys.argv[2]), int(sys.argv[3]))
