"""Store the ONNX export of a tiny model with a threshold for lesions, for later versions to open.

    python tests/compat/make_lesions.py tests/compat/stored/lesions/ONNX_FORMAT.tar.xz

The archive holds ``onnx``, and in ``answers.npz`` a drawn ``video`` with its ``mask``. It is never made again.
"""

import contextlib
import sys
import tarfile
import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

import medvid
from medvid_core import OutputSpec
from medvid_deploy.export.write import export


class Bright(torch.nn.Module):
    def initial_state(self, clips):
        return None

    def forward(self, batch):
        return {"mask": 3 * batch["video"][:, :, :1]}


def write(archive):
    if archive.exists():
        sys.exit(f"{archive} exists, and is never made again. Name another.")
    output = OutputSpec(name="mask", task="segmentation", classes=("polyp",), lesions=("polyp",))
    model, info = Bright(), medvid.create_model("unet", outputs=[output], preset="tiny").medvid
    model.medvid = replace(info, size=(32, 32), frames=1, lesions={"threshold": 0.9})
    video = np.zeros((8, 32, 32, 3), np.uint8)
    video[:, 2:10, 2:10] = video[:, 20:28, 20:28] = 150
    video[4:6, 2:10, 2:10] = 255  # only this square becomes clear
    with tempfile.TemporaryDirectory(prefix="medvid-") as folder, contextlib.chdir(folder):
        export(model, Path("onnx"))
        np.savez("answers.npz", video=video, mask=medvid.Predictor.load(model)(video).masks)
        with tarfile.open(archive, "w:xz") as file:
            for name in ("onnx", "answers.npz"):
                file.add(name, filter=lambda member: member.replace(uid=0, gid=0, uname="", gname="", deep=False))


if __name__ == "__main__":
    write(Path(sys.argv.pop()).resolve())
