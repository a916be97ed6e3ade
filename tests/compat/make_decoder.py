"""Store a tiny model with a rate of analysis and a decoder, with its ONNX export, for later versions to open.

    python tests/compat/make_decoder.py tests/compat/stored/decoders/ONNX_FORMAT.tar.xz

The archive holds ``model.safetensors``, ``onnx``, a phantom's frames in ``video.npy``, and the model's ``answers.npz``
for them. An archive is never made again: add another.
"""

import contextlib
import sys
import tarfile
import tempfile
from pathlib import Path

import numpy as np
import torch

import medvid
from medvid_core import load_model, read_images, save_model
from medvid_deploy.export.write import export

SETTINGS = (
    "preset=tiny dataset.question=phase dataset.patients=10 model.decoder=true model.frozen=true model.layers=0 "
    "clip.rate=10 clip.stride=2 clip.frames=4 clip.size=[32,32] clip.adapt=false train.max_steps=2 "
    "train.temporal_steps=2 train.workers=0 evaluate.overlays=0 cache=cache"
)


def write(archive):
    if archive.exists():
        sys.exit(f"{archive} exists, and is never made again. Name another.")
    with tempfile.TemporaryDirectory(prefix="medvid-") as folder, contextlib.chdir(folder):
        medvid.train("cnn-mamba", "motion-phantom", SETTINGS.split(), out="run")
        model = load_model("run/model.safetensors")
        for weights in model.frames.parameters():  # repeated values compress well
            weights.data = torch.from_numpy(np.resize(weights.data.flatten()[:251].numpy(), weights.shape))
        for _, decoder in model.decoders.items():
            decoder.blend.fill_(0.5)  # every part counts, so that a change in any of them shows
        save_model(model, "model.safetensors")
        export(model, Path("onnx"))
        case = medvid.open_dataset("motion-phantom", question="phase").cases[0]
        video = read_images(case.streams["video"], range(case.frames))[:, ::4, ::4]
        np.save("video.npy", video)
        np.savez("answers.npz", **medvid.Predictor.load("model.safetensors")(video).scored.predicted)
        with tarfile.open(archive, "w:xz") as file:
            for name in ("model.safetensors", "onnx", "video.npy", "answers.npz"):
                file.add(name, filter=lambda member: member.replace(uid=0, gid=0, uname="", gname="", deep=False))


if __name__ == "__main__":
    write(Path(sys.argv.pop()).resolve())
