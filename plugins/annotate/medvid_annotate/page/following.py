"""Spreading in the background, one video at a time, with progress and a way to stop."""

import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from typing import Any

from medvid.formatting import counted
from medvid.system.gpu_errors import explain_gpu_error
from medvid_annotate import propagation
from medvid_annotate.page.pixels import Pixels, to_runs
from medvid_annotate.project import Project
from medvid_annotate.tracking import VagueClickError
from medvid_core.errors import ConfigError, MedvidError, trouble

_TIMED = 10
"""The time left is estimated from so many of the last frames."""


def sentence(error: Exception) -> str:
    """Return what the page says about an error. An unexpected one is also printed, in full."""
    if isinstance(error, MedvidError):
        return str(error)
    if trouble(error):
        return f"{trouble(error)}."
    if explanation := explain_gpu_error(error):
        return explanation
    traceback.print_exception(error)
    return f"This failed unexpectedly ({type(error).__name__}: {error}). The terminal shows the details."


class Following:
    """The thread that spreads, and what the page shows of it."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._lock, self._stop = threading.Lock(), threading.Event()
        self._name, self._problem, self._counts, self._turn = "", "", (0, 0), 0
        self._times: deque[float] = deque(maxlen=_TIMED)
        self._found: dict[tuple[int, int], tuple[int, list[int]]] = {}  # frame and label → distance and runs

    @property
    def running(self) -> bool:
        """Whether a video is being followed."""
        return self._thread is not None and self._thread.is_alive()

    def is_following(self, name: str) -> bool:
        """Whether this video is being followed."""
        return self.running and name == self._name

    def start(self, project: Project, name: str, withdraw: Callable[[int], str], ended: Callable[[], None]) -> None:
        """Begin to spread a video. However that ends, the thread then calls ``ended``.

        ``withdraw`` takes back the vague clicks of a frame, and returns what to say of them.

        Raises:
            ConfigError: another video is being followed.
        """
        with self._lock:
            if self.running:
                raise ConfigError(f"{self._name} is still being followed. Wait for it, or stop it.")
            self._name, self._problem, self._counts = name, "", (0, 0)
            self._turn += 1
            self._stop.clear()
            self._thread = threading.Thread(target=self._run, args=(project, name, withdraw, ended), name="following")
            self._thread.start()

    def _run(self, project: Project, name: str, withdraw: Callable[[int], str], ended: Callable[[], None]) -> None:
        def report(done: int, total: int) -> None:
            self._counts = done, total
            self._times.append(time.monotonic())

        refused_frames = set()
        try:
            while True:
                try:
                    propagation.spread(project, name, report, self._stop.is_set, self._watch)
                    break
                except VagueClickError as error:
                    if error.frame in refused_frames:
                        raise
                    refused_frames.add(error.frame)
                    self._problem = withdraw(error.frame) or self._problem
        except Exception as error:
            self._problem = sentence(error)
        ended()
        self._found = {}
        self._times.clear()

    def _watch(self, frame: int, distance: int, masks: dict[int, Pixels]) -> None:
        """Keep the masks that have just been found, unless a nearer keyframe has reached their frame."""
        for label, mask in masks.items():
            if distance <= self._found.get((frame, label), (distance,))[0]:
                self._found[frame, label] = distance, to_runs(mask)

    def found(self, name: str) -> dict[tuple[int, int], list[int]]:
        """Return the runs of the masks found so far, by frame and label, if this video is being followed."""
        return {place: runs for place, (_, runs) in self._found.copy().items()} if name == self._name else {}

    def _describe_time_left(self, frames: int) -> str:
        if len(times := self._times.copy()) < 3:
            return ""
        seconds = frames * (times[-1] - times[0]) / (len(times) - 1)
        left = counted(round(seconds / 60), "minute") if seconds > 90 else counted(max(1, round(seconds)), "second")
        return f", about {left} left"

    def stop(self, wait: bool = False) -> None:
        """End the work after the frame at hand."""
        self._stop.set()
        if wait and self._thread:
            self._thread.join()

    def state(self) -> dict[str, Any]:
        """Return what the page shows."""
        (done, total), stopping = self._counts, self._stop.is_set()
        counts = f"{done} of {total} frames{self._describe_time_left(total - done)}"
        text = "stopping…" if stopping else counts if done else "starting the model…"
        shown = {"running": self.running, "stopping": stopping, "turn": self._turn, "done": done, "total": total}
        return shown | {"text": f"{self._name}: {text}", "problem": self._problem}
