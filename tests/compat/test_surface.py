"""Programs keep working: nothing that a release offered is gone or narrowed, and no named preset has changed."""

import asyncio
import json
import lzma
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

from medvid_core.specs import PLUGIN_API
from medvid_deploy.serve.guard import Guard
from medvid_deploy.serve.limits import Limits

surface = SimpleNamespace(**runpy.run_path(str(Path(__file__).with_name("surface.py"))))
RELEASES = sorted(Path(__file__).with_name("stored").glob("*.json.xz"))
ROOT = Path(__file__).parents[2]
NEW_PUBLIC_MODULES: set[str] = set()
"""The modules and packages that are meant for users, and that no release has yet. Keep this list short."""
ROUTES = {
    "GET": "/ /config /theme.css /favicon.ico /manifest.json /assets/a.js /static/a.js /svelte/a.js /gradio_api/info "
    "/gradio_api/upload_progress /gradio_api/queue/data /gradio_api/heartbeat/a",
    "POST": "/gradio_api/upload /gradio_api/queue/join",
}


@pytest.fixture(scope="module", params=RELEASES, ids=lambda path: path.name.removesuffix(".json.xz"))
def released(request):
    return json.loads(lzma.decompress(request.param.read_bytes()))


def test_there_is_something_to_compare_with():
    assert RELEASES
    assert all(path.with_name(path.name.replace(".json", ".tar")).is_file() for path in RELEASES)


def test_python_names_and_signatures(released):
    """If this fails, keep the old name as an alias, and put new parameters last, with a default."""
    losses = surface.losses("python", released["python"], surface.python(released["python"]))
    then = [int(number) for number in released["names"]["plugin API"][-1].split(".")]
    # This default is the current plugin API in every release.
    expected = f"medvid_core.plugins:Provided: the default of api was {then}, and is {list(PLUGIN_API)}"
    assert [loss for loss in losses if loss != expected] == []


def test_new_modules_are_private_unless_they_are_listed() -> None:
    names = {name for path in RELEASES for name in json.loads(lzma.decompress(path.read_bytes()))["python"]}
    modules = {name.partition(":")[0] for name in names}
    released = {module.rsplit(".", up)[0] for module in modules for up in range(module.count(".") + 1)}
    present = {
        ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
        for package in (ROOT / "medvid", ROOT / "medvid_core", *ROOT.glob("plugins/*/medvid_*"))
        for path in package.rglob("*.py")
    }
    new = set(filter(surface.is_public_module, present - released))
    assert not new - NEW_PUBLIC_MODULES, "Begin these names with an underscore, or add them to NEW_PUBLIC_MODULES."
    assert not NEW_PUBLIC_MODULES - new, "These modules are released or gone. Remove them from NEW_PUBLIC_MODULES."


@pytest.mark.parametrize(
    ("module", "is_public"),
    [
        ("medvid_core.data.extra_streams", True),
        ("medvid.templates", True),
        ("medvid_core.data._streams", False),
        ("medvid_core._data.streams", False),
        ("medvid.template.medvid_pulse", False),
    ],
)
def test_a_leading_underscore_makes_a_module_or_package_private(module: str, is_public: bool) -> None:
    assert surface.is_public_module(module) == is_public


@pytest.mark.parametrize("section", ["names", "settings", "presets"])
def test_what_the_core_and_its_plugins_declare(released, section):
    """Stored configurations rely on defaults and presets: offer a better choice under a new name."""
    assert surface.losses(section, released[section], surface.offered()[section]) == []


def test_commands_and_flags(released):
    assert surface.losses("commands", released["commands"], surface.commands()) == []


def test_the_routes_of_the_api(released):
    assert surface.losses("api routes", released.get("api routes", {}), surface.api_routes()) == []


def test_the_routes_of_annotate(released):
    pytest.importorskip("starlette")
    assert surface.losses("annotate routes", released.get("annotate routes", {}), surface.annotate_routes()) == []


def test_the_routes_of_the_page_are_let_through(tmp_path):
    reached, asked = [], [(method, path) for method, paths in ROUTES.items() for path in paths.split()]

    async def page(scope, receive, send):
        reached.append((scope["method"], scope["path"]))

    async def receive():
        return {"type": "http.request", "body": b"{}"}

    async def send(message):
        pass

    guard = Guard(page, tmp_path, Limits(), loopback=True, password="")
    headers = [(b"host", b"localhost"), (b"content-length", b"2")]
    for method, path in asked:
        asyncio.run(guard({"type": "http", "method": method, "path": path, "headers": headers}, receive, send))
    assert reached == asked


@pytest.mark.parametrize(
    ("now", "lost"),
    [
        (lambda a, b=1, d=0, *, c=2, e=3: 0, []),
        (lambda a, b=1, c=2: 0, []),
        (lambda a, b=1: 0, ["f: c is gone"]),
        (lambda a, d=0, b=1, *, c=2: 0, ["f: b has left position 1"]),
        (lambda a, /, b=1, *, c=2: 0, ["f: a can no longer be named"]),
        (lambda a, b=5, *, c=2: 0, ["f: the default of b was 1, and is 5"]),
        (lambda a, b=1, *, c=2, d: 0, ["f: d is new and required"]),
    ],
)
def test_a_narrowed_signature_is_noticed(now, lost):
    then = surface.signature(lambda a, b=1, *, c=2: 0)
    assert surface.losses("python", {"f": then}, {"f": surface.signature(now)}) == lost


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
