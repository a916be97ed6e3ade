"""Select the device for the duration of one command or call. Imports torch only if a GPU is requested."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from medvid.system.device_choice import DEVICE, get_requested_device


@contextmanager
def on_device(name: str | None) -> Iterator[None]:
    """Select a device until the block ends. With None, the environment's choice stays in effect.

    Raises:
        ConfigError: that device is not there.
    """
    previous_name = os.environ.get(DEVICE)
    if name is not None:
        os.environ[DEVICE] = name
    try:
        if get_requested_device() not in ("auto", "cpu"):
            from medvid.system.devices import require_device

            require_device(get_requested_device())  # fail now, rather than after a model has been downloaded
        yield
    finally:
        if previous_name is None:
            os.environ.pop(DEVICE, None)
        else:
            os.environ[DEVICE] = previous_name
