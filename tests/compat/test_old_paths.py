"""The import paths of earlier releases lead to today's modules, and nothing of ours uses them."""

import importlib.util
import json
import lzma
import pickle
import re
import shutil
import subprocess
import sys
import types
from importlib.machinery import ModuleSpec
from operator import attrgetter
from pathlib import Path

import pytest

from medvid.system._hashes import hash_of
from medvid_core import _moved
from medvid_core.specs import resolve

ROOT = Path(__file__).parents[2]
FOLDERS = {path.name: path.parent for path in (*ROOT.glob("medvid*"), *ROOT.glob("plugins/*/medvid_*"))}


def exists(module):
    package, *below = module.split(".")
    path = FOLDERS[package].joinpath(package, *below)
    return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()


OLD = sorted(_moved._OLD)
GONE = {old for old in {*OLD, *_moved._OLD_PACKAGES} if not exists(old)}
WHOLE = [old for old in OLD if old in GONE and len(_moved._OLD[old]) == 1 and old not in _moved._OLD_PACKAGES]
HOMES = sorted({home for old in OLD for home in _moved._homes(old)})


def python(code, **how):
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False, **how)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


# -- The table ---------------------------------------------------------------------------------------------------------


def test_every_home_is_a_real_module():
    assert [home for home in HOMES if not exists(home)] == []


def test_no_old_module_would_hide_an_exported_name():
    """Importing ``package.name`` replaces the attribute ``name`` of the package."""
    parts = [old.rpartition(".") for old in GONE]
    exports = {package: vars(importlib.import_module(package)).get("__all__", ()) for package, _, _ in parts}
    assert [f"{package}.{name}" for package, _, name in parts if exists(package) and name in exports[package]] == []


def test_a_moved_module_is_the_same_object_and_keeps_its_own_name():
    assert len(WHOLE) > 50
    for old in WHOLE:
        (home,) = _moved._homes(old)
        module = importlib.import_module(old)
        assert module is importlib.import_module(home), old
        assert module.__name__ == module.__spec__.name == home


def test_a_renamed_name_is_the_same_object():
    for old in OLD:
        homes = [importlib.import_module(home) for home in (old, *_moved._homes(old))]
        for before, now in (word.split("=") for word in _moved._OLD[old] if "=" in word):
            found = [attrgetter(now)(home) for home in homes if now.partition(".")[0] in vars(home)]
            assert getattr(importlib.import_module(old), before) == found[0], (old, before)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["old", "new"])
def test_all_released_modules_import_in_a_fresh_process(first, forked):
    released = [json.loads(lzma.decompress(path.read_bytes())) for path in ROOT.glob("tests/compat/stored/*.json.xz")]
    names = {name.partition(":")[0] for release in released for name in release["python"]}
    old = sorted({*OLD, *(name for name in names if not exists(name))})
    order = [*old, *HOMES] if first == "old" else [*HOMES, *reversed(old)]
    same = [(name, *_moved._homes(name)) for name in WHOLE]
    code = f"import sys\nfor name in {order}: __import__(name)\n"
    forked.run("-c", code + f"for old, new in {same}: assert sys.modules[old] is sys.modules[new], old")


# -- The ways to name a module -----------------------------------------------------------------------------------------


def test_every_form_of_import():
    import medvid_core.engine.progress
    import medvid_standard.studies.permutation as permutation
    from medvid_core import files
    from medvid_core.engine import progress
    from medvid_standard.studies import statistics

    assert medvid_core.engine.progress is progress is sys.modules["medvid_core.runtime.progress"]
    assert files is sys.modules["medvid_core.io.files"]
    assert permutation is sys.modules["medvid_standard.stats.permutation"]
    assert statistics is sys.modules["medvid_standard.stats.intervals"]


def test_a_split_module_forwards_names_to_each_home():
    from medvid_core.engine import record

    names = {}
    exec("from medvid_core.engine.record import *", names)
    assert record.Run is names["Run"]
    assert record.Run.__module__.startswith("medvid_core.runs.")
    homes = {getattr(thing, "__module__", "") for thing in names.values()}
    assert {"medvid.cohort.fingerprints", "medvid.system.environment"} <= homes


def test_a_module_that_still_exists_forwards_the_names_that_it_lost():
    from medvid_core.config import ClipConfig, settings
    from medvid_standard import _retired
    from medvid_standard.formats import series

    assert ClipConfig is settings.ClipConfig
    assert series.in_order is _retired.in_order
    assert series.__file__.endswith("series.py")
    names = {}
    exec("from medvid_core.training.session import *", names)
    assert {names["Session"].__module__, names["Start"].__module__} == {
        "medvid_core.training.session",
        "medvid.training.start",
    }


