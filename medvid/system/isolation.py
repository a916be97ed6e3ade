"""Isolate a call of the Python API from the caller's program: its output streams and PyTorch's global state.

A command needs none of this, since it has a process to itself.
"""

import io
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.machinery import ModuleSpec
from typing import Any, TextIO

import torch
from accelerate.state import AcceleratorState, GradientState, PartialState
from huggingface_hub.utils.tqdm import are_progress_bars_disabled, disable_progress_bars, enable_progress_bars


class _LoggingStream(io.TextIOBase):
    """A replacement for stdout or stderr that logs each line, and appends it to ``lines``, instead of showing it.

    Libraries may keep a reference to it after the original stream is restored. So once ``is_muted`` is False, it passes
    all text on to the original.
    """

    encoding = "utf-8"

    def __init__(self, stream: TextIO, lines: list[str]) -> None:
        self.stream = stream
        self.lines = lines
        self.is_muted = True
        self._partial_line = ""

    def write(self, text: str) -> int:
        if not self.is_muted:
            return self.stream.write(text)
        *lines, self._partial_line = (self._partial_line + text).split("\n")
        self.is_muted = False  # a handler of the logger may write to this very stream
        try:
            for line in filter(None, lines):
                self.lines.append(line.rstrip("\r").rpartition("\r")[2])  # keep only a progress bar's last state
                logging.getLogger("medvid").info(self.lines[-1])
        finally:
            self.is_muted = True
        return len(text)

    def fileno(self) -> int:
        return self.stream.fileno()


@contextmanager
def capture_output() -> Iterator[list[str]]:
    """Collect and log all printed lines instead of showing them. Stdin is empty, since nobody would see a prompt."""
    lines: list[str] = []
    original_streams = sys.stdin, sys.stdout, sys.stderr
    stdout = _LoggingStream(sys.stdout, lines)
    stderr = _LoggingStream(sys.stderr, lines)
    sys.stdin = io.StringIO()
    sys.stdout = stdout
    sys.stderr = stderr
    had_progress_bars = not are_progress_bars_disabled()
    if had_progress_bars:  # in a notebook, the Hub's bars are widgets, not text
        disable_progress_bars()
    try:
        yield lines
    finally:
        if had_progress_bars:
            enable_progress_bars()
        sys.stdin, sys.stdout, sys.stderr = original_streams
        stdout.is_muted = stderr.is_muted = False


@contextmanager
def isolate_global_state() -> Iterator[None]:
    """Run the block with the defaults of PyTorch and Accelerate, then restore the caller's settings and RNG state."""
    gpus = range(torch.cuda.device_count()) if torch.cuda.is_initialized() else ()  # type: ignore[no-untyped-call]
    with ExitStack() as stack, torch.random.fork_rng(gpus), torch.inference_mode(False), torch.enable_grad():
        stack.callback(torch.set_default_dtype, torch.get_default_dtype())
        torch.set_default_dtype(torch.float32)
        if gpus:
            stack.callback(torch.cuda.set_device, torch.cuda.current_device())
        state_classes: list[Any] = [AcceleratorState, GradientState]
        if int(os.environ.get("WORLD_SIZE", "1")) == 1:  # with several processes, their group must outlive the call
            state_classes.append(PartialState)
        for state_class in state_classes:
            stack.callback(_restore_state, state_class._shared_state, dict(state_class._shared_state))
            state_class._shared_state.clear()
        # A spawned DataLoader worker imports the caller's script again, which would repeat this call unless the script
        # has a `__main__` guard. multiprocessing skips that import if the main module's spec is named "__main__".
        main_module = sys.modules["__main__"]
        stack.callback(setattr, main_module, "__spec__", getattr(main_module, "__spec__", None))
        main_module.__spec__ = ModuleSpec("__main__", None)
        yield


def _restore_state(state: dict[str, Any], content: dict[str, Any]) -> None:
    state.clear()
    state.update(content)
