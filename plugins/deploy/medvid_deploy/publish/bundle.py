"""The file format of a published model: weights, model card and manifest, and their validation.

``push`` writes these three `FILES`, and ``pull`` copies and verifies them. They may come from a stranger, so they are
only parsed as data, and nothing in them is executed.
"""

import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from medvid.system.abandoned import is_empty, remove_abandoned
from medvid_core.errors import CheckpointError, ConfigError, DataError
from medvid_core.io import checkpoint
from medvid_core.io.files import scratch, sha256
from medvid_core.io.json import read_json, restore_dataclass
from medvid_core.io.versions import upgrade_header
from medvid_core.runs.stored import StoredRun

CARD = "README.md"
MANIFEST = "medvid.json"
FILES = (MANIFEST, CARD, StoredRun.MODEL)
FORMAT = 1
MAX_TEXT_BYTES = 2**20
"""The size limit of the model card and of the manifest."""


@dataclass(frozen=True, kw_only=True)
class Manifest:
    """The contents of ``medvid.json``.

    Attributes:
        format: the version of this layout.
        sha256: of the model file.
        requires: distribution → version, of the plugins that the model needs.
        intended_use: as the publisher stated it; empty if they did not.
        synthetic: whether the model is known to have been trained on generated clips.
        restrictions: inherited terms that restrict use, or may.
        needs: sentences about files that the model needs, but that are not published with it.
    """

    format: int = FORMAT
    sha256: str
    requires: Mapping[str, str] = field(default_factory=dict)
    intended_use: str = ""
    synthetic: bool = False
    restrictions: tuple[str, ...] = ()
    needs: tuple[str, ...] = ()


def read_manifest(folder: Path, source: object) -> Manifest:
    """Read the manifest in a folder. Error messages refer to the folder as ``source``.

    Raises:
        CheckpointError: it is damaged, or of a later version.
    """
    try:
        data = read_json(folder / MANIFEST)
        if type(data.get("format")) is int:
            data = upgrade_header("published", data, FORMAT, source, CheckpointError)
        manifest = restore_dataclass(Manifest, data)
        # Names and versions are shown to the user in an install command, so they must hold nothing else.
        for name, version in manifest.requires.items():
            if not re.fullmatch(r"[A-Za-z0-9][\w.-]* \d[\w.!]*", f"{name} {version}", re.ASCII):
                raise TypeError("it names no valid package")
    except (TypeError, DataError) as error:
        raise CheckpointError(f"{MANIFEST} of {source} is damaged. Ask its publisher to push it again.") from error
    return manifest


def require_files(sizes: Mapping[str, int], source: object) -> None:
    """Check that a source is a published model, given the size in bytes of each of its files.

    Raises:
        CheckpointError: a file is missing, or a text is far too long.
    """
    if missing := [name for name in FILES if name not in sizes]:
        raise CheckpointError(
            f"{source} holds no {' and no '.join(missing)}, so medvid-run push did not write it. A run needs no pull: "
            "use it as it is. For weights published by others, see medvid-run import."
        )
    if oversized := [name for name in (CARD, MANIFEST) if sizes[name] > MAX_TEXT_BYTES]:
        raise CheckpointError(f"{oversized[0]} of {source} is far too long. Ask its publisher to push it again.")


def copy_files(source: Path, folder: Path) -> None:
    """Copy the three files, and no others. CheckpointError: as in `require_files`."""
    require_files({name: (source / name).stat().st_size for name in FILES if (source / name).is_file()}, source)
    for name in FILES:
        shutil.copyfile(source / name, folder / name)


def verify_files(folder: Path, source: object) -> Manifest:
    """Verify the files in a folder against their manifest, and return it. Errors refer to the folder as ``source``.

    Raises:
        CheckpointError: the model file has changed, or is no model file.
    """
    manifest = read_manifest(folder, source)
    if sha256(folder / StoredRun.MODEL) != manifest.sha256:
        raise CheckpointError(
            f"{StoredRun.MODEL} of {source} is not the file that was pushed: its checksum is wrong. Try again; if it "
            "stays wrong, ask its publisher to push it again."
        )
    header = checkpoint.read_header(folder / StoredRun.MODEL)
    if header.get("kind") != "model" or not isinstance(header.get("model"), dict):
        raise CheckpointError(f"{StoredRun.MODEL} of {source} is no model file of medvid. Do not use it.")
    return manifest


@contextmanager
def create_folder_atomically(path: Path, advice: str) -> Iterator[Path]:
    """Yield a temporary folder, and move its files to ``path`` on success. After an exception, nothing is left.

    Raises:
        ConfigError: ``path`` exists and is no empty folder; the text ends with ``advice``.
    """
    remove_abandoned(path.parent)
    in_use = ConfigError(f"{path} exists already, and is not an empty folder. {advice}")
    if path.exists() and (not path.is_dir() or not is_empty(path)):
        raise in_use
    path.parent.mkdir(parents=True, exist_ok=True)
    with scratch(path.parent, path) as outer:
        folder = outer / "new"
        folder.mkdir()
        yield folder
        if not path.exists():
            folder.rename(path)
            return
        if any(path.glob("[!.]*")):  # another command was quicker
            raise in_use
        # An existing empty folder is filled rather than replaced: it may be the working directory, a link or a mount
        # point. If a move fails, the files that were already moved are removed.
        with ExitStack() as undo:
            for file in sorted(folder.iterdir(), key=lambda file: file.stem == "model"):  # the model comes last
                undo.callback((path / file.name).unlink, missing_ok=True)
                shutil.move(file, path / file.name)
            undo.pop_all()
