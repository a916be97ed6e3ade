"""Store the ONNX export of a tiny model that adapts videos and withholds numbers, for later versions to open.

    python tests/compat/make_adapting.py tests/compat/stored/adapting/ONNX_FORMAT.tar.xz

The archive holds ``onnx``, and in ``answers.npz`` a drawn ``video`` with what ``predict`` answered. It is never made
again.
"""

import contextlib
import sys
import tarfile
import tempfile
from pathlib import Path

import numpy as np

import medvid
from medvid.testing.parity import load_module
from medvid_deploy.export.write import export

made = load_module(Path(__file__).resolve().parents[2] / "plugins/deploy/tests/test_export_adapting.py")


def write(archive):
    if archive.exists():
        sys.exit(f"{archive} exists, and is never made again. Name another.")
    settings = {"shrinkage": {"x": {"shares": [1.0, 0.0, 1.0]}}, "class_weights": {"phase": (1.0, 4.0)}}
    model = made.build([made.MASK, made.PHASE, made.NUMBERS], **settings)
    video = made.change(made.film(0, 4), "on a whole screen")
    with tempfile.TemporaryDirectory(prefix="medvid-") as folder, contextlib.chdir(folder):
        export(model, Path("onnx"))
        found = medvid.Predictor.load(model)(video)
        others = {name: found.scored.predicted[name] for name in ("phase", "phase:weighted", "x")}
        np.savez("answers.npz", video=video, mask=found.masks, **others)
        with tarfile.open(archive, "w:xz") as file:
            for name in ("onnx", "answers.npz"):
                file.add(name, filter=lambda member: member.replace(uid=0, gid=0, uname="", gname="", deep=False))


if __name__ == "__main__":
    write(Path(sys.argv.pop()).resolve())
