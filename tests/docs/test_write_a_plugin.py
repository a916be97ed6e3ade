"""The plugin that ``medvid-run plugins new`` writes, which the plugin guide shows and extends, works as it is."""

import json
import os
import shutil
import socket
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from medvid.cli.plugins import write_plugin
from medvid.testing.installed import install
from medvid.testing.parity import load_module
from medvid_core.errors import ConfigError, MedvidError

guide = load_module(Path(__file__).with_name("plugin_guide.py"))
NAME = "aorta-flow"
SHORT = ("train.max_steps=2", "dataset.cases=6", "dataset.frames=4", "evaluate.overlays=0")


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    """The package as it is written."""
    return write_plugin(NAME, tmp_path_factory.mktemp("new"))


@pytest.fixture(scope="module")
def installed(home, tmp_path_factory) -> Path:
    """A folder on the search path that holds the plugin."""
    assert home.name == f"medvid-{NAME}"
    return install_project(home, tmp_path_factory.mktemp("site"))


def install_project(home: Path, site: Path) -> Path:
    """Put a plugin into a folder as an installer would leave it."""
    project = tomllib.loads((home / "pyproject.toml").read_text("utf-8"))["project"]
    assert project["name"] == home.name
    sources = {str(path.relative_to(home)): path.read_text("utf-8") for path in home.glob("medvid_*/*.py")}
    points = project["entry-points"]["medvid.plugins"]
    install(site, project["name"], sources, points, project["version"])
    (metadata,) = site.glob("*.dist-info/METADATA")
    metadata.write_text(metadata.read_text("utf-8") + f"License-Expression: {project['license']}\n", encoding="utf-8")
    return site


