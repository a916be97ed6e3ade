"""What ``medvid-run stream`` prints while it runs, and when it ends.

A *row* is one frame's row of ``stream.csv``, such as
``{"frame": 5, "time_s": 0.2, "phase/a": 0.3, "phase/b": 0.7, "alarm/bleeding": 0, "work_ms": 4.1}``.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from medvid.formatting import counted
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.stages.base import LiveFrame
from medvid.system.progress import Progress
from medvid_core.io.json import write_json
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output
from medvid_standard.tools.stream.latency import StreamResult
from medvid_standard.tools.stream.masks import MASK_FOLDER, OVERLAY_FILE
from medvid_standard.tools.stream.outputs import (
    LATENCY_FILE,
    TABLE_FILE,
    Row,
)

_MAX_CONSOLE_VALUES = 6
"""The console's status line shows at most this many values of a frame."""


class StreamConsole:
    """Prints the latest predictions, each lesion and alarm as it begins, and the statistics at the end."""

    def __init__(self, info: ModelInfo, progress: Progress) -> None:
        self._info = info
        self._progress = progress
        self._previous_row: Row = {}
        self._num_lesions = 0

    def show(self, frame: LiveFrame, row: Row) -> None:
        """Print the lesions and alarms that change at this frame, and update the status line."""
        time_text = f"at frame {frame.number}" + ("" if frame.time_s is None else f" ({frame.time_s:.2f} s)")
        for lesion in frame.lesions:
            if lesion.start_frame == frame.number:
                self._num_lesions += 1
                self._progress.say(f"found    {lesion.name} {time_text}, with confidence {lesion.confidence:.3f}")
        for name in self._info.alarms:
            is_on = row.get(f"alarm/{name}", 0)
            if is_on != self._previous_row.get(f"alarm/{name}", 0):
                self._progress.say(f"alarm    {name} {'begins' if is_on else 'ends'} {time_text}")
        self._previous_row = row
        self._progress.live(_describe_row(row, self._info.outputs))

    def finish(self, result: StreamResult, folder: Path) -> None:
        """Write ``latency.json``, and print the statistics and the names of the files."""
        if not result.predicted:
            return
        write_json(folder / LATENCY_FILE, result.summarise())
        for line in result.describe():
            self._progress.say(line)
        mask_output = find_mask_output(self._info.outputs)
        beside = f", with {MASK_FOLDER} and {OVERLAY_FILE} beside it" if mask_output else ""
        self._progress.say(f"wrote    {folder / TABLE_FILE}{beside}")
        if mask_output and mask_output.lesions:
            self._progress.say(f"listed   {counted(self._num_lesions, 'lesion')} in {folder / Lesion.TABLE}")


def _describe_row(row: Mapping[str, Any], outputs: Iterable[OutputSpec]) -> str:
    """Return the console's status line for a frame: its most probable class first, then the other values."""
    numbers = {name: value for name, value in row.items() if isinstance(value, float) and name != "time_s"}
    entries = []
    for output in outputs:
        if output.task == "frame_classification" and len(output.classes) > 1:
            probability, likeliest_class = max((numbers.pop(f"{output.name}/{name}"), name) for name in output.classes)
            entries.append(f"{output.name} {likeliest_class} ({probability:.2f})")
    for name, value in numbers.items():
        if not name.startswith("threshold/"):
            entries.append(f"{name} withheld" if row.get(f"withheld/{name}") else f"{name} {value:.3f}")
    return f"frame {row['frame']}: {', '.join(entries[:_MAX_CONSOLE_VALUES])}"
