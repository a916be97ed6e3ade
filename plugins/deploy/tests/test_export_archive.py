"""The archive of an export lacks no name that its script needs."""

import builtins
import importlib
import symtable
import zipfile
from pathlib import Path

import pytest

from medvid_deploy.export.predict import load_answering
from medvid_deploy.export.shipping import write_archive

LEFT_OUT = {
    "adaptation.py": {"replace_fields", "torch"},
    "blocks.py": {"begin_reducing", "classes_at_source", "upsample_masks"},
    "fan.py": {"frame_files", "strip_media_suffix", "unwrap_subsampled"},
    "files.py": {"limits", "raise_if_unavailable"},
    "levels.py": {"read_values"},
    "quality.py": {"read_pixels", "write_pixels"},
    "warp.py": {"UNLABELLED", "read_masks"},
}
"""The script never reaches the code that uses these. Any other name needs a stand-in, or its module in the archive."""


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    file = tmp_path_factory.mktemp("archive") / "adapting.zip"
    write_archive(file)
    return file


def list_used_globals(scope):
    """Yield the global names that code reads. Annotations are never evaluated, and do not count."""
    yield from (each.get_name() for each in scope.get_symbols() if each.is_referenced() and each.is_global())
    for inner in scope.get_children():
        if inner.get_type() not in (symtable.SymbolTableType.ANNOTATION, symtable.SymbolTableType.TYPE_VARIABLE):
            yield from list_used_globals(inner)


def find_undefined(source):
    module = symtable.symtable(source, "module.py", "exec")
    defined = {each.get_name() for each in module.get_symbols() if each.is_assigned() or each.is_imported()}
    return {name for name in list_used_globals(module) if not name.startswith("__")} - defined - set(dir(builtins))


def test_undefined_names_are_found_in_code_but_not_in_annotations():
    source = "import a\nclass B(c):\n    d: E = f\n    def g(self, h: I) -> J:\n        return [a, B, h, k, len]"
    assert find_undefined(source) == {"c", "f", "k"}


def test_only_the_known_names_are_left_out(archive):
    with zipfile.ZipFile(archive) as files:
        found = {name: find_undefined(files.read(name).decode()) for name in files.namelist()}
    assert {name: undefined for name, undefined in found.items() if undefined} == LEFT_OUT


def test_every_module_can_be_imported(archive):
    package = load_answering(archive, crops=True).__package__
    with zipfile.ZipFile(archive) as files:
        for name in files.namelist():
            importlib.import_module(f"{package}.{Path(name).stem}")
