"""The server's limits on uploads and on waiting time."""

from dataclasses import dataclass

from medvid.audience import for_commands
from medvid_core.errors import ConfigError, DataError

FRAMES_AT_RATE = 500_000
"""The default frame limit for a model with ``clip.rate``, which subsamples the video: over five hours at 25 fps."""

MAX_CONCURRENT_REQUESTS = 16
"""The number of clips that the server holds at one time, separately for the API and for the page."""


class TooLargeError(DataError):
    """A clip exceeds the limits."""


@dataclass(frozen=True)
class Limits:
    """The largest clip, and the longest wait.

    Attributes:
        megabytes: the size of the file, also after decompression, in millions of bytes.
        frames: the number of frames.
        side: the height and the width of a frame, in pixels.
        wait: the seconds for which an API request may wait in the queue.
    """

    megabytes: int = 200
    frames: int = 1000
    side: int = 2048
    wait: int = 600

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if value < 1:
                raise ConfigError(f"--max-{name} {value} allows no clip. Give at least 1.")

    @property
    def bytes(self) -> int:
        """The size of the largest file."""
        return self.megabytes * 10**6

    @property
    def too_large(self) -> str:
        """The error message for a file with more than `megabytes`."""
        return f"The file has more than {self.megabytes} MB. Shorten the clip{_suggest_option('megabytes')}."

    def check_unpacked(self, size: int) -> None:
        """Raise a `DataError` for a file that unpacks to too many bytes."""
        if size > self.bytes:
            raise TooLargeError(
                f"Unpacked, the file has more than {self.megabytes} MB. Shorten the clip{_suggest_option('megabytes')}."
            )

    def check(self, frames: int, height: int, width: int) -> None:
        """Raise a `DataError` for a clip with too many frames or pixels."""
        if max(height, width) > self.side:
            raise TooLargeError(
                f"The clip has {width} × {height} pixels; the server takes {self.side} a side. "
                f"Scale it down{_suggest_option('side')}."
            )
        if frames > self.frames:
            raise TooLargeError(f"The clip has more than {self.frames} frames. Shorten it{_suggest_option('frames')}.")


def _suggest_option(limit: str) -> str:
    return for_commands(f", or raise --max-{limit}")
