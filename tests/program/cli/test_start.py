"""A command imports only what its job needs, and ends without freeing each object."""

import os
import shutil
import subprocess
import sys

import numpy as np
import pytest
from PIL import Image

from medvid.testing.installed import install

UNNEEDED = {
    *("matplotlib", "monai", "pandas", "sklearn", "transformers", "timm", "torchvision", "torch._dynamo", "numba"),
    *("scipy.stats", "scipy.optimize", "scipy.signal", "scipy.spatial", "scipy.interpolate", "pydicom", "nibabel"),
    *("medvid.planning.planner", "medvid.training.trainer", "medvid.experiments", "medvid_core.training.loop"),
}
"""Slow to import, and of no use when the plain U-Net predicts on pictures."""

WATCHING = """
import atexit, os

class Witness:
    def __del__(self, write=os.write):
        write(1, b"freed")

witness = Witness()
atexit.register(print, "handled")
"""


def list_imports(*words, **options):
    done = subprocess.run([sys.executable, "-X", "importtime", *words], capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stderr[-2000:]
    return {line.rpartition("|")[2].strip() for line in done.stderr.splitlines() if line.startswith("import time:")}


@pytest.mark.slow
def test_predict_imports_only_what_it_needs(tiny_run, tmp_path):
    (tmp_path / "clip").mkdir()
    for number, frame in enumerate(np.random.default_rng(0).integers(0, 255, (4, 48, 48), np.uint8)):
        Image.fromarray(frame).save(tmp_path / "clip" / f"{number}.png")
    imported = list_imports("-m", "medvid", "predict", tiny_run, tmp_path / "clip", "--out", tmp_path / "out")
    assert (tmp_path / "out" / "predictions.html").is_file()
    assert "medvid.prediction.predictor" in imported
    assert not [name for name in imported for each in UNNEEDED if f"{name}.".startswith(f"{each}.")]


@pytest.mark.slow
def test_a_report_is_written_without_torch(tiny_run, tmp_path):
    run = shutil.copytree(tiny_run, tmp_path / "run")
    imported = list_imports("-m", "medvid", "report", run)
    assert "medvid.reports.predictions" in imported
    assert "torch" not in imported


@pytest.mark.slow
def test_the_figures_of_other_tasks_than_masks_need_no_torch():
    assert "torch" not in list_imports("-c", "import medvid_standard.tasks.figures")


@pytest.mark.slow
def test_data_are_checked_without_torch(tmp_path):
    (data := tmp_path / "data").mkdir()
    for number, frame in enumerate(np.random.default_rng(0).integers(0, 255, (8, 48, 48), np.uint8)):
        Image.fromarray(frame).save(data / f"case{number}.png")
        mask = np.zeros_like(frame)
        mask[8 : 20 + number, 8:30] = 255
        Image.fromarray(mask).save(data / f"case{number}_mask.png")
    imported = list_imports("-m", "medvid", "data", "check", data, "dataset.stills=true", "--out", tmp_path / "out")
    assert (tmp_path / "out" / "check.html").is_file()
    assert not imported & {"torch", "scipy.ndimage", "matplotlib"}


def test_help_imports_no_large_library():
    assert not list_imports("-m", "medvid", "--help") & {"torch", "numpy", "rich"}


def test_layouts_are_recognised_without_torch(tmp_path):
    code = "import pathlib, medvid_core.plugins as p, medvid.settings.datasets as d\n"
    code += "d.find_matching_datasets(p.registry(), pathlib.Path.cwd())"
    imported = list_imports("-c", code, cwd=tmp_path)
    assert "medvid_standard.formats.nifti" in imported
    assert "torch" not in imported


def list_plugins(site, *program):
    """Return the output of a process that lists the plugins, and has an exit handler and an object to free."""
    (site / "sitecustomize.py").write_text(WATCHING)
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(site), os.environ.get("PYTHONPATH", "")])}
    return subprocess.check_output([sys.executable, *program, "plugins"], text=True, env=environment)


def test_a_command_ends_after_its_exit_handlers(tmp_path):
    output = list_plugins(tmp_path, "-m", "medvid")
    assert "unet" in output
    assert output.endswith("handled\n")


def test_a_program_that_calls_the_command_ends_as_usual(tmp_path):
    assert list_plugins(tmp_path, "-c", "from medvid.cli.main import main; main()").endswith("freed")


def test_with_the_plugin_of_somebody_else_a_command_ends_as_usual(tmp_path):
    install(tmp_path, "acme", {"acme.py": "MEDVID_PLUGIN_API = (2, 4)"}, {"plugin": "acme"})
    assert list_plugins(tmp_path, "-m", "medvid").endswith("freed")
