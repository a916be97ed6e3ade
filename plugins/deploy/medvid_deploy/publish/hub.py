"""The Hugging Face Hub, or whichever server ``HF_ENDPOINT`` names."""

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from huggingface_hub import CommitOperationAdd, HfApi, ModelInfo
from huggingface_hub.errors import HfHubHTTPError

from medvid.hub.timeouts import limit_timeouts
from medvid_core.errors import ConfigError, MedvidError, trouble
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


def repository(place: str) -> Repository | None:
    """Return the repository that ``hf://owner/name[@revision]`` names; None for a folder.

    Raises:
        ConfigError: it is another address.
    """
    if found := re.fullmatch(r"hf://([\w.-]+/[\w.-]+)(?:@(\S+))?", place):
        return Repository(found[1], found[2])
    if re.match(r"hf:|\w\w+://", place):
        raise ConfigError(f"{place} names no repository. Write hf://OWNER/NAME, or name a folder.")
    return None


def upload(folder: Path, to: Repository, public: bool) -> None:
    """Send the three files in one commit; the repository is made if need be.

    Raises:
        ConfigError: it exists, but is public although ``public`` is false, or the other way round.
        MedvidError: the hub refuses, or cannot be reached.
    """
    api = HfApi()
    with _explained(to, api):
        api.create_repo(to.name, private=not public, exist_ok=True)
        private = api.model_info(to.name).private
        if bool(private) == public:
            state, advice = ("private", "Leave out --public") if private else ("public", "Add --public")
            raise ConfigError(f"{to} exists and is {state}; nothing was sent. {advice}, or choose another name.")
        files = [CommitOperationAdd(name, folder / name) for name in FILES]
        api.create_commit(to.name, files, commit_message="Publish with medvid", revision=to.revision)


def download(source: Repository, folder: Path) -> str:
    """Fetch the three files of one commit into a folder, and return that commit.

    Raises:
        CheckpointError: as in `require_files`. MedvidError: the hub refuses, or cannot be reached.
    """
    limit_timeouts()
    with _explained(source, HfApi()), scratch(folder) as fetched:
        api, found = _look_up(source)
        require_files({file.rfilename: file.size or 0 for file in found.siblings or ()}, source)
        for name in FILES:
            shutil.move(api.hf_hub_download(source.name, name, revision=found.sha, local_dir=fetched), folder / name)
    return str(found.sha)


def find_commit(source: Repository) -> str:
    """Return the commit that a repository's revision stands for. MedvidError: the hub refuses, or cannot be reached."""
    if re.fullmatch(_COMMIT, source.revision or ""):
        return str(source.revision)
    with _explained(source, HfApi()):
        commit = str(_look_up(source)[1].sha)
    if not re.fullmatch(_COMMIT, commit):  # it becomes the name of a folder
        raise MedvidError(f"The hub names no valid commit for {source}. Try again later.")
    return commit


def _look_up(source: Repository) -> tuple[HfApi, ModelInfo]:
    """Return a client that may read a repository, and what the hub says about that."""
    api = HfApi()
    try:
        return api, api.model_info(source.name, revision=source.revision, files_metadata=True)
    except HfHubHTTPError as error:
        if error.response.status_code != 401:
            raise
    api = HfApi(token=False)  # an expired token is refused even for public models
    return api, api.model_info(source.name, revision=source.revision, files_metadata=True)


@contextmanager
def _explained(place: Repository, api: HfApi) -> Iterator[None]:
    """Turn the errors of the hub's library into a sentence."""
    try:
        yield
    except HfHubHTTPError as error:
        status, advice = error.response.status_code, "Try again later."
        if status in (401, 403, 404):
            advice = "Check the name, and log in with a token that has access to it: hf auth login"
        raise MedvidError(f"{api.endpoint} refused {place} ({status}: {error.server_message}). {advice}") from error
    except ValueError as error:  # a name or a licence that the hub does not take
        raise ConfigError(f"{api.endpoint} does not take {place}: {error}") from error
    except Exception as error:  # the library's HTTP client differs between its versions, and so do its errors
        if isinstance(error, MedvidError) or (isinstance(error, OSError) and error.errno and trouble(error)):
            raise
        raise MedvidError(
            f"The transfer between here and {api.endpoint} failed ({type(error).__name__}: {error}). Check the "
            "connection, and repeat the command. A folder works without a network."
        ) from error
