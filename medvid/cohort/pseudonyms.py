"""Pseudonyms: keyed hashes (HMAC) of ids, which only the owner of a secret key can link back to the ids.

A plain hash would not protect them: hashing all ids of a hospital takes seconds. The key is created on first use, and
stays in the user's configuration folder. No run, model or log contains it.

A study's pseudonym is made from its StudyInstanceUID. That of a file is made from its study and its relative path, or
in a manifest from ``data collect`` from its study and its SOPInstanceUID.
"""

import functools
import hmac
import os
import re
import secrets
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from medvid_core.errors import ConfigError
from medvid_core.io.tables import read_rows, write_rows

KEY_FILE = "MEDVID_KEY_FILE"
"""The environment variable that names another key file, such as one that a group shares."""

_RETRY_PAUSES_S = (0.01, 0.1, 0.5, 2.0)


class NoKeyError(ConfigError):
    """There is no key, and the configuration folder cannot hold one."""


def pseudonym(domain: str, text: str) -> str:
    """Return the first 16 hexadecimal digits of HMAC-SHA-256 (RFC 2104) over domain, a zero byte and text.

    Args:
        domain: what the text names: ``patient``, ``study`` or ``file``.
        text: the id. Outer spaces are ignored; case and leading zeros count. An empty id has an empty pseudonym.

    Raises:
        ConfigError: the key is damaged, or can be neither read nor made.
    """
    return pseudonyms(domain, [text])[0]


def pseudonyms(domain: str, texts: Iterable[str]) -> list[str]:
    """Return the `pseudonym` of each text; the key is looked up once."""
    ids = [text.strip() for text in texts]
    key = _load_key(get_key_path()) if any(ids) else b""
    return [_compute_hmac(key, f"{domain}\0{text}")[:16] if text else "" for text in ids]


def is_pseudonym(name: str) -> bool:
    """Whether a name has the form of a pseudonym."""
    return re.fullmatch("[0-9a-f]{16}", name) is not None


def write_paths(folder: Path, paths: Mapping[str, str]) -> str:
    """Add pseudonym → path rows to the private table ``paths.csv``, and return the log line that announces it."""
    table = folder / "paths.csv"
    earlier = [row for row in read_rows(table) if row.get("case_id") not in paths] if table.exists() else []
    write_rows(table, [*earlier, *({"case_id": name, "path": path} for name, path in paths.items())], private=True)
    return f"private  {table} lists the file behind each pseudonym: remove it before you share the folder"


def key_fingerprint() -> str:
    """Return 8 hexadecimal digits that tell keys apart and reveal nothing of them; empty if there can be no key.

    Raises:
        ConfigError: the key is damaged or cannot be read.
    """
    try:
        return _compute_hmac(_load_key(get_key_path()), "fingerprint")[:8]
    except NoKeyError:
        return ""


def get_key_path() -> Path:
    """Return where the key is kept.

    Raises:
        NoKeyError: the user has no home folder.
    """
    if configured_path := os.environ.get(KEY_FILE):
        return Path(os.path.abspath(os.path.expanduser(configured_path)))
    variable, default_folder = {
        "win32": ("APPDATA", "~/AppData/Roaming"),
        "darwin": ("XDG_CONFIG_HOME", "~/Library/Application Support"),
    }.get(sys.platform, ("XDG_CONFIG_HOME", "~/.config"))
    for folder in (os.environ.get(variable, ""), os.path.expanduser(default_folder)):
        if os.path.isabs(folder):  # a relative one would put a key beside every project
            return Path(folder, "medvid", "key")
    raise _build_no_key_error("there is no home folder")


def _compute_hmac(key: bytes, text: str) -> str:
    return hmac.digest(key, text.encode("utf-8", "surrogatepass"), "sha256").hex()


@functools.cache
def _load_key(path: Path) -> bytes:
    """Return the 32 bytes of a key; it is made if the file does not exist, and never replaced."""
    if not os.path.lexists(path):
        try:
            _create_key(path)
        except OSError as error:
            raise _build_no_key_error(f"{path} cannot be written ({error.strerror})") from error
    try:
        for pause in _RETRY_PAUSES_S:
            if content := path.read_bytes():
                break
            time.sleep(pause)  # another process is making it
    except OSError as error:
        raise ConfigError(
            f"The pseudonym key {path} cannot be read ({error.strerror}). Get permission to read it, or set {KEY_FILE} "
            "to another file."
        ) from error
    digits = content.decode("utf-8-sig", "replace").strip()
    if not re.fullmatch("[0-9a-fA-F]{64}", digits):
        raise ConfigError(
            f"The pseudonym key {path} is damaged: it must hold 64 hexadecimal digits. Restore it from a backup, or "
            "move it away to get a new key, and with it new pseudonyms."
        )
    return bytes.fromhex(digits)


def _create_key(path: Path) -> None:
    """Write a new key that only its owner can read. Of several processes that try at once, one succeeds."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        return
    try:
        with open(descriptor, "w", encoding="ascii") as file:
            file.write(f"{secrets.token_hex(32)}\n")
            file.flush()
            os.fsync(descriptor)
    except OSError:  # the disk is full
        path.unlink()
        raise
    print(f"key      made {path} for pseudonyms: keep it secret, and back it up", file=sys.stderr)


def _build_no_key_error(reason: str) -> ConfigError:
    error_type = ConfigError if os.environ.get(KEY_FILE) else NoKeyError  # whoever names a key file relies on it
    return error_type(
        f"Pseudonyms need a key, but {reason}. Set {KEY_FILE} to a file in a private folder that you can write."
    )
