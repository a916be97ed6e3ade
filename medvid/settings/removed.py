"""Settings that no longer exist, but that the files and plans of earlier runs still contain."""

from collections.abc import Mapping
from typing import Any

_REMOVED = (
    "augment.backend",  # chose between two libraries
    "train.max_test_cases",  # all cases are scored
    "train.published_network",  # chose only values that are stored beside it; `train.method` is another recipe
)


def drop_removed_settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return dotted settings without those that no longer exist."""
    return {key: value for key, value in stored.items() if key not in _REMOVED}
