"""The cache folder for preprocessed videos and benchmark timings."""

import os
from pathlib import Path

from medvid_core.errors import ConfigError

CACHE_ADVICE = "Name a folder with cache=DIR, or with --cache DIR where a command has that."

FRAMES_PER_CACHE_BLOCK = 16
"""Frames that an image encoder computes and caches together."""


def find_cache_root(cache: str) -> Path:
    """Return the folder that the setting ``cache`` names, or the default one if it is empty."""
    return Path(cache).expanduser() if cache else get_default_cache_root()


def get_default_cache_root() -> Path:
    """Return the user's cache folder for prepared videos.

    Raises:
        ConfigError: there is no home folder.
    """
    try:
        base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    except RuntimeError as error:
        raise ConfigError(f"There is no home folder to keep prepared videos in. {CACHE_ADVICE}") from error
    return Path(base) / "medvid" / "prepared"