@pytest.mark.parametrize("name", _moved.EXPORTS)
def test_a_package_still_exports_what_has_moved(name):
    package, starred = importlib.import_module(name), {}
    exec(f"from {name} import *", starred)
    for home, words in _moved.EXPORTS[name].items():
        for word in words.split():
            before, now = word.partition("=")[0], word.rpartition("=")[2]
            assert before in dir(package)
            assert starred[before] is getattr(importlib.import_module(home), now)


@pytest.mark.parametrize("module", ["medvid", "medvid_core"])
def test_both_packages_start_the_program(module):
    words = [sys.executable, "-X", "importtime", "-m", module, "--help"]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    assert done.stdout.startswith("usage: medvid-run")
    assert not {"torch", "numpy", "av"} & {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}


def test_readers_of_the_program_count_as_our_own():
    """Stored fingerprints name them without their package, and they may run in any thread."""
    from medvid.media import video
    from medvid.system._hashes import reader_name
    from medvid_core.inference.thread_safety import thread_safe

    assert reader_name("medvid.testing.samples:read_video") == "read_video"
    assert reader_name("medvid_core.testing.samples:read_video") == "read_video"
    assert thread_safe(video)


def test_pickles_and_references_with_old_paths():
    from medvid_core.config.settings import ClipConfig

    now = pickle.dumps(ClipConfig(frames=3), protocol=0)
    assert b"medvid_core.config.settings\n" in now
    assert pickle.loads(now.replace(b"medvid_core.config.settings\n", b"medvid_core.config\n")) == ClipConfig(frames=3)
    assert pickle.loads(b"cmedvid_core.hashes\nhash_of\n.") is hash_of
    assert resolve("medvid_core.hashes:hash_of") is hash_of
    assert resolve("medvid_core.config:ClipConfig") is ClipConfig


@pytest.mark.parametrize("module", ["medvid_core.engine", "medvid_core.engine.record", "medvid_core.config"])
def test_an_unknown_name_is_an_ordinary_error(module):
    with pytest.raises(AttributeError, match=r"'nothing'|attribute nothing"):
        _ = importlib.import_module(module).nothing
    with pytest.raises(ImportError, match="cannot import name 'nothing'"):
        exec(f"from {module} import nothing")
    with pytest.raises(ModuleNotFoundError, match=f"No module named '{module}.nothing'"):
        importlib.import_module(f"{module}.nothing")


def test_a_forwarded_name_does_not_hide_a_submodule(tmp_path, monkeypatch):
    (tmp_path / "hash_of.py").touch()
    monkeypatch.setitem(_moved._OLD, "medvid_core.former", ["medvid.system._hashes"])
    package = importlib.util.module_from_spec(ModuleSpec("medvid_core.former", None, is_package=True))
    _moved._forward_names(package)
    assert package.hash_of is hash_of
    package.__path__.append(str(tmp_path))
    assert not hasattr(package, "hash_of")  # so Python goes on to import the submodule


# -- Fresh installations -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_moved_module_is_still_an_attribute_of_its_package():
    code = "import medvid_core.data.readers\nprint(medvid_core.api.__name__, medvid_core.data.readers.video.__name__)"
    assert python(code) == ["medvid.api", "medvid.media.video"]


def test_old_paths_are_served_without_torch():
    code = "import sys, medvid_core.files, medvid_core.engine; print('torch' in sys.modules)"
    assert python(code) == ["False"]


@pytest.mark.parametrize("package", sorted(set(_moved.MOVED) - {"medvid_core"}))
def test_a_package_with_old_paths_needs_no_earlier_import_of_the_core(package):
    """If this fails, import ``medvid_core`` in the package's ``__init__.py``."""
    assert python(f"import sys, {package}; print('medvid_core._moved' in sys.modules)") == ["True"]


def test_a_package_that_is_not_installed_is_not_made_up():
    assert [package for package in _moved.MOVED if _moved._FINDER.find_spec(package, None)] == []


