"""Copy the modules with which ``predict`` adapts a video and judges its masks into an archive beside the script.

The script thus runs medvid's own code, although neither medvid nor PyTorch is installed. Only the imports are changed:
each name comes from ``stand_ins.py`` if that defines it, or else from the copy of its module. Any other name of medvid
or PyTorch is left out, so the functions that use it cannot be called in the archive.
"""

import ast
import importlib
import inspect
import zipfile
from pathlib import Path

_ADAPTING = "appearance choosing flicker form judging levels matching quality reading timeline warp"
_STAND_INS = "medvid_deploy.export.stand_ins"

MODULES = (
    "medvid.formatting",
    "medvid.media.fan",
    "medvid.media.files",
    "medvid.media.held",
    "medvid_core.arrays",
    "medvid.prediction.adaptation",
    "medvid_core.box",
    "medvid.prediction.batching.summary",
    "medvid.prediction.blocks",
    "medvid_core.inference.mask_block",
    "medvid_core.metrics.pixels",
    "medvid_core.models.training_videos",
    "medvid_deploy.export.answering",
    "medvid_deploy.export.predict",
    _STAND_INS,
    *(f"medvid.prediction.adapting.{name}" for name in _ADAPTING.split()),
    "medvid.measuring.mask_quality",
    "medvid.measuring.sector",
    "medvid.measuring.quantities",
    "medvid.measuring.vocabulary",
)
"""In the archive, each has the last part of its name."""

_ABSENT = ("medvid", "torch", "PIL")
"""How the names of the packages begin that the script does without."""


def write_archive(file: Path) -> None:
    """Write the modules as one package in a ZIP file."""
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in MODULES:
            tree = _Relocation().visit(ast.parse(inspect.getsource(importlib.import_module(name))))
            archive.writestr(f"{name.rpartition('.')[2]}.py", ast.unparse(tree))


class _Relocation(ast.NodeTransformer):
    """Points a module's imports at its neighbours in the archive."""

    def visit_Import(self, node: ast.Import) -> ast.stmt:
        return ast.Pass() if node.names[0].name.startswith(_ABSENT) else node

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.stmt | list[ast.stmt]:
        if not node.module or not node.module.startswith(_ABSENT):
            return node
        imports: list[ast.stmt] = []
        for alias in node.names:
            if (home := _find_home(node.module, alias.name)) in MODULES:
                imports.append(ast.ImportFrom(home.rpartition(".")[2], [alias], level=1))
        return imports or ast.Pass()


def _find_home(module: str, name: str) -> str:
    """Return the module that is to provide a name, given the one from which medvid imports it."""
    if name in importlib.import_module(_STAND_INS).__all__:
        return _STAND_INS
    if module in MODULES:
        return module
    return getattr(getattr(importlib.import_module(module), name, None), "__module__", "")
