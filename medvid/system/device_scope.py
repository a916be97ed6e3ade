"""Choose the device for one command or call. Imports torch only if a GPU is asked for."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from medvid.system.device_choice import DEVICE, wanted_device


@contextmanager
def on_device(name: str | None) -> Iterator[None]:
    """Compute on a device until the block ends; None: on the one that the environment chooses.

    Raises:
        ConfigError: that device is not there.
    """
    before = os.environ.get(DEVICE)
    if name is not None:
        os.environ[DEVICE] = name
    try:
        if wanted_device() not in ("auto", "cpu"):
            from medvid.system.devices import require_device

            require_device(wanted_device())  # now, not after a download
        yield
    finally:
        if before is None:
            os.environ.pop(DEVICE, None)
        else:
            os.environ[DEVICE] = before
