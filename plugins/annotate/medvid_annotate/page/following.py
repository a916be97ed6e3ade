"""Spreading in the background, one video at a time, with progress and a way to stop."""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable
from typing import Any

from medvid_core.errors import ConfigError, MedvidError, trouble

Work = Callable[[Callable[[int, int], None], Callable[[], bool]], None]
"""It is given ``progress`` and ``cancelled``, as `Project.spread` is."""


def sentence(error: Exception) -> str:
    """Return what the page says about an error. An unexpected one is also printed, in full."""
    if isinstance(error, MedvidError):
        return str(error)
    if isinstance(error, OSError) and trouble(error):
        return f"{trouble(error)}."
    traceback.print_exception(error)
    return f"This failed unexpectedly ({type(error).__name__}: {error}). The terminal shows the details."


class Following:
    """The thread that spreads, and what the page shows of it."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._lock, self._stop = threading.Lock(), threading.Event()
        self._name, self._problem, self._counts, self._turn = "", "", (0, 0), 0

    @property
    def running(self) -> bool:
        """Whether a video is being followed."""
        return self._thread is not None and self._thread.is_alive()

    def start(self, name: str, work: Work) -> None:
        """Begin the work on the video of a name.

        Raises:
            ConfigError: another video is being followed.
        """
        with self._lock:
            if self.running:
                raise ConfigError(f"{self._name} is still being followed. Wait for it, or stop it.")
            self._name, self._problem, self._counts = name, "", (0, 0)
            self._turn += 1
            self._stop.clear()
            self._thread = threading.Thread(target=self._run, args=(work,), name="following")
            self._thread.start()

    def _run(self, work: Work) -> None:
        def report(done: int, total: int) -> None:
            self._counts = done, total

        try:
            work(report, self._stop.is_set)
        except Exception as error:
            self._problem = sentence(error)

    def stop(self, wait: bool = False) -> None:
        """End the work after the frame at hand."""
        self._stop.set()
        if wait and self._thread:
            self._thread.join()

    def state(self) -> dict[str, Any]:
        """Return what the page shows."""
        (done, total), stopping = self._counts, self._stop.is_set()
        text = "stopping…" if stopping else f"{done} of {total} frames" if done else "starting the model…"
        shown = {"running": self.running, "stopping": stopping, "turn": self._turn, "done": done, "total": total}
        return shown | {"text": f"{self._name}: {text}", "problem": self._problem}
