"""Download published weights: from the Hugging Face Hub through its client, or from any other address.

A `Weights` entry names a ``repository`` on the Hub, or a ``url``, or only a web ``page`` from which users fetch the
file by hand. Its ``address`` is the direct URL in the first two cases, and empty in the third.
"""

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

_HUB_URL = re.compile(
    r"https://huggingface\.co/(?P<repo_id>[^/]+/[^/]+)/resolve/(?P<revision>[^/]+)/(?P<filename>[^?]+)(?<!\.zip)"
)
"""Matches ``https://huggingface.co/timm/resnet18.a1_in1k/resolve/main/model.safetensors``.

Zip archives do not match, so they are downloaded as plain URLs.
"""


class _HubFile(NamedTuple):
    """A file on the Hub. The field names are the keyword arguments of the Hub's client."""

    repo_id: str
    filename: str
    revision: str


def _locate_on_hub(weights: Weights) -> _HubFile | None:
    if weights.repository:
        return _HubFile(weights.repository, weights.repository_file, weights.revision or "main")
    match = _HUB_URL.fullmatch(weights.url)
    return _HubFile(**match.groupdict()) if match else None


def find_in_hub_cache(weights: Weights) -> Path | None:
    """Return the file's path in the cache of the Hub's client, or None. The network is not used."""
    hub_file = _locate_on_hub(weights)
    path = try_to_load_from_cache(**hub_file._asdict()) if hub_file else None
    return Path(path) if isinstance(path, str) else None


class DownloadError(CheckpointError):
    """Weights were not downloaded. A planned run goes on without them, and stores ``stored_text`` in a note.

    The message spells options as the caller would, in Python or on the command line. ``stored_text`` is the same
    message, always in the spelling of the command line.
    """

    def __init__(self, message: str, stored_text: str = "") -> None:
        super().__init__(message)
        self.stored_text = stored_text or message


def create_download_error(problem: str, weights: Weights, path: Path) -> DownloadError:
    """Return the error that states ``problem`` and explains how to download the file by hand."""
    remedy = explain_manual_download(weights, path, spell_option("weights", "FILE"))
    stored_remedy = explain_manual_download(weights, path, "--weights FILE")
    return DownloadError(f"{problem} {remedy}", f"{problem} {stored_remedy}")


def explain_manual_download(weights: Weights, path: Path, argument: str) -> str:
    """Return a sentence such as "Get a.pt from https://…/all.zip and save it as PATH, or give your copy with ARGUMENT."

    ``argument``, such as ``--weights FILE``, is suggested only if the model has an importer that can read such a file.
    """
    is_direct_link = bool(weights.address) and not weights.address.endswith(".zip")
    what_to_get = weights.address if is_direct_link else f"{weights.file} from {weights.address or weights.page}"
    has_importer = bool(weights.source)
    alternative = f", or give your copy with {argument}" if has_importer else ""
    return f"Get {what_to_get} and save it as {path}{alternative}."


def has_wrong_checksum(file: Path, weights: Weights) -> bool:
    """Return whether a file's SHA-256 differs from the known one of these weights, which may be only a prefix."""
    return bool(weights.sha256) and not sha256(file).startswith(weights.sha256)


def download(weights: Weights, path: Path) -> None:
    """Download weights with a progress bar. The file appears at ``path`` only once it is complete and verified.

    Raises:
        CheckpointError: it cannot be downloaded or stored, or arrives damaged.
    """
    remove_abandoned(path.parent)  # temporary files that interrupted downloads left behind
    limit_timeouts()
    try:
        with scratch(path.parent) as temporary_folder:
            temporary_file = temporary_folder / path.name
            _fetch(weights, temporary_file)
            _verify(weights, temporary_file)
            temporary_file.replace(path)
    except Exception as error:  # the Hub's client raises the errors of its HTTP library, which varies by version
        problem = f"The download of {weights.name} failed: {_describe_download_error(error)}."
        raise create_download_error(problem, weights, path) from error


def _fetch(weights: Weights, file: Path) -> None:
    """Get the weights from the Hub, a zip archive or a plain URL, and save them as ``file``."""
    hub_file = _locate_on_hub(weights)
    if hub_file is not None:
        _link(_download_from_hub(weights, hub_file).resolve(), file)
    elif weights.url.endswith(".zip"):
        archive_path = file.parent / "archive.zip"
        _download_url(weights.url, archive_path)
        _unzip(archive_path, file)
    else:
        _download_url(weights.url, file)


def _verify(weights: Weights, file: Path) -> None:
    """Raise an error if the file is damaged. A connection may end early without any error."""
    if not weights.sha256:
        read_state(file)  # without a checksum, the test is whether the tensors load
    elif has_wrong_checksum(file, weights):
        raise CheckpointError("its checksum is wrong")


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
        cached.unlink()  # without symbolic links, as on Windows, the client would keep the damaged file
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
        members_by_name = {PurePosixPath(member.filename).name: member for member in archive.infolist()}
        member = members_by_name[file.name]
        if member.file_size > limits.PACKING * member.compress_size:  # a guard against zip bombs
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
    message = str(getattr(error, "reason", error))  # the errors of urllib have a ``reason``
    first_line, _, _ = message.strip().partition("\n")
    reason = first_line.rstrip(".") or type(error).__name__
    if isinstance(error, HfHubHTTPError) and error.response.status_code in (401, 403):
        return f"{reason}. Replace an expired HF_TOKEN; for a gated repository, accept its terms and set HF_TOKEN"
    if "timed out" in reason:
        return f"{reason}. For a slow server, set HF_HUB_ETAG_TIMEOUT and HF_HUB_DOWNLOAD_TIMEOUT to more seconds"
    return reason
