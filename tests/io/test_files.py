"""Locks between processes, and files that are there whole or not at all."""

import errno
import os
import subprocess
import sys
import time

import pytest

from medvid.system.folder import describe_lock_holder
from medvid_core.errors import describe_system_error
from medvid_core.io.files import NoLocksError, atomic_write, hold_lock

HOLDER = """
import sys, time
from pathlib import Path
from medvid_core.io.files import hold_lock
with hold_lock(Path(sys.argv[1])) as mine:
    print(mine, flush=True)
    time.sleep(600)
"""


def named(pid):
    """On Windows, nobody can read a locked file, so its holder has no name. Under Wine, it has one."""
    return (f"process {pid} on ", "another process") if sys.platform == "win32" else f"process {pid} on "


def test_one_at_a_time(tmp_path):
    """Who holds it can be told; the same file stays, and names nobody in the end."""
    path = tmp_path / ".lock"
    with hold_lock(path) as mine:
        assert mine
        assert describe_lock_holder(path).startswith(named(os.getpid()))
        with hold_lock(path) as second:
            assert not second
        first = path.stat()
    with hold_lock(path) as mine:
        assert mine
    assert os.path.samestat(path.stat(), first)
    assert describe_lock_holder(path) == "another process"


@pytest.mark.posix
@pytest.mark.parametrize(("of_folder", "of_lock"), [(0o2775, 0o664), (0o700, 0o600)])
def test_whoever_may_write_to_the_folder_may_take_the_lock(tmp_path, of_folder, of_lock):
    tmp_path.chmod(of_folder)
    with hold_lock(tmp_path / ".lock"):
        pass
    assert (tmp_path / ".lock").stat().st_mode & 0o777 == of_lock


def test_a_killed_process_blocks_nobody(tmp_path):
    path = tmp_path / ".lock"
    process = subprocess.Popen([sys.executable, "-c", HOLDER, str(path)], stdout=subprocess.PIPE, text=True)
    assert process.stdout.readline() == "True\n"
    with hold_lock(path) as mine:
        assert not mine
    assert describe_lock_holder(path).startswith(named(process.pid))
    process.kill()
    process.communicate()
    assert path.exists()
    with hold_lock(path) as mine:
        assert mine


@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOSYS])
def test_a_file_system_without_locks(tmp_path, monkeypatch, code):
    """Locks may fail for a moment, while another host holds the file. What stays keeps nobody out."""

    def refuse(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(pytest.importorskip("fcntl"), "flock", refuse)
    with pytest.raises(NoLocksError), hold_lock(tmp_path / ".lock"):
        pass
    assert (tmp_path / ".lock").exists()
    monkeypatch.undo()
    with hold_lock(tmp_path / ".lock") as mine:
        assert mine


def test_a_file_is_replaced_whole_or_not_at_all(tmp_path):
    path = tmp_path / "a.txt"
    with atomic_write(path) as new:
        new.write_text("one")
    with pytest.raises(TypeError), atomic_write(path) as new:
        new.write_text("two", encoding=2)
    assert path.read_text("utf-8") == "one"
    assert [file.name for file in tmp_path.iterdir()] == ["a.txt"]


def test_a_file_that_somebody_reads_is_replaced_later(tmp_path, monkeypatch):
    """Windows refuses as long as it is open."""
    real, refusals = os.replace, [PermissionError(), PermissionError()]

    def replace(*paths):
        if refusals:
            raise refusals.pop()
        real(*paths)

    monkeypatch.setattr(os, "replace", replace)
    monkeypatch.setattr(time, "sleep", lambda _: None)
    with atomic_write(tmp_path / "a.txt") as new:
        new.write_text("one")
    assert (tmp_path / "a.txt").read_text("utf-8") == "one"


def test_a_lost_connection_is_not_taken_for_a_full_disk():
    """Neither has a number: what NumPy raises on a full disk, and what libraries for the web raise."""
    assert describe_system_error(OSError("4096 requested and 0 written")) == "4096 requested and 0 written. Make room"
    assert not describe_system_error(ConnectionError("Max retries exceeded"))
