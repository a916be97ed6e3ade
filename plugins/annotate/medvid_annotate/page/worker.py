"""Run the propagation in a background thread, one video at a time, with progress and cancellation."""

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
from medvid_core.errors import ConfigError, MedvidError, describe_system_error

_NUM_TIMED_FRAMES = 10
"""The remaining time is estimated from this many of the latest frames."""


def describe_error(error: Exception) -> str:
    """Return the page's message for an error. An unexpected error is also printed with its traceback."""
    if isinstance(error, MedvidError):
        return str(error)
    if describe_system_error(error):
        return f"{describe_system_error(error)}."
    if explanation := explain_gpu_error(error):
        return explanation
    traceback.print_exception(error)
    return f"This failed unexpectedly ({type(error).__name__}: {error}). The terminal shows the details."


class PropagationWorker:
    """The background thread that propagates a video, and its progress for the page."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._video_name = ""
        self._problem = ""  # the latest job's error or notice, for the page
        self._counts = (0, 0)  # processed frames, and their total
        self._job_id = 0
        self._times: deque[float] = deque(maxlen=_NUM_TIMED_FRAMES)
        # By (frame, label): the distance from the keyframe that the mask was tracked from, and its run lengths.
        self._live_masks: dict[tuple[int, int], tuple[int, list[int]]] = {}

    @property
    def is_running(self) -> bool:
        """Whether a video is being propagated."""
        return self._thread is not None and self._thread.is_alive()

    def is_propagating(self, name: str) -> bool:
        """Return whether this video is being propagated."""
        return self.is_running and name == self._video_name

    def start(self, project: Project, name: str, withdraw: Callable[[int], str], on_end: Callable[[], None]) -> None:
        """Start propagating a video. The thread calls ``on_end`` when it finishes, fails or is stopped.

        ``withdraw`` removes the ambiguous clicks of a frame, and returns a message about them.

        Raises:
            ConfigError: another video is being propagated.
        """
        with self._lock:
            if self.is_running:
                raise ConfigError(f"{self._video_name} is still being followed. Wait for it, or stop it.")
            self._video_name = name
            self._problem = ""
            self._counts = (0, 0)
            self._job_id += 1
            self._stop.clear()
            self._thread = threading.Thread(target=self._run, args=(project, name, withdraw, on_end), name="following")
            self._thread.start()

    def _run(self, project: Project, name: str, withdraw: Callable[[int], str], on_end: Callable[[], None]) -> None:
        def report(done: int, total: int) -> None:
            self._counts = done, total
            self._times.append(time.monotonic())

        # An ambiguous click is removed, and the propagation starts again. A second one on the same frame is an error.
        refused_frames = set()
        try:
            while True:
                try:
                    propagation.propagate_video(project, name, report, self._stop.is_set, self._keep_live_masks)
                    break
                except VagueClickError as error:
                    if error.frame in refused_frames:
                        raise
                    refused_frames.add(error.frame)
                    self._problem = withdraw(error.frame) or self._problem
        except Exception as error:
            self._problem = describe_error(error)
        on_end()
        self._live_masks = {}
        self._times.clear()

    def _keep_live_masks(self, frame: int, distance: int, masks: dict[int, Pixels]) -> None:
        """Keep the latest masks for live display, unless a nearer keyframe has already reached their frame."""
        for label, mask in masks.items():
            if distance <= self._live_masks.get((frame, label), (distance,))[0]:
                self._live_masks[frame, label] = distance, to_runs(mask)

    def get_live_masks(self, name: str) -> dict[tuple[int, int], list[int]]:
        """Return the run lengths of the masks computed so far, by frame and label; none for another video."""
        return {key: runs for key, (_, runs) in self._live_masks.copy().items()} if name == self._video_name else {}

    def _describe_time_left(self, num_frames: int) -> str:
        times = self._times.copy()
        if len(times) < 3:
            return ""
        seconds = num_frames * (times[-1] - times[0]) / (len(times) - 1)
        left = counted(round(seconds / 60), "minute") if seconds > 90 else counted(max(1, round(seconds)), "second")
        return f", about {left} left"

    def stop(self, wait: bool = False) -> None:
        """Stop the propagation after the current frame."""
        self._stop.set()
        if wait and self._thread:
            self._thread.join()

    def state(self) -> dict[str, Any]:
        """Return the progress for the page, as JSON data."""
        done, total = self._counts
        is_stopping = self._stop.is_set()
        if is_stopping:
            text = "stopping…"
        elif done:
            text = f"{done} of {total} frames{self._describe_time_left(total - done)}"
        else:
            text = "starting the model…"
        return {
            "running": self.is_running,
            "stopping": is_stopping,
            "turn": self._job_id,
            "done": done,
            "total": total,
            "text": f"{self._video_name}: {text}",
            "problem": self._problem,
        }
