"""`WeightsFile`: a file of initial weights, which is downloaded on request, after the user has accepted its terms.

Only weights that the user has given by name, as in ``--weights resnet18``, are ever downloaded. Their address, checksum
and licence terms are in a `Weights` entry of a *model card*, the description that each model publishes.
"""

import os
import sys
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from medvid.hub.download import DownloadError, create_download_error, download, find_in_hub_cache, has_wrong_checksum
from medvid.system.progress import Progress
from medvid_core.caller import for_caller
from medvid_core.errors import CheckpointError
from medvid_core.io.files import NoLocksError, hold_lock
from medvid_core.models.info import ModelInfo
from medvid_core.specs import Weights

MAX_SILENT_DOWNLOAD_MB = 120
"""Larger downloads need the user's consent, as do those of unknown size or with restricted terms."""


@dataclass(frozen=True)
class WeightsFile:
    """A file of initial weights, which may still have to be downloaded.

    Attributes:
        path: where the file is, or will be after `fetch`.
        source: the name of the importer, the function that converts the file for a model. None for a model file
            of medvid, or if the importer is unknown.
        description: its origin, terms and settings, as far as they are known; None if nothing is.
        is_named: whether the user gave a name from a model card instead of a file.
        trained_model: the model description in the file, if it is a complete medvid model of this architecture.
    """

    path: Path
    source: str | None
    description: Weights | None = None
    is_named: bool = False
    trained_model: ModelInfo | None = None

    @property
    def is_available(self) -> bool:
        """Whether the file is on this machine, so that `fetch` needs neither network nor consent."""
        if self.path.is_file():
            return True
        return bool(self.description and self.is_named and find_in_hub_cache(self.description))

    def fetch(self, agreed: bool = False) -> Path:
        """Return the file. Named weights are downloaded if they are missing, and checked.

        Args:
            agreed: whether the user has agreed to the download and the terms (``--yes``).

        Raises:
            CheckpointError: the download was declined or failed, or the checksum is wrong.
        """
        if self.description is None or not self.is_named:
            return self.path
        if not self.is_available:
            _confirm_download(self.description, self.path, agreed)
        path = self.path
        if not path.is_file():
            path = _download_once(self.description, path)
        if has_wrong_checksum(path, self.description):
            raise CheckpointError(
                f"{path} is not the published file of {self.description.name}: its checksum is wrong. Delete it and "
                "try again."
            )
        checksum_status = "checksum verified" if self.description.sha256 else "no checksum is known to verify it"
        Progress().say(
            f"{self.description.name} is in {path} ({checksum_status})",
            "detail" if self.description.sha256 else "message",
        )
        return path


def _confirm_download(weights: Weights, path: Path, agreed: bool) -> None:
    """Show the terms, and ask before a download that is large or restricted.

    Raises:
        CheckpointError: there is nothing to download, or the user has not agreed.
    """
    if not weights.address:
        raise create_download_error(f"medvid cannot download {weights.name} ({weights.terms}).", weights, path)
    size = f"{weights.megabytes:,} MB" if weights.megabytes else "size unknown"
    terms = f"{weights.name}: {weights.address} ({size})\nterms: {weights.terms}"
    print(terms, file=sys.stderr)
    is_small = 0 < weights.megabytes <= MAX_SILENT_DOWNLOAD_MB
    needs_consent = weights.restricted or not is_small
    if agreed or not needs_consent or _ask_for_consent():
        return
    explanation = f"{weights.name} was not downloaded. To accept its terms and download it, add"
    argument = for_caller("--yes", "accept_terms=True")
    refusal = DownloadError(f"{explanation} {argument}.", stored_text=f"{explanation} --yes.")
    refusal.add_note(terms)  # a call from Python has not printed them
    raise refusal


def _ask_for_consent() -> bool:
    """Return whether the user accepts at the terminal. Without a terminal, or in a distributed job, nobody is asked."""
    is_distributed = "RANK" in os.environ  # the launcher sets it
    if not (sys.stdin and sys.stdin.isatty()) or is_distributed:
        return False
    print("Accept the terms and download? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def _download_once(weights: Weights, path: Path) -> Path:
    """Download weights to a path, under a lock, since all processes of a job try to at once.

    If the path is not writable, as in a container's image, return the file in the Hub's cache if there is one.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with ExitStack() as stack:
            with suppress(NoLocksError):  # at worst, two processes download it
                stack.enter_context(hold_lock(path.with_name(f".{path.name}.lock"), wait=True))
            if not path.is_file():
                download(weights, path)
    except OSError as error:
        if cached := find_in_hub_cache(weights):
            return cached
        raise CheckpointError(
            f"{weights.name} cannot be stored in {path.parent}: {error.strerror or error}. Set TORCH_HOME to a folder "
            "that you can write to."
        ) from error
    return path