def test_folders_that_an_update_left_behind_do_no_harm(tmp_path):
    package = shutil.copytree(ROOT / "medvid_core", tmp_path / "medvid_core")
    for stale in ("engine/__pycache__/checkpoint", "files/__pycache__/__init__", "__pycache__/files"):
        path = package / f"{stale}.{sys.implementation.cache_tag}.pyc"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"stale")
    code = (
        "import importlib.util, medvid_core.files as old, medvid_core.io.files as new\n"
        "print(old is new, importlib.util.find_spec('medvid_core.engine.checkpoint').name, old.__file__)"
    )
    same, name, *path = python(code, cwd=tmp_path)
    assert (same, name) == ("True", "medvid_core.engine.checkpoint")
    assert Path(" ".join(path)).samefile(package / "io/files.py")


def test_the_finder_can_be_imported_twice():
    code = "import sys, medvid_core\ndel sys.modules['medvid_core._moved']\n"
    code += "import medvid_core._moved as again\nagain.install()\nimport medvid_core.files as old\nprint(old.__name__)"
    assert python(code) == ["medvid_core.io.files"]


# -- Our own code ------------------------------------------------------------------------------------------------------


def old_paths_in(text):
    """Return the dotted names and imports in a text that only work through the table."""
    dotted = {name.replace(":", ".") for name in re.findall(r"\bmedvid_\w+(?:[.:]\w+)+", text)}
    for module, names in re.findall(r"\bfrom (medvid_[\w.]+) import (\([^)]*\)|[\w, ]+)", text):
        dotted |= {f"{module}.{name}" for name in re.findall(r"(?:^|[(,])\s*(\w+)", re.sub("#.*", "", names))}
    return sorted(name for name in dotted if is_old(name.split(".")))


def is_old(parts):
    for end in range(2, len(parts) + 1):
        module = ".".join(parts[:end])
        if module in GONE:
            return True
        exports = " ".join(_moved.EXPORTS.get(module, {}).values()).split()
        if end < len(parts) and parts[end] in {word.partition("=")[0] for word in exports}:
            return True
        if module in _moved._OLD and end < len(parts) and not exists(f"{module}.{parts[end]}"):
            found = importlib.import_module(module)
            return parts[end] not in {*vars(found), *dir(found)}
    return False


def test_old_paths_are_recognised():
    text = """
        from medvid_core import files, specs
        from medvid_standard.formats.series import (
            in_order,
            is_cine,
        )
        resolve("medvid_core.engine.record:Run"), medvid_core.config.settings.ClipConfig
    """
    expected = ["medvid_core.engine.record.Run", "medvid_core.files", "medvid_standard.formats.series.in_order"]
    assert old_paths_in(text) == expected


def test_our_source_tests_and_docs_use_no_old_path():
    folders = ("medvid", "medvid_core", "plugins", "tests", "docs", "benchmarks", "scripts", ".github")
    paths = [*ROOT.glob("*"), *(path for folder in folders for path in (ROOT / folder).rglob("*"))]
    found = {
        path.relative_to(ROOT).as_posix(): old_paths_in(path.read_text("utf-8"))
        for path in paths
        if path.suffix in (".py", ".pyi", ".md", ".ipynb", ".toml", ".yml")
        and path.parent != Path(__file__).parent
        and path.name not in ("_moved.toml", "CHANGELOG.md")
    }
    assert {path: names for path, names in found.items() if names} == {}


def test_a_strategy_may_set_its_accelerator_under_the_released_name():
    from medvid_core.engine.strategy import Strategy

    class Own(Strategy):
        def __init__(self, front):
            self.front = front

    losses = []
    Own(types.SimpleNamespace(backward=losses.append)).backward(0.5)
    assert losses == [0.5]


def test_a_strategy_may_override_a_method_under_either_name():
    from medvid_core.training import Strategy

    class Mixin:
        def save_now(self, due):
            return not super().save_now(due)

    class Released(Mixin, Strategy):
        def whole(self, network):
            return "of 0.2.0"

    class Current(Released):
        def gather_weights(self, network):
            return f"{super().gather_weights(network)} and later"

    released, current = object.__new__(Released), object.__new__(Current)
    assert released.gather_weights(None) == "of 0.2.0"
    assert current.whole(None) == "of 0.2.0 and later"
    assert current.should_save(True) is False


def test_a_training_request_uses_the_overrides_of_its_subclass():
    from medvid_core.training import Outset, TrainingRequest

    class Elsewhere(Outset):
        def train(self, composed, registry, out=None, resume=None, expect_processes=None):
            return composed.config.model.name, self.source

    class Request(TrainingRequest):
        def initial_weights(self):
            return Elsewhere()

        def outset(self, earlier=None, folds=0, searches=False):
            return type(super().outset(earlier, folds, searches))(source="mine")

    assert Request(model="unet").train() == ("unet", "mine")
