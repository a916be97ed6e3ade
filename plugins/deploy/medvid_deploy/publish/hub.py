"""Upload to and download from the Hugging Face Hub, or the server in ``HF_ENDPOINT``."""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from huggingface_hub import CommitOperationAdd, HfApi, ModelInfo
from huggingface_hub.errors import HfHubHTTPError

from medvid.hub.timeouts import limit_timeouts
from medvid_core.errors import ConfigError, MedvidError, describe_system_error
from medvid_core.io.files import scratch
from medvid_deploy.publish.bundle import FILES, require_files

_COMMIT = r"[0-9a-f]{40}"


@dataclass(frozen=True)
class Repository:
    """A model on the hub: ``owner/name``, and a branch, tag or commit; None for the main branch."""

    name: str
    revision: str | None

    def __str__(self) -> str:
        return f"hf://{self.name}" + (f"@{self.revision}" if self.revision else "")


def parse_repository(address: str) -> Repository | None:
    """Return the repository that ``hf://owner/name[@revision]`` names; None for a folder.

    Raises:
        ConfigError: it is another address.
    """
    if match := re.fullmatch(r"hf://([\w.-]+/[\w.-]+)(?:@(\S+))?", address):
        return Repository(match[1], match[2])
    if re.match(r"hf:|\w\w+://", address):
        raise ConfigError(f"{address} names no repository. Write hf://OWNER/NAME, or name a folder.")
    return None


def upload(folder: Path, target: Repository, public: bool) -> None:
    """Upload the three files in one commit. The repository is created if necessary.

    Raises:
        ConfigError: it exists, but is public although ``public`` is false, or the other way round.
        MedvidError: the hub refuses, or cannot be reached.
    """
    api = HfApi()
    with _translate_hub_errors(target, api):
        api.create_repo(target.name, private=not public, exist_ok=True)
        private = api.model_info(target.name).private
        if bool(private) == public:
            # The existing repository's visibility is the opposite of what was requested.
            state, advice = ("private", "Leave out --public") if private else ("public", "Add --public")
            raise ConfigError(f"{target} exists and is {state}; nothing was sent. {advice}, or choose another name.")
        files = [CommitOperationAdd(name, folder / name) for name in FILES]
        api.create_commit(target.name, files, commit_message="Publish with medvid", revision=target.revision)


def download(source: Repository, folder: Path) -> str:
    """Fetch the three files of one commit into a folder, and return that commit.

    Raises:
        CheckpointError: as in `require_files`. MedvidError: the hub refuses, or cannot be reached.
    """
    limit_timeouts()
    with _translate_hub_errors(source, HfApi()), scratch(folder) as download_folder:
        api, hub_info = _look_up(source)
        require_files({file.rfilename: file.size or 0 for file in hub_info.siblings or ()}, source)
        for name in FILES:
            shutil.move(
                api.hf_hub_download(source.name, name, revision=hub_info.sha, local_dir=download_folder), folder / name
            )
    return str(hub_info.sha)


def find_commit(source: Repository) -> str:
    """Return the commit that a repository's revision stands for. MedvidError: the hub refuses, or cannot be reached."""
    if re.fullmatch(_COMMIT, source.revision or ""):
        return str(source.revision)
    with _translate_hub_errors(source, HfApi()):
        commit = str(_look_up(source)[1].sha)
    if not re.fullmatch(_COMMIT, commit):  # it becomes the name of a folder
        raise MedvidError(f"The hub names no valid commit for {source}. Try again later.")
    return commit


def _look_up(source: Repository) -> tuple[HfApi, ModelInfo]:
    """Return a client that may read a repository, and the hub's metadata of that repository."""
    api = HfApi()
    try:
        return api, api.model_info(source.name, revision=source.revision, files_metadata=True)
    except HfHubHTTPError as error:
        if error.response.status_code != 401:
            raise
    api = HfApi(token=False)  # an expired token is refused even for public models
    return api, api.model_info(source.name, revision=source.revision, files_metadata=True)


@contextmanager
def _translate_hub_errors(repository: Repository, api: HfApi) -> Iterator[None]:
    """Convert the exceptions of ``huggingface_hub`` into medvid errors with advice."""
    try:
        yield
    except HfHubHTTPError as error:
        status = error.response.status_code
        advice = "Try again later."
        if status in (401, 403, 404):
            advice = "Check the name, and log in with a token that has access to it: hf auth login"
        raise MedvidError(
            f"{api.endpoint} refused {repository} ({status}: {error.server_message}). {advice}"
        ) from error
    except ValueError as error:  # a name or a licence that the hub does not take
        raise ConfigError(f"{api.endpoint} does not take {repository}: {error}") from error
    except Exception as error:  # the library's HTTP client differs between its versions, and so do its errors
        if isinstance(error, MedvidError) or (
            # medvid's own errors, and local ones such as a full disk, are not failures of the transfer.
            isinstance(error, OSError) and error.errno and describe_system_error(error)
        ):
            raise
        raise MedvidError(
            f"The transfer between here and {api.endpoint} failed ({type(error).__name__}: {error}). Check the "
            "connection, and repeat the command. A folder works without a network."
        ) from error
