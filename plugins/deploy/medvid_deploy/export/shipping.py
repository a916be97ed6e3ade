"""Copy medvid's modules for test-time normalisation and mask quality checks into a ZIP archive beside the script.

The script thus runs medvid's own code, although neither medvid nor PyTorch is installed. The copies are byte-identical,
and keep their paths; ``importer.py`` loads them. At its top level, each of the `MODULES` may therefore import only:

- the standard library, NumPy and OpenCV; SciPy only in ``fan_estimate``, which most models never load;
- other `MODULES`, as ``from module import name``;
- from the `REPLACED_MODULES` of ``importer.py``, the names that ``stand_ins.py`` defines.

Anything else is imported under ``TYPE_CHECKING``, or inside the function that needs it. The script must not reach such
an import, since it raises an ImportError there.
"""

import importlib
import inspect
import zipfile
from pathlib import Path

from medvid_deploy.export import importer

MODULES = (
    "medvid.formatting",
    "medvid.measuring.mask_quality",
    "medvid.measuring.quantities",
    "medvid.measuring.sector",
    "medvid.measuring.vocabulary",
    "medvid.media.fan_estimate",
    "medvid.media.files",
    "medvid.media.held",
    "medvid.prediction.adaptation",
    "medvid.prediction.adapting.appearance",
    "medvid.prediction.adapting.brightness",
    "medvid.prediction.adapting.choosing",
    "medvid.prediction.adapting.field_of_view",
    "medvid.prediction.adapting.flicker",
    "medvid.prediction.adapting.form",
    "medvid.prediction.adapting.framing",
    "medvid.prediction.adapting.judging",
    "medvid.prediction.adapting.levels",
    "medvid.prediction.adapting.matching",
    "medvid.prediction.adapting.orientation",
    "medvid.prediction.adapting.penalties",
    "medvid.prediction.adapting.planes",
    "medvid.prediction.adapting.preview",
    "medvid.prediction.adapting.quality",
    "medvid.prediction.adapting.reading",
    "medvid.prediction.adapting.timeline",
    "medvid.prediction.adapting.warp",
    "medvid.prediction.batching.summary",
    "medvid.prediction.blocks",
    "medvid_core.arrays",
    "medvid_core.box",
    "medvid_core.errors",
    "medvid_core.inference.mask_block",
    "medvid_core.limits",
    "medvid_core.metrics.pixels",
    "medvid_core.models.training_videos",
    "medvid_core.windows_quoting",
    "medvid_deploy.export.answering",
    "medvid_deploy.export.predict",
    "medvid_deploy.export.stand_ins",
)
"""The modules to copy."""

_ENTRY_POINT = """\
from pathlib import Path

from .importer import ArchiveImporter

importer = ArchiveImporter(Path(__file__).parent, __package__)
answer = importer.import_module("medvid_deploy.export.answering").answer
"""
"""The archive's ``answering.py``. The script imports any archive as a package, and uses only ``answering.answer``."""


def write_archive(file: Path) -> None:
    """Write the modules, their importer and the entry point to a ZIP file."""
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("answering.py", _ENTRY_POINT)
        archive.writestr("importer.py", Path(importer.__file__).read_bytes())
        for name in MODULES:
            source_file = Path(inspect.getfile(importlib.import_module(name)))
            archive.writestr(importer.to_archive_path(name), source_file.read_bytes())
