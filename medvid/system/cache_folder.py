"""The cache folder for preprocessed videos and benchmark timings."""

import os
from pathlib import Path

from medvid_core.errors import ConfigError

ELSEWHERE = "Name a folder with cache=DIR, or with --cache DIR where a command has that."

BLOCK = 16
"""Frames that an image encoder computes and caches together."""


def find_root(cache: str) -> Path:
    """Return the folder that the setting ``cache`` names, or the default one if it is empty."""
    return Path(cache).expanduser() if cache else default_root()


def default_root() -> Path:
    """Return the user's cache folder for prepared videos.

    Raises:
        ConfigError: there is no home folder.
    """
    try:
        base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    except RuntimeError as error:
        raise ConfigError(f"There is no home folder to keep prepared videos in. {ELSEWHERE}") from error
    return Path(base) / "medvid" / "prepared"
