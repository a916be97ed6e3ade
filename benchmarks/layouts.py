"""Train on one of three echo layouts, and test on the two others, whose classes differ; on phantom hearts.

Run from the repository: ``python benchmarks/layouts.py > benchmarks/results/layouts.md``. Videos and runs are kept in
``--out``; repeat the command to resume after a stop.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import av
import nibabel
import numpy as np
from measuring import machine, table
from pretraining import trained

from medvid.cli.main import main as medvid
from medvid.system.devices import create_accelerator
from medvid_core.io.json import read_json
from medvid_core.io.tables import write_rows
from medvid_standard.phantoms.echo import EchoCase, EchoPhantomConfig, draw_case, render_chambers, render_video

RUN = (
    *("--model", "unet", "preset=small", "metrics=[dice]", "evaluate.overlays=0", "train.evaluate_every=50"),
    *("clip.size=[64,64]", "clip.frames=1", "clip.stride=1", "train.batch_size=8", "train.epochs=1000"),
)
NOTES = """
Mean Dice over {patients} other patients per layout, by `medvid-run evaluate RUN --data FOLDER`, without any rule. Each
U-Net is trained for {steps} steps at 64 × 64, with one seed. The hearts are phantoms, each layout in the style of
another invented vendor: the figures show that the classes are matched, and say nothing about the real data sets.
"""


def save(path: Path, frames: np.ndarray, case: EchoCase) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(frames.T, np.diag([*case.spacing_mm[::-1], 1, 1])), path)


def write_camus(root: Path, cases: Mapping[int, EchoCase]) -> None:
    """Left ventricle 1, myocardium 2, left atrium 3."""
    for number, case in cases.items():
        folder = root / f"patient{number:04}"
        save(folder / f"{folder.name}_4CH_half_sequence.nii.gz", render_video(case), case)
        masks = np.uint8([0, 1, 2, 3, 0, 0])[render_chambers(case)]
        save(folder / f"{folder.name}_4CH_half_sequence_gt.nii.gz", masks, case)
        info = f"ED: {case.ed_frame + 1}\nES: {case.es_frame + 1}\nEF: {case.ejection_fraction:.1f}\n"
        (folder / "Info_4CH.cfg").write_text(info, "utf-8")


def write_cardiac_udc(root: Path, cases: Mapping[int, EchoCase]) -> None:
    """Left ventricle 1, left atrium 2, right atrium 3, right ventricle 4."""
    for number, case in cases.items():
        save(root / "Site_A" / f"patient-{number}-4_image.nii.gz", render_video(case), case)
        masks = np.uint8([0, 1, 0, 2, 4, 3])[render_chambers(case)]
        save(root / "Site_A" / f"patient-{number}-4_label.nii.gz", masks, case)


def write_echonet(root: Path, cases: Mapping[int, EchoCase]) -> None:
    """The left ventricle alone, traced in two frames: its long axis, then chords."""
    (root / "Videos").mkdir(parents=True, exist_ok=True)
    files, tracings = [], []
    for number, case in cases.items():
        name, cavity = f"0X{number}", render_chambers(case) == 1
        with av.open(str(root / "Videos" / f"{name}.avi"), "w") as container:
            stream = container.add_stream("mjpeg", rate=round(case.fps))
            (stream.height, stream.width), stream.pix_fmt = case.size, "yuvj420p"
            for picture in render_video(case):
                container.mux(stream.encode(av.VideoFrame.from_ndarray(picture.copy(), format="gray")))
            container.mux(stream.encode())
        files.append({"FileName": name, "EF": case.ejection_fraction})
        for frame in (case.es_frame, case.ed_frame):
            rows = enumerate(np.flatnonzero(row).tolist() for row in cavity[frame])
            chords = [(xs[0], y, xs[-1], y) for y, xs in rows if xs]
            for x1, y1, x2, y2 in (chords[0][:2] + chords[-1][:2], *chords):
                tracings.append({"FileName": name, "X1": x1, "Y1": y1, "X2": x2, "Y2": y2, "Frame": frame})
    write_rows(root / "FileList.csv", files)
    write_rows(root / "VolumeTracings.csv", tracings)


LAYOUTS = {
    "CAMUS": (write_camus, "aster"),
    "EchoNet-Dynamic": (write_echonet, "borea"),
    "CardiacUDC": (write_cardiac_udc, "cygna"),
}


def write_data(folder: Path, patients: int) -> None:
    """Write each layout twice, to train and to test on; no patient is in two folders."""
    for seed, (name, (write, vendor)) in enumerate(LAYOUTS.items()):
        config = EchoPhantomConfig(cases=2 * patients, frames=8, fps=8, size=(96, 96), seed=seed, vendor=vendor)
        for half, part in enumerate(("train", "test")):
            write(folder / part / name, {n: draw_case(config, n) for n in range(half, config.cases, 2)})
    (folder / "written").touch()


def dice(run: Path, data: Path) -> str:
    """Return the Dice of each class that a run and some data have in common."""
    out = run / f"on-{data.name}"
    if not (out / "summary.json").is_file():
        with contextlib.redirect_stdout(sys.stderr):
            medvid(["evaluate", str(run), "--data", str(data), "--out", str(out)])
    summary = read_json(out / "summary.json")
    first, *others = summary["dataset"]["outputs"][0]["classes"]
    columns = {name: f"dice/{name}" for name in others} or {first: "dice"}
    return ", ".join(f"{name} {summary['results'][column]:.3f}" for name, column in columns.items())


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("runs/layouts"))
    parser.add_argument("--patients", type=int, default=24)
    parser.add_argument("--steps", type=int, default=300)
    options = parser.parse_args(words)
    data, rows = options.out / "data", []
    if not (data / "written").is_file():
        write_data(data, options.patients)
    for name in LAYOUTS:
        run = trained(options.out / name, "--data", data / "train" / name, *RUN, f"train.max_steps={options.steps}")
        rows.append([name, *(dice(run, data / "test" / other) for other in LAYOUTS)])
    print(f"# One layout against the others\n\n{machine(create_accelerator().device)} {datetime.date.today()}.\n")
    print(table(["trained on", *(f"tested on {name}" for name in LAYOUTS)], rows))
    print(NOTES.format(**vars(options)))


if __name__ == "__main__":
    main()
