"""A program that follows the manual keeps working: nothing is gone, narrowed or changed without its upgrade step."""

import json
import lzma
import re
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

surface = SimpleNamespace(**runpy.run_path(str(Path(__file__).with_name("surface.py"))))
RELEASES = sorted(Path(__file__).with_name("stored").glob("*.json.xz"))
ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module", params=RELEASES, ids=lambda path: path.name.removesuffix(".json.xz"))
def released(request):
    return json.loads(lzma.decompress(request.param.read_bytes())) | {"version": request.param.name[: -len(".json.xz")]}


def list_unexplained(section, released, now):
    """Return the losses whose name the upgrade steps since that release do not mention."""
    changes = (ROOT / "CHANGELOG.md").read_text("utf-8")
    since = changes.partition(f"\n## {released['version']} ")[0]
    steps = "".join(notes.partition("### Upgrading")[2] for notes in since.split("\n## "))
    explained = set(re.findall(r"[\w-]+", " ".join(re.findall(r"`[^`]+`", steps))))
    losses = surface.losses(section, released.get(section, {}), now)
    return [loss for loss in losses if find_lost_name(loss) not in explained]


def find_lost_name(loss):
    """Return the last part of the name that a loss is about: of a parameter, flag or key if it has one."""
    entry, _, change = loss.rpartition(": ")
    inner = re.match(r"(?:the default of )?(?!is gone|the default|no longer|can no)(\S+)", change)
    return re.split(r"[.: /]", inner[1] if inner else entry)[-1]


@pytest.mark.parametrize(
    ("loss", "name"),
    [
        ("clip.frames: the default was 1, and is 2", "frames"),
        ("model medvid-vivim/vivim: tiny: clip.size was 1, and is 2", "size"),
        ("serve: --port is gone", "--port"),
    ],
)
def test_a_loss_is_explained_under_its_own_name(loss, name):
    assert find_lost_name(loss) == name


def test_there_is_something_to_compare_with():
    assert RELEASES
    assert all(path.with_name(path.name.replace(".json", ".tar")).is_file() for path in RELEASES)


@pytest.mark.parametrize("section", ["names", "settings", "presets"])
def test_what_the_core_and_its_plugins_declare(released, section):
    assert list_unexplained(section, released, surface.offered()[section]) == []


def test_commands_and_flags(released):
    assert list_unexplained("commands", released, surface.commands()) == []


def test_the_routes_of_the_api(released):
    assert list_unexplained("api routes", released, surface.api_routes()) == []


def test_the_routes_of_annotate(released):
    pytest.importorskip("starlette")
    assert list_unexplained("annotate routes", released, surface.annotate_routes()) == []


@pytest.mark.parametrize(
    ("section", "then", "now", "lost"),
    [
        ("names", ["a", "b"], ["b", "c"], "a is gone"),
        ("settings", [1, ["int"]], [2, ["int", "str"]], "the default was 1, and is 2"),
        ("settings", [1, ["int", "str"]], [1, ["int"]], "no longer takes str"),
        ("presets", {"a": 1}, {"a": 1, "b": 2}, "b was not set, and is 2"),
        ("commands", {}, {"--a": [True, None, None]}, "--a has become required"),
        ("commands", {"--a": [False, None, None]}, {"--a": [False, None, ["x"]]}, "--a has fewer choices"),
    ],
)
def test_other_losses_are_noticed(section, then, now, lost):
    assert surface.losses(section, {"x": then, "y": then}, {"x": now, "z": now}) == [f"x: {lost}", "y: is gone"]
