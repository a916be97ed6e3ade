"""What a killed command left is removed by the next; what is in use, or the user's, is not."""

import errno
import os
import subprocess
import sys

import pytest

from medvid.system import abandoned
from medvid.system.abandoned import remove_abandoned
from medvid.system.folder import remove_partial_writes
from medvid.system.private import open_private_folder
from medvid_core.io import files
from medvid_core.io.files import NoLocksError, atomic_write, scratch

KILLED = """
import os, pathlib, sys
from medvid_core.io.files import atomic_write
with atomic_write(pathlib.Path(sys.argv[1])) as new:
    new.write_text("half")
    new.with_name(".tmp0aB1cD").write_text("of a library")
    os._exit(1)
"""


def test_what_a_killed_write_left_is_removed(tmp_path):
    users = {".notes.20261225", ".medvid-notes", ".a.unfinished", ".model.safetensors.0123abcd"}
    for name in users:
        (tmp_path / name).touch()
    subprocess.run([sys.executable, "-c", KILLED, tmp_path / "first"], check=False)
    assert set(os.listdir(tmp_path)) > users
    with atomic_write(tmp_path / "second") as new:
        new.write_text("whole")
    remove_partial_writes(tmp_path)
    assert set(os.listdir(tmp_path)) == {*users, "second"}


def test_a_write_within_a_scratch_folder_is_whole_or_absent(tmp_path):
    with scratch(tmp_path) as folder:
        with atomic_write(folder / "file") as new:
            new.write_text("whole")
            assert not (folder / "file").exists()
        with pytest.raises(OSError, match="No space") as raised, atomic_write(folder / "file") as new:  # noqa: PT012
            new.write_text("half")
            raise OSError(errno.ENOSPC, "No space", str(new))
        assert raised.value.filename == str(folder / "file")
        assert {path.name: path.read_text() for path in folder.iterdir()} == {"file": "whole"}


def test_a_folder_in_use_stays(tmp_path):
    with scratch(tmp_path) as first, scratch(tmp_path) as second:
        remove_partial_writes(tmp_path)
        assert first.is_dir()
        assert second.is_dir()
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize("doubt", ["another host", "no locks"])
def test_what_no_lock_vouches_for_stays_for_a_day(tmp_path, monkeypatch, doubt):
    def refuse(*_):
        raise NoLocksError

    left = tmp_path / f".medvid-{files.hash_host()}-0123abcd"
    left.mkdir()
    monkeypatch.setattr(abandoned, *(("hold_lock", refuse) if doubt == "no locks" else ("hash_host", lambda: "none")))
    remove_abandoned(tmp_path)
    assert left.exists()
    os.utime(left, (0, 0))
    remove_abandoned(tmp_path)
    assert not os.listdir(tmp_path)


@pytest.mark.posix
@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOLCK, errno.EBADF, 524])
def test_files_are_written_where_locks_fail(tmp_path, monkeypatch, recwarn, number):
    def refuse(*_):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as broken:
        broken.setattr("fcntl.flock", refuse)
        with atomic_write(tmp_path / "file") as new:
            new.write_text("whole")
            broken.undo()
            remove_abandoned(tmp_path)  # by a process for which locks work
    assert os.listdir(tmp_path) == ["file"]
    assert not recwarn


def test_a_private_folder_takes_the_place_of_one_that_a_power_cut_left(tmp_path):
    (tmp_path / f".medvid-{files.hash_host()}-0123abcd" / "frames").mkdir(parents=True)
    with open_private_folder(tmp_path) as folder:
        assert [path for path in tmp_path.iterdir() if path.is_dir()] == [folder]
        assert sys.platform == "win32" or folder.stat().st_mode & 0o777 == 0o700


def test_a_lock_whose_folder_may_be_about_to_appear_is_not_taken(tmp_path):
    lock = tmp_path / f".medvid-{files.hash_host()}-0123abcd.lock"
    lock.touch()
    remove_abandoned(tmp_path, is_reserved=True)
    assert lock.exists()
    os.utime(lock, (0, 0))
    remove_abandoned(tmp_path)
    assert not os.listdir(tmp_path)
