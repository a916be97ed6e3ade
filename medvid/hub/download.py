"""Download published weights: from the Hugging Face Hub through its client, or from any other address."""

import os
import re
import shutil
import socket
import zipfile
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import torch
from huggingface_hub import constants, get_hf_file_metadata, hf_hub_download, hf_hub_url, try_to_load_from_cache
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError

from medvid.hub.timeouts import limit_timeouts
from medvid.system.abandoned import remove_abandoned
from medvid_core import limits
from medvid_core.caller import spell_option
from medvid_core.errors import CheckpointError
from medvid_core.io.files import scratch, sha256
from medvid_core.specs import Weights
from medvid_core.weights import read_state

_HUB_URL = re.compile(r"https://huggingface\.co/([^/]+/[^/]+)/resolve/([^/]+)/([^?]+)(?<!\.zip)")
"""The address of a file on the Hub: repository, revision and file name. Zip archives are downloaded as plain URLs."""


class _HubFile(NamedTuple):
    """A file on the Hub. The field names are the keyword arguments of the Hub's client."""

    repo_id: str
    filename: str
    revision: str


def _locate_on_hub(weights: Weights) -> _HubFile | None:
    if weights.repository:
        return _HubFile(weights.repository, weights.repository_file, weights.revision or "main")
    match = _HUB_URL.fullmatch(weights.url)
    return _HubFile(repo_id=match[1], filename=match[3], revision=match[2]) if match else None


def find_in_hub_cache(weights: Weights) -> Path | None:
    """Return the file's path in the cache of the Hub's client, or None. The network is not used."""
    hub_file = _locate_on_hub(weights)
    path = try_to_load_from_cache(**hub_file._asdict()) if hub_file else None
    return Path(path) if isinstance(path, str) else None


class DownloadError(CheckpointError):
    """Weights were not downloaded. A planned run goes on without them, and stores ``stored_text`` in a note."""

    def __init__(self, message: str, stored_text: str = "") -> None:
        super().__init__(message)
        self.stored_text = stored_text or message


def create_download_error(problem: str, weights: Weights, path: Path) -> DownloadError:
    """Return the error that states ``problem`` and explains how to download the file by hand."""
    remedy = explain_manual_download(weights, path, spell_option("weights", "FILE"))
    stored_remedy = explain_manual_download(weights, path, "--weights FILE")
    return DownloadError(f"{problem} {remedy}", f"{problem} {stored_remedy}")


def explain_manual_download(weights: Weights, path: Path, argument: str) -> str:
    """Explain how to download a file by hand. ``argument`` is suggested only for weights that have an importer."""
    archive_member = f"{weights.file} from " if not weights.address or weights.address.endswith(".zip") else ""
    address = weights.address or weights.page
    alternative = f", or give your copy with {argument}" if weights.source else ""
    return f"Get {archive_member}{address} and save it as {path}{alternative}."


def has_wrong_checksum(file: Path, weights: Weights) -> bool:
    """Return whether a file's SHA-256 differs from the known one of these weights, which may be only a prefix."""
    return bool(weights.sha256) and not sha256(file).startswith(weights.sha256)


def download(weights: Weights, path: Path) -> None:
    """Download a file with a progress bar; it gets its name once it is complete and readable.

    Raises:
        CheckpointError: it cannot be downloaded or stored, or arrives damaged.
    """
    remove_abandoned(path.parent)
    limit_timeouts()
    try:
        with scratch(path.parent) as folder:
            file = folder / path.name
            if hub_file := _locate_on_hub(weights):
                _link(_download_from_hub(weights, hub_file).resolve(), file)
            elif weights.url.endswith(".zip"):
                _download_url(weights.url, folder / "archive.zip")
                _unzip(folder / "archive.zip", file)
            else:
                _download_url(weights.url, file)
            if not weights.sha256:
                read_state(file)  # a connection may end early without an error
            elif has_wrong_checksum(file, weights):
                raise CheckpointError("its checksum is wrong")
            file.replace(path)
    except Exception as error:  # the Hub's client raises the errors of its HTTP library, which varies by version
        problem = f"The download of {weights.name} failed: {_describe_download_error(error)}."
        raise create_download_error(problem, weights, path) from error


def _download_from_hub(weights: Weights, hub_file: _HubFile) -> Path:
    """Return the file in the client's cache; one that is damaged there is downloaded again."""
    cached = find_in_hub_cache(weights)
    if cached and not has_wrong_checksum(cached, weights):
        return cached
    # Probe the connection first, with a short timeout: where a firewall drops packets, hf_hub_download alone would try
    # for over six minutes. An HTTP error proves that the Hub answers, and is left for the download to report.
    with suppress(HfHubHTTPError):
        get_hf_file_metadata(hf_hub_url(**hub_file._asdict()), timeout=constants.HF_HUB_ETAG_TIMEOUT)
    if cached:
        cached.unlink()  # the client would keep it where it cannot make symbolic links, as on Windows
    return Path(hf_hub_download(**hub_file._asdict(), force_download=cached is not None))


def _download_url(url: str, file: Path) -> None:
    previous_timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(constants.HF_HUB_DOWNLOAD_TIMEOUT)  # torch.hub takes none, and would wait for ever
    try:
        torch.hub.download_url_to_file(url, str(file))
    finally:
        socket.setdefaulttimeout(previous_timeout)


def _unzip(archive_path: Path, file: Path) -> None:
    """Unpack the member that has the name of ``file``."""
    with zipfile.ZipFile(archive_path) as archive:
        member = {PurePosixPath(entry.filename).name: entry for entry in archive.infolist()}[file.name]
        if member.file_size > limits.PACKING * member.compress_size:
            raise CheckpointError(f"it unpacks to more than {limits.PACKING} times its size, the limit")
        Path(archive.extract(member, file.parent)).replace(file)


def _link(cached: Path, file: Path) -> None:
    """Link or copy a file of the Hub's cache, where nearly all are called ``model.safetensors``, to a specific name."""
    for link in (os.link, os.symlink):
        with suppress(OSError):
            return link(cached, file)
    shutil.copyfile(cached, file)


def _describe_download_error(error: BaseException) -> str:
    """Return the first line of an error, with advice if the Hub denied access or the connection timed out."""
    if isinstance(error, LocalEntryNotFoundError):  # its message blames the connection, whatever the response was
        error = error.__cause__ or error
    reason = str(getattr(error, "reason", error)).strip().partition("\n")[0].rstrip(".") or type(error).__name__
    if isinstance(error, HfHubHTTPError) and error.response.status_code in (401, 403):
        return f"{reason}. Replace an expired HF_TOKEN; for a gated repository, accept its terms and set HF_TOKEN"
    if "timed out" in reason:
        return f"{reason}. For a slow server, set HF_HUB_ETAG_TIMEOUT and HF_HUB_DOWNLOAD_TIMEOUT to more seconds"
    return reason
