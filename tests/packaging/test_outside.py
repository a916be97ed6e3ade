"""Outside the checkout, medvid installs from wheels and from git, runs, and gives advice that works.

The tests share one environment, since compiling PyTorch's bytecode is slow. Each starts without medvid and MONAI.
"""

import json
import re
import shlex
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from medvid.cli.main import main
from medvid.system.packages import PACKAGES
from medvid_core.installer import CORE

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
TINY = ("--model", "vivim", "preset=tiny", "dataset.cases=4", "dataset.frames=6", "train.max_steps=2", "--out", "run")
IMPORT_ALL = """
import importlib, json, pkgutil, sys
places = []
for package in map(importlib.import_module, sys.argv[1:]):
    for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
        if not module.name.endswith("__main__"):
            places.append(importlib.import_module(module.name).__file__)
print(json.dumps(places))
"""


@pytest.fixture(scope="module")
def environment(uv, call, tmp_path_factory):
    folder = tmp_path_factory.mktemp("outside")
    pins = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["uv"]["constraint-dependencies"]
    (folder / "pins.txt").write_text("\n".join(pins))
    call(uv, "venv", "--python", sys.executable, cwd=folder)
    return folder / ".venv"


@pytest.fixture
def user(environment, uv, call, tmp_path, monkeypatch):
    """What a user types in an empty folder. Libraries come in their tested versions, whatever is published later."""
    scripts = environment / Path(sys.executable).parent.name
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("UV", uv)
    monkeypatch.setenv("UV_CONSTRAINT", (environment.parent / "pins.txt").as_uri())
    call(uv, "pip", "uninstall", "--python", environment, CORE, *PACKAGES, "monai", cwd=tmp_path)

    def follow(advice, wheels=""):
        command = re.search(r"(?:Type|them): (.+ pip install .+)", advice)[1].replace("FOLDER_OF_WHEELS", f'"{wheels}"')
        call(*shlex.split(command.replace("\\", "/")), cwd=tmp_path)

    return SimpleNamespace(
        install=lambda *words: call(uv, "pip", "install", "--python", environment, *words, cwd=tmp_path),
        medvid=lambda *words, status=0: call(scripts / "medvid-run", *words, cwd=tmp_path, status=status),
        python=lambda *words: call(scripts / "python", *words, cwd=tmp_path),
        follow=follow,
    )


def test_a_model_from_wheels_trains(user, wheels):
    user.install("--find-links", wheels, "medvid-vivim")
    assert user.python("-c", "import importlib.util; print(importlib.util.find_spec('monai'))").strip() == "None"
    user.medvid(*TINY)
    assert Path("run/report.html").stat().st_size > 10_000
    assert "is in the package medvid-monai." in user.medvid("--model", "monai-dynunet", status=2)


@pytest.mark.exhaustive
def test_a_model_from_git_trains(user, git_url):
    user.install(f"{git_url}#subdirectory=plugins/vivim")
    user.medvid(*TINY, "model.scan_backend=torch")  # spares compiling the kernels again
    assert Path("run/report.html").stat().st_size > 10_000


def test_the_core_alone_names_the_packages_that_it_lacks(user, git_url):
    user.install(git_url)
    advice = user.medvid("--model", "vivim", status=2)
    assert "The model 'vivim' is in the package medvid-vivim." in advice
    user.follow(advice)
    assert "medvid-vivim" in user.medvid("plugins", "list")
    user.follow(user.medvid("data", "collect", "--help", status=2))
    assert "data collect" in user.medvid("data", "collect", "--help")


@pytest.mark.exhaustive
def test_a_pulled_model_gives_equal_masks(user, wheels):
    words = "--model vivim dataset.cases=7 dataset.frames=6 train.max_steps=12 evaluate.overlays=0 --out run"
    main(words.split())
    main(["push", "run", "shared"])
    user.install("--find-links", wheels, "medvid-deploy")
    user.follow(user.medvid("pull", "shared", "--out", "pulled"), wheels)
    data = ("echo-phantom", "dataset.cases=2", "dataset.frames=6", "dataset.seed=9", "--no-video", "--out")
    main(["predict", "run", *data, "here"])
    user.medvid("predict", "pulled", *data, "there")
    here, there = (
        np.stack([Image.open(mask) for mask in sorted(Path(out).glob("*/masks/*.png"))]) for out in ("here", "there")
    )
    assert len(np.unique(here)) > 1
    assert np.array_equal(here, there)


def test_every_module_imports_with_what_is_declared(user, wheels, projects, environment):
    user.install(
        "--find-links", wheels, "medvid-core[test]", "medvid-annotate[page]", "medvid-deploy[serve]", *PACKAGES
    )
    places = json.loads(user.python("-c", IMPORT_ALL, *projects))
    assert len(places) > 300
    assert all(Path(place).is_relative_to(environment) for place in places)
