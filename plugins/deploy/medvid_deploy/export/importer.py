"""Import the modules of an export's archive (see ``shipping.py``), isolated from an installed medvid and other exports.

The modules import each other by their usual names, such as ``medvid.formatting``. Each is given an ``__import__`` that
finds these names in the archive, and is registered in ``sys.modules`` only under a prefix that is unique to the export.
"""

import builtins
import sys
import threading
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

PACKAGES = ("medvid", "medvid_core", "medvid_deploy")
"""The packages that are imported only from the archive. All others are imported as usual."""

STAND_INS = "medvid_deploy.export.stand_ins"

REPLACED_MODULES = (
    "medvid.media.fan",
    "medvid.media.recorded",
    "medvid.system.helper_threads",
    "medvid_core.cases",
    "medvid_core.data.readers",
    "medvid_core.data.transforms",
    "medvid_core.tasks",
)
"""The modules that need PyTorch or medvid's readers. An import of one of them gets `STAND_INS` instead."""


class ArchiveImporter:
    """Imports modules from an archive. It reads the file once, so the export may be moved or replaced afterwards.

    Args:
        archive: the ZIP file.
        prefix: the name of the package under which the modules are registered.
    """

    def __init__(self, archive: Path, prefix: str) -> None:
        self._archive = archive
        self._prefix = prefix
        self._lock = threading.RLock()  # no other thread may get a module that has not finished running
        with zipfile.ZipFile(archive) as files:
            self._sources = {path: files.read(path) for path in files.namelist()}

    def import_module(self, name: str) -> ModuleType:
        """Return the module with this name in medvid, or its stand-in; raise ModuleNotFoundError if there is none."""
        if name in REPLACED_MODULES:
            name = STAND_INS
        path = to_archive_path(name)
        if path not in self._sources:
            raise ModuleNotFoundError(f"{self._archive} does not contain {name}.", name=name)
        private_name = f"{self._prefix}.{name}"
        with self._lock:
            if private_name not in sys.modules:
                self._execute(private_name, path)
            return sys.modules[private_name]

    def _execute(self, private_name: str, path: str) -> None:
        module = ModuleType(private_name)
        vars(module)["__builtins__"] = vars(builtins) | {"__import__": self._import}
        sys.modules[private_name] = module  # dataclasses and the readers of sources look it up there
        try:
            exec(compile(self._sources[path], self._archive / path, "exec"), vars(module))
        except BaseException:
            del sys.modules[private_name]
            raise

    def _import(
        self,
        name: str,
        globals: Mapping[str, Any] | None = None,
        locals: Mapping[str, Any] | None = None,
        fromlist: Sequence[str] | None = (),
        level: int = 0,
    ) -> Any:
        """Carry out an import statement of an archived module, as ``builtins.__import__`` does."""
        if name.partition(".")[0] not in PACKAGES:
            return builtins.__import__(name, globals, locals, fromlist, level)
        if not fromlist:
            raise ImportError(f"A module in {self._archive} must use 'from {name} import ...', not 'import {name}'.")
        if name not in REPLACED_MODULES and self._is_package(name):  # the archive has no __init__.py to run
            return SimpleNamespace({child: self.import_module(f"{name}.{child}") for child in fromlist})
        return self.import_module(name)

    def _is_package(self, name: str) -> bool:
        folder = name.replace(".", "/") + "/"
        return any(path.startswith(folder) for path in self._sources)


def to_archive_path(module: str) -> str:
    """Return the path of a module's file in the archive."""
    return module.replace(".", "/") + ".py"
