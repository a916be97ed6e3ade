"""Progress display: Rich bars on a terminal, and periodic text lines elsewhere, such as in a cluster's log."""

import itertools
import math
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, ClassVar

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Task, TextColumn, TimeRemainingColumn
from rich.progress import Progress as Bars
from rich.text import Text

from medvid.formatting import escape_control_characters
from medvid.system.clocks import TimeLeft
from medvid_core.runtime.display import Display, LineKind

MIN_LINE_INTERVAL_S = 5.0
MAX_LINE_INTERVAL_S = 30.0
"""Without bars, the interval between progress lines grows from the minimum to this maximum, to keep the log short."""

_COMPILE_NOTICE_INTERVAL_S = 15


class _TimeLeftColumn(TimeRemainingColumn):
    """The column of remaining time: the task's field ``left`` if it has one, else Rich's estimate."""

    def render(self, task: Task) -> Text:
        return Text(task.fields["left"], "progress.remaining") if "left" in task.fields else super().render(task)


class Progress(Display):
    """Bars and lines on standard error; silent on all but the main process."""

    printer: ClassVar[Callable[..., None]] = lambda console, line, *_: console.print(line, soft_wrap=True)
    """Prints a line, given the console and the arguments of `say`. A command replaces it with a `console.Printer`."""

    def __init__(self, enabled: bool = True) -> None:
        self.enabled = enabled
        self.console = Console(  # in Jupyter mode, Rich would bypass sys.stderr, so that it could not be muted
            stderr=True, quiet=not enabled, highlight=False, markup=False, emoji=False, force_jupyter=False
        )
        self._bars = Bars(
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            MofNCompleteColumn(),
            _TimeLeftColumn(),
            TextColumn("{task.fields[note]}", markup=False),
            console=self.console,
            transient=True,
            disable=not enabled or not sys.stderr.isatty(),
        )
        self._training_task: int | None = None
        self._score = ""
        self.time_left = TimeLeft(0, 0, 1)
        self._stream_task: Any = None
        self._tracked: tuple[Any, str] | None = None  # the bar of `track`, and its label for the current item
        self._start_time = self._last_line_time = time.monotonic()

    def __reduce__(self) -> tuple[type[Progress], tuple[bool]]:
        return type(self), (self.enabled,)  # a copy begins without bars, whose locks cannot be copied

    def __enter__(self) -> Progress:
        self._bars.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bars.stop()

    def say(self, line: str, kind: LineKind = "message", stdout: bool = False) -> None:
        """Show one line above the bars. A run's log and ``--verbose`` have the lines of all kinds.

        Args:
            line: the text.
            kind: a ``message`` is shown, and a ``detail`` is not. A ``once`` line is shown only the first time, not
                again for each fold. A ``closing`` line summarises a command, and is omitted for the single runs of a
                command that makes several. A ``script`` line is for machines: a terminal shows the summary instead.
            stdout: whether a command prints the line to standard output.
        """
        if self.enabled:
            Progress.printer(self.console, escape_control_characters(line), kind, stdout)
        if kind != "detail":
            self._last_line_time = time.monotonic()

    def _print_periodically(self, line: str) -> None:
        """Print a line if no bar shows the progress and nothing was printed for a while."""
        now = time.monotonic()
        # The interval is a twentieth of the elapsed time, within the limits.
        interval_s = min(max(MIN_LINE_INTERVAL_S, (now - self._start_time) / 20), MAX_LINE_INTERVAL_S)
        if self._bars.disable and now - self._last_line_time > interval_s:
            self.say(line)

    def start_training(self, total_steps: int, finished_steps: int, steps_per_epoch: int, validate_every: int) -> None:
        """Show the bar of training steps."""
        self._training_task = int(
            self._bars.add_task("training", total=total_steps, completed=finished_steps, note="", left="")
        )
        self._total_steps = total_steps
        self._start_time = time.monotonic()
        self.time_left = TimeLeft(total_steps, finished_steps, steps_per_epoch, validate_every)

    def time_validation(self) -> AbstractContextManager[None]:
        """Time the enclosed validation, so that the estimate of the remaining time includes future validations."""
        return self.time_left.validation()

    def show_score(self, metric: str, value: float) -> None:
        """Show the result of the latest validation in place of the loss."""
        self._score = "" if math.isnan(value) else f"val {metric} {value:.3f}"

    def show_step(self, step: int, loss: float) -> None:
        """Advance the training bar."""
        if self._training_task is not None:
            self.time_left.record_step(step)
            note = self._score or f"loss {loss:.4f}"
            time_left = self.time_left.format_estimate()
            self._bars.update(self._training_task, completed=step, note=note, left=time_left)  # type: ignore[arg-type]
            line = f"training: step {step} of {self._total_steps}, {note}"
            self._print_periodically(f"{line}, {time_left}" if time_left else line)

    def live(self, line: str) -> None:
        """Show the current state of a stream, replacing the previous one."""
        if self._stream_task is None:
            self._stream_task = self._bars.add_task("streaming", total=None, note="")
        self._bars.update(self._stream_task, advance=1, note=escape_control_characters(line))

    def track[T](self, items: Sequence[T], title: str) -> Iterator[T]:
        """Yield the items, with a bar that vanishes at the end."""
        task = self._bars.add_task(title, total=len(items), note="")
        for done, item in enumerate(items, 1):
            self._tracked = task, f"{title}: {done} of {len(items)}"
            yield item
            self._bars.advance(task)
            self._print_periodically(f"{title}: {done} of {len(items)} done")
        self._tracked = None
        self._bars.remove_task(task)

    def frames(self, done: int, total: int) -> None:
        """Show how many frames of the tracked item are done: a single video may take hours."""
        if self._tracked is not None:
            task, label = self._tracked
            self._bars.update(task, note=f"frame {done} of {total}")
            self._print_periodically(f"{label}, frame {done} of {total}")


@contextmanager
def announce_compiling(progress: Progress) -> Iterator[None]:
    """Print periodically, until the block ends, that the first step is compiling kernels."""
    has_ended = threading.Event()

    def announce() -> None:
        for seconds in itertools.count(_COMPILE_NOTICE_INTERVAL_S, _COMPILE_NOTICE_INTERVAL_S):
            if has_ended.wait(_COMPILE_NOTICE_INTERVAL_S):
                return
            progress.say(f"waiting  {seconds} s for the first step, in which a first run compiles its kernels")

    threading.Thread(target=announce, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


def announce_first_call(compute: Callable[..., Any], progress: Progress) -> Callable[..., Any]:
    """Wrap a function so that its first call runs inside `announce_compiling`."""
    calls = itertools.count()

    def call(*arguments: Any) -> Any:
        is_first_call = next(calls) == 0
        with announce_compiling(progress) if is_first_call else nullcontext():
            return compute(*arguments)

    return call
