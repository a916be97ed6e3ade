"""The command with broken plugins installed: quick, light, and it says what is broken."""

import json
import os
import subprocess
import sys

import pytest

from medvid.testing.installed import install

HEAVY = ("torch", "torchvision", "monai", "timm", "av")
GOOD = """
from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, ModelSpec
MEDVID_PLUGIN_API = (2, 0)
@hookimpl
def medvid_models():
    card = Card(summary="Finds vessels.")
    return [ModelSpec(name="vessel-net", tasks=("segmentation",), build="absent:build", config="absent:C", presets={},
                      card=card)]
"""
RAISING = """
from medvid_core.hookspecs import hookimpl
MEDVID_PLUGIN_API = (2, 0)
@hookimpl
def medvid_losses():
    raise RuntimeError("no licence file")
"""
PLUGINS = {
    "good-plugin": GOOD,
    "exits": "import sys; sys.exit(1)",
    "lacks": "import no_such_library",
    "newer": "MEDVID_PLUGIN_API = (9, 0)",
    "raising": RAISING,
}
PROBLEMS = [  # distribution, stage, and the facts that the cause names
    ("exits", "import", ("SystemExit: 1",)),
    ("lacks", "import", ("ModuleNotFoundError", "'no_such_library'")),
    ("newer", "api", ("PluginError", "(9, 0)", "(2, 11)", "Upgrade medvid-core")),
    ("raising", "medvid_losses", ("RuntimeError: no licence file",)),
]

# what the console script does, and then which heavy modules were imported
RUN = f"""
import sys
from medvid.cli.main import main
code = 0
try:
    main(sys.argv[1:])
except SystemExit as error:
    code = error.code or 0
loaded = [name for name in {HEAVY!r} if name in sys.modules]
if loaded:
    print("LOADED", *loaded)
sys.exit(code)
"""


@pytest.fixture
def run(tmp_path):
    for name, text in PLUGINS.items():
        install(tmp_path / "site", name, {f"{name.replace('-', '_')}.py": text}, {"plugin": name.replace("-", "_")})
    path = os.pathsep.join([str(tmp_path / "site"), *filter(None, [os.environ.get("PYTHONPATH")])])

    def call(*words):
        return subprocess.run(
            [sys.executable, "-c", RUN, *words],
            capture_output=True,
            text=True,
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": path},
            check=False,
        )

    return call


@pytest.fixture
def assert_lists_problems(assert_mentions):
    def check(lines):
        for line, (distribution, stage, facts) in zip(lines, PROBLEMS, strict=True):
            assert_mentions(line, distribution, f"'{stage}'", *facts)

    return check


def test_help_is_light(run):
    done = run("--help")
    assert done.returncode == 0
    assert done.stderr == ""
    assert "LOADED" not in done.stdout
    assert done.stdout.startswith("usage: medvid-run [-h] [--version] COMMAND ...")


@pytest.mark.parametrize("command", ["train", "evaluate", "predict", "import", "plugins"])
def test_help_of_every_command_is_light(run, command):
    done = run(command, "--help")
    assert done.returncode == 0
    assert "LOADED" not in done.stdout
    assert done.stdout.startswith(f"usage: medvid-run {command}")


def test_version_is_light(run):
    done = run("--version")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("medvid-core ")
    assert "LOADED" not in done.stdout


def test_list(run, assert_lists_problems):
    done = run("plugins", "list")
    assert done.returncode == 0
    assert "LOADED" not in done.stdout
    assert_lists_problems(done.stderr.splitlines())
    listed = done.stdout.splitlines()
    assert "vessel-net good-plugin Finds vessels." in [" ".join(line.split()) for line in listed]
    assert any(line.startswith("  unet ") for line in listed)


def test_list_is_what_plugins_alone_does(run):
    assert run("plugins").stdout == run("plugins", "list").stdout


def test_list_as_json(assert_mentions, run):
    done = run("plugins", "list", "--json")
    assert done.returncode == 0
    listing = json.loads(done.stdout)
    for problem, (distribution, stage, facts) in zip(listing["problems"], PROBLEMS, strict=True):
        assert_mentions(problem.pop("cause"), *facts)
        assert problem == {"distribution": distribution, "stage": stage}
    assert listing["plugins"]["good-plugin"] == "1.0"
    ours = [model for model in listing["models"] if model["full_name"] == "good-plugin/vessel-net"]
    assert ours == [
        {
            "name": "vessel-net",
            "full_name": "good-plugin/vessel-net",
            "version": "1.0",
            "tasks": ["segmentation"],
            "summary": "Finds vessels.",
        }
    ]


def test_strict_plugins(run, assert_lists_problems):
    done = run("plugins", "--strict-plugins")
    assert done.returncode == 2
    assert done.stdout == ""
    assert done.stderr.startswith("medvid-run: error: ")
    assert_lists_problems(done.stderr.splitlines())


def test_unknown_model_shows_the_problems(assert_mentions, run, assert_lists_problems):
    done = run("--model", "vesel-net")
    assert done.returncode == 2
    first, *rest = done.stderr.splitlines()
    assert_mentions(first, "medvid-run: error:", "No model", "'vesel-net'", "mean 'vessel-net'?")
    assert_lists_problems(rest)
    assert "LOADED" not in done.stdout


def test_reference_to_what_is_absent(assert_mentions, run):
    done = run("--model", "vessel-net", "preset=full")
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert_mentions(line, "medvid-run: error:", "'absent:C'", "ModuleNotFoundError", "'absent'")


def test_output_that_nobody_reads_on(tmp_path):
    """``medvid-run plugins | head -1`` ends as other commands do, without a traceback."""
    reading, writing = os.pipe()
    os.close(reading)
    words = [sys.executable, "-m", "medvid", "plugins"]
    done = subprocess.run(words, stdout=writing, stderr=subprocess.PIPE, text=True, check=False, cwd=tmp_path)
    os.close(writing)
    assert done.returncode == 141
    assert done.stderr == ""
