"""A missing model or command names its package, with a command that fits how medvid was installed."""

import json
import sys
from pathlib import Path

import pytest

from medvid.cli.main import main
from medvid.system import packages
from medvid.system.packages import PACKAGES, STANDARD, install_command
from medvid_core import installer as core_installer
from medvid_core import plugins
from medvid_core.errors import PluginError
from medvid_core.installer import CORE

ROOT = Path(__file__).parents[2]
GIT = {"url": "https://example.org/medvid.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}
CLONE = {"url": ROOT.as_uri(), "dir_info": {"editable": True}}


@pytest.fixture
def installed(monkeypatch):
    """Pretend that uv has installed only the core and these packages, into ``.venv`` of the checkout."""

    def pretend(*names, origin=None, installer="uv"):
        files = {"INSTALLER": installer, "direct_url.json": json.dumps(origin or {})}
        monkeypatch.setattr(packages, "read_core_metadata", files.get)
        monkeypatch.setattr(core_installer, "read_core_metadata", files.get)
        monkeypatch.setattr(packages, "_is_installed", lambda name: name in (CORE, *names))
        points = plugins.importlib.metadata.entry_points(group=plugins.ENTRY_POINT_GROUP)
        registry = plugins.load_registry([point for point in points if point.dist.name in (CORE, *names)])
        monkeypatch.setattr(plugins, "registry", lambda: registry)
        monkeypatch.setattr(sys, "prefix", str(ROOT / ".venv"))
        monkeypatch.setattr(sys, "executable", str(ROOT / "python"))
        monkeypatch.setattr(core_installer.shutil, "which", lambda name, path=None: None)
        monkeypatch.delenv("UV", raising=False)
        monkeypatch.chdir(ROOT)

    return pretend


@pytest.mark.parametrize("name", PACKAGES)
def test_the_table_of_packages_is_complete(name):
    offered = {}
    for kind, entries in plugins.registry().provided.items():
        names = {entry.spec.name for entry in entries if entry.distribution == name}
        if names and (name != STANDARD or kind in ("model", "command")):
            offered[kind] = names
    assert {kind: set(names.split(", ")) for kind, names in PACKAGES[name].offers.items()} == offered


def test_every_plugin_is_in_the_table():
    assert {package.folder for package in PACKAGES.values()} == {
        path.parent.name for path in ROOT.glob("plugins/*/pyproject.toml")
    }


@pytest.mark.parametrize(
    ("origin", "words"),
    [
        (None, "--find-links FOLDER_OF_WHEELS medvid-vivim"),
        (CLONE, f"-e {Path('plugins/vivim')}"),
        (GIT, '"medvid-vivim @ git+https://example.org/medvid.git@abc#subdirectory=plugins/vivim"'),
    ],
)
def test_a_missing_package_comes_from_where_the_core_came_from(installed, origin, words):
    installed("medvid-scan", STANDARD, origin=origin)
    assert install_command("medvid-vivim>=0.2") == f"uv pip install --python .venv {words}"
    assert install_command("medvid-standard[dicom]") == 'uv pip install --python .venv "medvid-standard[dicom]"'


def test_pip_is_given_the_packages_that_it_would_not_find(installed):
    installed(origin=CLONE, installer="pip")
    expected = "python -m pip install -e plugins/scan -e plugins/standard -e plugins/vivim"
    assert install_command("medvid-vivim").replace("\\", "/") == expected


def test_uv_is_named_by_its_path_if_the_shell_does_not_find_it(installed, monkeypatch):
    installed()
    monkeypatch.setenv("UV", str(ROOT / "my tools"))
    assert install_command("timm") == '"my tools" pip install --python .venv timm'


@pytest.mark.parametrize(
    ("words", "present", "sentence"),
    [
        ("--model vivim", (), "The model 'vivim' is in the package medvid-vivim."),
        ("--model CNN_GRU", (), "The model 'cnn-gru' is in the package medvid-cnn-mamba."),
        ("doctor", (), "The command 'doctor' is in the package medvid-scan."),
        ("data check clips", (), "The command 'data' is in the package medvid-standard."),
        ("data collect export", (STANDARD,), "The command 'data collect' is in the package medvid-clinic."),
        ("export runs/mine", (STANDARD,), "The command 'export' is in the package medvid-deploy."),
    ],
)
def test_an_unknown_name_gets_its_package(installed, capsys, words, present, sentence):
    installed(*present)
    with pytest.raises(SystemExit, match="2"):
        main(words.split())
    assert capsys.readouterr().err.startswith(f"medvid-run: error: {sentence} Type: uv pip install ")


def test_a_model_file_names_its_package_but_no_namesake(installed):
    installed()
    with pytest.raises(PluginError, match="is in the package medvid-vivim"):
        plugins.registry().find("model", "medvid-vivim/vivim")
    with pytest.raises(PluginError, match="No model is called"):
        plugins.registry().find("model", "medvid-acme/vivim")
    with pytest.raises(PluginError, match="The loss 'dice' may be in the package medvid-standard"):
        plugins.registry().find("loss", "dice")
