"""Copy medvid's modules for test-time normalisation and mask quality checks into a ZIP archive beside the script.

The script thus runs medvid's own code, although neither medvid nor PyTorch is installed. Only the imports are changed:
each name comes from ``stand_ins.py`` if that defines it, or else from the copy of its module. Any other name of medvid
or PyTorch is omitted, so the functions that use it cannot be called in the archive.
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
"""The modules to copy. The archive is flat: each file is named after the last component of the module's name."""

_UNAVAILABLE_PACKAGES = ("medvid", "torch", "PIL")
"""Name prefixes of the packages that are not installed where the script runs."""


def write_archive(file: Path) -> None:
    """Write the modules as one package in a ZIP file."""
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in MODULES:
            tree = _ImportRewriter().visit(ast.parse(inspect.getsource(importlib.import_module(name))))
            archive.writestr(f"{name.rpartition('.')[2]}.py", ast.unparse(tree))


class _ImportRewriter(ast.NodeTransformer):
    """Rewrites a module's imports as relative imports within the archive."""

    def visit_Import(self, node: ast.Import) -> ast.stmt:
        return ast.Pass() if node.names[0].name.startswith(_UNAVAILABLE_PACKAGES) else node

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.stmt | list[ast.stmt]:
        if not node.module or not node.module.startswith(_UNAVAILABLE_PACKAGES):
            return node
        imports: list[ast.stmt] = []
        for alias in node.names:
            if (provider := _find_providing_module(node.module, alias.name)) in MODULES:
                imports.append(ast.ImportFrom(provider.rpartition(".")[2], [alias], level=1))
        return imports or ast.Pass()


def _find_providing_module(module: str, name: str) -> str:
    """Return the module that is to provide a name, given the one from which medvid imports it."""
    if name in importlib.import_module(_STAND_INS).__all__:
        return _STAND_INS
    if module in MODULES:
        return module
    return getattr(getattr(importlib.import_module(module), name, None), "__module__", "")
