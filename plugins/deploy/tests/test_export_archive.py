"""The archive of an export holds unchanged copies of medvid's modules, which run in isolation and lack no import."""

import ast
import dataclasses
import importlib
import inspect
import subprocess
import sys
import zipfile
from pathlib import Path

import numpy as np
import pytest

from medvid_deploy.export import predict, stand_ins
from medvid_deploy.export.importer import PACKAGES, REPLACED_MODULES, ArchiveImporter, to_archive_path
from medvid_deploy.export.predict import load_normalising_inference
from medvid_deploy.export.shipping import MODULES, write_archive

UNAVAILABLE_IMPORTS = {
    "medvid.prediction.adaptation": {"torch"},
    "medvid.prediction.adapting.levels": {"read_values"},
    "medvid.prediction.adapting.quality": {"read_pixels", "write_pixels"},
    "medvid.prediction.adapting.warp": {"read_masks"},
    "medvid.prediction.blocks": {"begin_reducing", "classes_at_source", "upsample_masks"},
}
"""Imports inside functions, for tensors, annotations and 16-bit files. The script has none of these."""

IMPORT_ALONE = """
import runpy, sys
from pathlib import Path
script, archive, libraries, *modules = sys.argv[1:]
class Only:
    def find_spec(self, name, *rest):
        if name.partition(".")[0] not in {*sys.stdlib_module_names, *libraries.split()} and name[0] != "_":
            raise ModuleNotFoundError(name)
sys.meta_path.insert(0, Only())
importer = runpy.run_path(script)["load_normalising_inference"](Path(archive), needs_sector_crop=False).importer
for name in modules:
    importer.import_module(name)
"""


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    file = tmp_path_factory.mktemp("archive") / "adapting.zip"
    write_archive(file)
    return file


def read_source(module):
    return Path(importlib.import_module(module).__file__).read_bytes()


def list_imports(node):
    """Yield the module and the name of each import that can run, including those inside functions."""
    if isinstance(node, ast.Import):
        yield from ((alias.name, alias.name) for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from ((node.module, alias.name) for alias in node.names)
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from list_imports(child)


def is_available(module, name):
    if module in REPLACED_MODULES:
        return hasattr(stand_ins, name)
    package = module.partition(".")[0]
    if package in PACKAGES:
        return module in MODULES or f"{module}.{name}" in MODULES
    return package in {*sys.stdlib_module_names, "numpy", "cv2", "scipy", "onnxruntime", "av"}


def write_modules(file, sources):
    with zipfile.ZipFile(file, "w") as files:
        for name, source in sources.items():
            files.writestr(to_archive_path(name), source)
    return file


@pytest.fixture
def prefix():
    yield "_exported_test"
    for name in [name for name in sys.modules if name.startswith("_exported_test.")]:
        del sys.modules[name]


def test_the_copies_are_byte_identical(archive):
    expected = {to_archive_path(name): read_source(name) for name in MODULES}
    expected["importer.py"] = read_source("medvid_deploy.export.importer")
    with zipfile.ZipFile(archive) as files:
        assert {path: files.read(path) for path in files.namelist() if path != "answering.py"} == expected


def test_only_the_known_imports_inside_functions_are_unavailable():
    unavailable = {}
    for importing in MODULES:
        for module, name in list_imports(ast.parse(read_source(importing))):
            if not is_available(module, name):
                unavailable.setdefault(importing, set()).add(name)
    assert unavailable == UNAVAILABLE_IMPORTS


def test_the_stand_ins_match_what_they_replace():
    imports = {pair for name in MODULES for pair in list_imports(ast.parse(read_source(name)))}
    replaced = {(module, name) for module, name in imports if module in REPLACED_MODULES and hasattr(stand_ins, name)}
    assert {module for module, _ in replaced} == set(REPLACED_MODULES)
    for module, name in replaced:
        original = getattr(importlib.import_module(module), name)
        stand_in = getattr(stand_ins, name)
        if dataclasses.is_dataclass(original):
            assert stand_in.__dataclass_fields__.keys() <= {*original.__dataclass_fields__, *dir(original)}, name
        elif not callable(original):
            assert stand_in == original, name
        elif stand_in.__module__ == stand_ins.__name__:
            assert list(inspect.signature(stand_in).parameters) == list(inspect.signature(original).parameters), name


def test_the_modules_import_without_medvid_pytorch_or_scipy(archive):
    modules = [name for name in MODULES if name != "medvid.media.fan_estimate"]
    command = [sys.executable, "-c", IMPORT_ALONE, predict.__file__, archive, "numpy cv2 onnxruntime", *modules]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_the_sector_is_estimated_with_the_stand_ins(archive):
    importer = load_normalising_inference(archive, needs_sector_crop=True).importer
    cases = importer.import_module("medvid_core.cases")
    frames = np.zeros((4, 60, 80, 3), np.uint8)
    frames[:, 10:50, 20:60] = 200
    video = cases.Case({"video": cases.Source("image", frames.__getitem__)}, len(frames))
    assert importer.import_module("medvid.media.fan_estimate").estimate_fan_box(video) == (9, 19, 42, 42)


def test_exports_share_no_module_with_each_other_or_with_medvid(archive, tmp_path):
    later_release = tmp_path / "adapting.zip"
    with zipfile.ZipFile(archive) as files, zipfile.ZipFile(later_release, "w") as edited:
        for path in files.namelist():
            edited.writestr(path, files.read(path) + b"\njoined = len\n" * (path == "medvid/formatting.py"))
    installed = importlib.import_module("medvid.prediction.adaptation")
    importers = [
        load_normalising_inference(file, needs_sector_crop=False).importer for file in (archive, later_release)
    ]
    modules = [importer.import_module(installed.__name__) for importer in importers]
    summaries = [module.Adaptation(steps=("a", "b")).summary for module in (installed, *modules)]
    assert summaries == ["a and b", "a and b", 2]
    assert modules[0].Adaptation is not installed.Adaptation
    assert sys.modules[installed.__name__] is installed


@pytest.mark.parametrize(
    ("statement", "named"),
    [
        ("from medvid.run import train", "medvid.run"),
        ("from medvid import Predictor", "medvid.Predictor"),
        ("from medvid_core.data.readers import read_masks", "read_masks"),
        ("import medvid.formatting", "medvid.formatting"),
    ],
)
def test_an_unavailable_import_raises_even_though_medvid_is_installed(tmp_path, prefix, statement, named):
    sources = {"medvid.shared": statement, stand_ins.__name__: ""}
    importer = ArchiveImporter(write_modules(tmp_path / "adapting.zip", sources), prefix)
    for _ in range(2):  # a module that has failed is not kept
        with pytest.raises(ImportError, match=named):
            importer.import_module("medvid.shared")
