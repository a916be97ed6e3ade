"""Videos are measured on several cores, in order, and without those that cannot be read."""

import threading

import pytest

from medvid.system import helper_threads
from medvid_core.data.cases import Case
from medvid_core.errors import DataError

VIDEOS = [Case(case_id=name, group_id=name, frames=3, streams={}) for name in "abcde"]


@pytest.mark.parametrize("is_safe", [True, False])
def test_only_safe_readers_leave_the_callers_thread(monkeypatch, is_safe):
    def find_thread(video):
        if video.case_id == "c":
            raise DataError("damaged")
        return threading.get_ident()

    monkeypatch.setattr(helper_threads, "count_helpers", lambda: 2)
    monkeypatch.setattr(helper_threads, "has_safe_readers", lambda video: is_safe or video.case_id != "e")
    measured = helper_threads.measure_readable(find_thread, VIDEOS)
    assert [video.case_id for video, _ in measured] == list("abde")
    assert {thread != threading.get_ident() for _, thread in measured} == {is_safe}
