"""The plugin that ``medvid-run plugins new`` writes, which the page 'write your own plugin' shows, works as it is."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from medvid.cli.new_plugin import write_plugin
from medvid.testing.installed import install
from medvid_core.errors import ConfigError

NAME = "aorta-flow"


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    """The package as it is written."""
    return write_plugin(NAME, tmp_path_factory.mktemp("new"))


@pytest.fixture(scope="module")
def installed(home, tmp_path_factory) -> Path:
    """A folder on the search path that holds the plugin as an installer would leave it."""
    project = tomllib.loads((home / "pyproject.toml").read_text("utf-8"))["project"]
    assert project["name"] == home.name == f"medvid-{NAME}"
    sources = {str(path.relative_to(home)): path.read_text("utf-8") for path in home.glob("medvid_*/*.py")}
    points = project["entry-points"]["medvid.plugins"]
    site = install(tmp_path_factory.mktemp("site"), project["name"], sources, points, project["version"])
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
    page = docs.source("write-a-plugin.md").replace("pulse", NAME)
    for name in ("plugin", "network"):
        assert (home / "medvid_aorta_flow" / f"{name}.py").read_text("utf-8").replace("medvid_aorta_flow", "") in (
            page.replace(f"medvid_{NAME}", "")
        )
    for name in ("losses.py", "metrics.py", "datasets.py"):
        assert f"`{name}`" in page
        assert (home / "medvid_aorta_flow" / name).is_file()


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
    ("name", "why"),
    [
        ("Aorta flow", "'Aorta flow' cannot name a plugin: use letters and digits, joined by '-', such as aorta-flow."),
        (f"medvid_{NAME}", "{home} exists. Choose another name, or remove it."),
    ],
)
def test_names_that_cannot_be(name, why, home):
    with pytest.raises(ConfigError) as error:
        write_plugin(name, home.parent)
    assert str(error.value) == why.format(home=home)
