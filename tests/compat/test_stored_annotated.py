"""The folders that ``make_annotated.py`` has stored with earlier releases open unchanged, and can be worked on."""

import json
import runpy
import tarfile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from medvid_annotate.final_masks import read_final_mask
from medvid_annotate.indexing import open_project
from medvid_annotate.model import Sam2Loader
from medvid_annotate.page.editor import Editor
from medvid_annotate.page.pixels import rasterise_stroke
from medvid_annotate.staleness import is_current

HERE = Path(__file__).parent
MAKER = SimpleNamespace(**runpy.run_path(str(HERE / "make_annotated.py")))


@pytest.fixture(params=sorted((HERE / "stored" / "annotated").glob("*.tar.xz")), ids=lambda path: path.name)
def folder(request, tmp_path, monkeypatch):
    with tarfile.open(request.param) as archive:
        archive.extractall(tmp_path, filter="data")
    stand_in = runpy.run_path(str(HERE.parents[1] / "plugins/annotate/tests/conftest.py"))["Brightness"]()
    monkeypatch.setattr(Sam2Loader, "load", lambda self: stand_in)
    return tmp_path / "videos-annotated"


def read_files(folder):
    return {path: path.read_bytes() for path in folder.glob("*/*/[!.]*")}


def test_the_page_and_the_data_set_show_what_they_showed(folder):
    before = read_files(folder)
    editor = Editor(open_project(folder))
    assert all(is_current(editor.project, name) for name in MAKER.VIDEOS)
    editor.save()
    assert MAKER.describe(editor) == json.loads((folder.parent / "expected.json").read_bytes())
    assert read_files(folder) == before


def test_a_covered_class_comes_back_whole(folder):
    editor = Editor(open_project(folder))
    wall = rasterise_stroke([(2, 5), (8, 5)], 1.0, (16, 24), 1)
    assert (read_final_mask(editor.project, "followed", 0)[0] == 1).sum() < wall.sum()
    editor.delete_class(2)
    assert np.array_equal(read_final_mask(editor.project, "followed", 0)[0], wall)
    assert np.array_equal(read_final_mask(editor.project, "proposed", 3)[0], MAKER.make_squares(3) == 1)


def test_a_removed_correction_does_not_pass_for_the_models_mask(folder):
    editor = Editor(open_project(folder))
    for frame in (1, 2):
        MAKER.use(editor, 1, frame, "clear", 1)
    editor.save()
    for frame in range(MAKER.FRAMES):
        assert np.array_equal(read_final_mask(editor.project, "proposed", frame)[0], MAKER.make_squares(frame))
