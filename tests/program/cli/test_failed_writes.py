"""Whichever write fails, the message names the cause and the output, and repeating the command completes it."""

import builtins
import errno
import io
import os
import random
import shutil
from pathlib import Path

import av
import pytest

from medvid_core.errors import describe_system_error
from medvid_core.io.files import write_text

CAUSES = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS)
TIMED = ("overlay.webm", "plain.webm", "stream.csv", "latency.json")
"""Files that hold times or random ids."""


class FailingDisk:
    """Counts the files that are written or renamed below a folder, and lets one of these steps fail."""

    def __init__(self, monkeypatch, folder):
        self.folder = str(folder)
        self.steps = 0
        self.failing_step = 0
        self.cause = errno.ENOSPC
        self._open = io.open
        self._replace = os.replace
        monkeypatch.setattr(builtins, "open", self.open)
        monkeypatch.setattr(io, "open", self.open)
        monkeypatch.setattr(os, "replace", self.replace)

    def fails(self, path):
        if not str(path).startswith(self.folder) or str(path).endswith(".lock"):
            return False
        self.steps += 1
        return self.steps == self.failing_step

    def open(self, file, mode="r", *arguments, **named):
        if set(mode) & set("wx") and self.fails(file):
            with self._open(file, "wb") as truncated:
                truncated.write(b"{")
            raise OSError(self.cause, os.strerror(self.cause))  # a failed write or close names no file
        return self._open(file, mode, *arguments, **named)

    def replace(self, source, target):
        if self.fails(source):
            raise OSError(self.cause, os.strerror(self.cause), str(source), None, str(target))
        self._replace(source, target)


def read_files(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return {path.relative_to(folder): None if path.name in TIMED else path.read_bytes() for path in files}


@pytest.mark.slow
@pytest.mark.parametrize("command", ["predict", "data pack", "stream"])
def test_a_repeated_command_gives_the_files_of_a_clean_run(
    medvid, refused, tiny_run, vtus, tmp_path, monkeypatch, command
):
    data = vtus(frames=2)
    video = min(path.parent for path in data.rglob("*.png") if "mask" not in str(path.relative_to(data)).lower())
    out = tmp_path / "results" / "out"
    inputs = {"predict": [tiny_run, video], "data pack": [data], "stream": [tiny_run, video, "--idle", "0.01"]}
    words = [*command.split(), *inputs[command], "--out", out]
    disk = FailingDisk(monkeypatch, out)
    medvid(*words)
    clean = read_files(out)
    rng = random.Random(0)
    for step in [*rng.sample(range(1, disk.steps), 4), disk.steps]:
        shutil.rmtree(out)
        disk.steps = 0
        disk.failing_step = step
        disk.cause = rng.choice(CAUSES)
        message = refused(*words)
        assert os.strerror(disk.cause) in message
        assert str(out) in message
        assert ".medvid-" not in message
        medvid(*words)
        assert read_files(out) == clean


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs a device that is always full")
def test_a_video_that_does_not_fit_leaves_its_case_unfinished(refused, tiny_run, vtus, tmp_path, monkeypatch):
    real = av.open

    def open_on_full_disk(file, mode="r", **named):
        return real("/dev/full" if mode == "w" else file, mode, **named)

    monkeypatch.setattr(av, "open", open_on_full_disk)
    assert "No space left" in refused("predict", tiny_run, vtus(frames=2), "--out", tmp_path / "out")
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.parametrize("code", [5, 32])
def test_a_file_that_is_open_in_excel_is_named_and_kept(tmp_path, monkeypatch, code):
    def refuse(source, target):
        error = PermissionError(errno.EACCES, "It is in use", str(source), code, str(target))
        error.winerror = code
        raise error

    write_text(tmp_path / "table.csv", "old")
    monkeypatch.setattr(os, "replace", refuse)
    monkeypatch.setattr("medvid_core.io.files._RETRY_DELAYS_S", ())
    with pytest.raises(PermissionError) as raised:
        write_text(tmp_path / "table.csv", "new")
    assert describe_system_error(raised.value).startswith(f"{tmp_path / 'table.csv'}: It is in use.")
    assert "close the program" in describe_system_error(raised.value)
    assert (tmp_path / "table.csv").read_text("utf-8") == "old"