def python(site: Path, *arguments: str, cwd: Path) -> str:
    path = os.pathsep.join(filter(None, [str(site), os.environ.get("PYTHONPATH", "")]))
    command = [sys.executable, *arguments]
    done = subprocess.run(
        command, cwd=cwd, env={**os.environ, "PYTHONPATH": path}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    return done.stdout


def test_the_page_shows_or_names_its_files(docs, home):
    page = docs.source("write-a-plugin.md").replace("medvid_pulse", "medvid_aorta_flow").replace("pulse", NAME)
    package = home / "medvid_aorta_flow"
    for path in (home / "pyproject.toml", *(package / f"{name}.py" for name in ("plugin", "network", "metrics"))):
        assert path.read_text("utf-8") in page
    assert "`losses.py`" in page
    assert (package / "losses.py").is_file()


@pytest.mark.slow
@pytest.mark.parametrize("is_released", [False, True], ids=["today", "released"])
def test_the_steps_of_the_page_work(is_released, docs, released, forked, tmp_path):
    """Runs are cut short, and no installer is used. tests/packaging/test_plugin_guide.py follows the page exactly."""
    site = tmp_path / "site"
    environment = {"PYTHONPATH": os.pathsep.join([str(site), os.environ.get("PYTHONPATH", "")])}
    root = released.root if is_released else docs.root
    for program, *words in guide.follow_guide(tmp_path, root / "docs/write-a-plugin.md"):
        if is_released and words[:2] == ["plugins", "new"]:  # the author has kept what that release wrote
            shutil.copytree(root / "medvid/template", tmp_path / "medvid-pulse")
        elif program == "medvid-run":
            if (home := tmp_path / "medvid-pulse").exists():  # as if it were editable
                shutil.rmtree(site, ignore_errors=True)
                install_project(home, site)
            words = [word for word in words if not word.startswith("train.max_steps=")]
            shorter = SHORT if {"--model", "--models"} & {*words} else ()
            forked.run("-m", "medvid", *words, *shorter, cwd=tmp_path, env=environment)
    forked.run("-m", "pytest", "-q", "--medvid-plugin", "medvid-pulse", cwd=tmp_path, env=environment)
    forked.run("-m", "medvid", "report", "runs/areas", cwd=tmp_path, env=environment)  # reads the task's columns back

    assert "distension" in (tmp_path / "measured/predictions.html").read_text("utf-8").lower()
    assert "follows  the method of the pulse paper" in (tmp_path / "runs/paper/log.txt").read_text("utf-8")
    assert "cross-entropy" in (tmp_path / "ablation/comparison.html").read_text("utf-8")
    assert "predicted/area" in (tmp_path / "runs/areas/frames.csv").read_text("utf-8")


@pytest.mark.slow
def test_the_plugin_of_the_readme_trains(docs, forked, tmp_path):
    blocks = docs.text("README.md").blocks("python")
    sources = {block.splitlines()[0].removeprefix("# "): block for block in blocks}
    site = install(tmp_path / "site", "medvid-tiny", sources, {"tiny": "tiny_plugin"})
    environment = {"PYTHONPATH": os.pathsep.join([str(site), os.environ.get("PYTHONPATH", "")])}

    arguments = ("--model", "tiny", "--data", "echo-phantom", "clip.size=[32,32]", *SHORT, "--out", "run")
    forked.run("-m", "medvid", *arguments, cwd=tmp_path, env=environment)

    record = json.loads((tmp_path / "run/run.json").read_text("utf-8"))
    assert record["status"] == "done"
    assert "model:\n  name: tiny\n" in (tmp_path / "run/config.yaml").read_text("utf-8")


def test_nothing_of_the_template_s_name_is_left(home):
    for path in home.rglob("*"):
        assert "pulse" not in path.name
        assert path.is_dir() or "pulse" not in path.read_text("utf-8")


def test_everything_it_offers_is_listed_without_torch(installed, tmp_path):
    code = (
        "import json, sys; from medvid.cli.main import main; main(['plugins', 'list', '--json']); "
        "assert 'torch' not in sys.modules"
    )
    listing = json.loads(python(installed, "-c", code, cwd=tmp_path))
    assert listing["problems"] == []
    offered = {
        kind: [entry["name"] for entry in entries if entry["full_name"].startswith(f"medvid-{NAME}/")]
        for kind, entries in listing.items()
        if kind not in ("plugins", "problems")
    }
    assert {kind: names for kind, names in offered.items() if names} == {
        "models": [NAME],
        "datasets": [f"{NAME}-discs"],
        "losses": [f"{NAME}-focal"],
        "metrics": [f"{NAME}-area"],
    }


@pytest.mark.slow
@pytest.mark.exhaustive
def test_its_own_tests_pass(home, installed, tmp_path):
    python(installed, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(home / "tests"), cwd=tmp_path)


@pytest.mark.slow
def test_it_keeps_the_contract(installed, tmp_path):
    python(installed, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--medvid-plugin", f"medvid-{NAME}", cwd=tmp_path)


@pytest.mark.parametrize(
    ("name", "facts"),
    [
        ("Aorta flow", ("'Aorta flow'", "cannot name a plugin", "aorta-flow")),
        (f"medvid_{NAME}", ("{home}", "exists")),
    ],
)
def test_names_that_cannot_be(assert_mentions, name, facts, home):
    with pytest.raises(ConfigError) as error:
        write_plugin(name, home.parent)
    assert_mentions(error.value, *(fact.format(home=home) for fact in facts))


@pytest.fixture(scope="module")
def derived(tmp_path_factory) -> Path:
    """A folder on the search path with a plugin that is derived from Vivim, and is loaded before it."""
    return install_project(
        write_plugin("a-unet", tmp_path_factory.mktemp("new"), "vivim"), tmp_path_factory.mktemp("site")
    )


@pytest.mark.slow
def test_a_derived_plugin_trains_and_is_listed_without_torch(derived, forked, tmp_path):
    listing = "from medvid_core import ModelSpec, plugins; print(plugins.registry().get(ModelSpec, 'a-unet').base)"
    listing += "; import sys; assert 'torch' not in sys.modules"
    assert python(derived, "-c", listing, cwd=tmp_path) == "medvid-vivim/vivim\n"
    environment = {"PYTHONPATH": os.pathsep.join([str(derived), os.environ.get("PYTHONPATH", "")])}
    words = ("--model", "a-unet", "preset=tiny", "model.elu_alpha=0.5", *SHORT)
    forked.run("-m", "medvid", *words, "--out", "run", cwd=tmp_path, env=environment)
    settings = (tmp_path / "run/config.yaml").read_text("utf-8")
    assert "elu_alpha: 0.5" in settings
    assert "clip_norm: 2.0" in settings
    assert "a changed vivim, not the published network" in (tmp_path / "run/report.html").read_text("utf-8")


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="PyTorch starts several processes this way only on Linux")
def test_a_derived_plugin_conforms_and_runs_under_accelerate(derived, tmp_path):
    python(derived, "-m", "pytest", "-q", "--medvid-plugin", "medvid-a-unet", cwd=tmp_path)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = f"--main_process_port={free.getsockname()[1]}"
    launch = ("-m", "accelerate.commands.launch", port, "--multi_gpu", "--num_processes=2", "-m", "medvid")
    python(derived, *launch, "--model", "a-unet", "preset=tiny", *SHORT, "--out", "run", cwd=tmp_path)
    assert json.loads((tmp_path / "run/run.json").read_text("utf-8"))["hardware"]["processes"] == 2


@pytest.mark.parametrize(("name", "base", "error"), [("vivim", "unet", "An installed model"), ("a", "vivm", "vivim")])
def test_a_derived_plugin_needs_a_free_name_and_an_installed_base(name, base, error, tmp_path):
    with pytest.raises(MedvidError, match=error):
        write_plugin(name, tmp_path, base)
    assert not list(tmp_path.iterdir())
