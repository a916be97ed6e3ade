"""Store a folder of ``annotate`` as the page leaves it, with what the page and the data set make of it.

    python tests/compat/make_annotated.py tests/compat/stored/annotated/VERSION.tar.xz

Run it with the release that is to be stored, and never again for an earlier one. SAM 2 and the trained model are
stand-ins, and all marks are made by this script.
"""

import json
import runpy
import sys
import tarfile
import tempfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
from PIL import Image

from medvid import open_dataset
from medvid_annotate import propagation, proposing
from medvid_annotate.indexing import open_project
from medvid_annotate.model import Sam2Loader
from medvid_annotate.page.editor import Editor
from medvid_annotate.page.edits import Edit
from medvid_annotate.page.pixels import to_runs
from medvid_annotate.tracking_results import write_arrays
from medvid_core.data.readers import read_masks

FRAMES = 4
VIDEOS = ("followed", "proposed")


def make_squares(frame):
    """Return the classes of a frame: two squares, of which the first moves."""
    mask = np.zeros((16, 24), np.uint8)
    mask[2:8, 2 + frame : 8 + frame], mask[9:15, 14:20] = 1, 2
    return mask


def use(editor, video, frame, tool, label, *path):
    shown = editor.frame(video, frame)
    seen = {number: layer["runs"] or [] for number, layer in enumerate(shown["layers"], 1)}
    editor.edit(Edit(tool, label, list(path), 1.0, seen, shown["revision"]), video, frame)


def describe(editor):
    """Return the origin and the pixels of each class on the page, and the masks of the data set."""
    cases = {case.case_id: case for case in open_dataset(editor.project.out).cases}
    described = {}
    for video, name in enumerate(VIDEOS):
        frames = [editor.frame(video, frame)["layers"] for frame in range(FRAMES)]
        masks = read_masks(cases[name].streams["mask"], range(FRAMES))
        described[name] = {
            "page": [[[layer["origin"], layer["runs"]] for layer in layers] for layers in frames],
            "masks": [[to_runs(mask == label) for label in (1, 2, 3)] for mask in masks],
            "model_labelled": list(cases[name].model_labelled),
            "unknown": list(cases[name].unknown_classes),
        }
    return described


def annotate(root):
    for number, name in enumerate(VIDEOS):
        (folder := root / "videos" / name).mkdir(parents=True)
        for frame in range(FRAMES):
            Image.fromarray((make_squares(frame) > 0) * np.uint8(200 + number)).save(folder / f"{frame}.png")
    project = open_project(root / "videos")
    editor = Editor(project)
    for name in ("wall", "needle"):
        editor.add_class(name)

    def propose(case, store):
        write_arrays(store.proposal_file, ((make_squares(frame), np.array(0.1)) for frame in range(FRAMES)))

    proposing.propose(project, "proposed", SimpleNamespace(propose=propose, identity="model", labels=[0, 1, 2]))
    propagation.propagate_video(project, "proposed")
    use(editor, 1, 1, "brush", 1, (1, 12), (6, 12))
    use(editor, 1, 2, "accept", 1)
    use(editor, 0, 0, "brush", 1, (2, 5), (8, 5))
    use(editor, 0, 0, "brush", 2, (5, 3), (16, 12))  # across the wall
    use(editor, 0, 3, "box", 1, (5, 2), (11, 8))
    editor.add_class("vessel")
    for name in VIDEOS:
        propagation.propagate_video(project, name)
    (root / "expected.json").write_text(json.dumps(describe(Editor(project))), "utf-8")


if __name__ == "__main__":
    stand_in = runpy.run_path(str(Path(__file__).parents[2] / "plugins/annotate/tests/conftest.py"))["Brightness"]()
    Sam2Loader.load = lambda self: stand_in
    with tempfile.TemporaryDirectory() as temporary, tarfile.open(sys.argv[1], "w:xz") as archive:
        annotate(Path(temporary))
        for path in sorted(Path(temporary).iterdir()):
            archive.add(path, path.name)
