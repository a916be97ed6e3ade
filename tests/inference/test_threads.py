"""Reading and writing beside the network: in order, bounded, and with every error where a plain loop has it."""

import sqlite3
import threading
from functools import partial

import numpy as np
import pytest

from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError
from medvid_core.inference.threads import in_this_order, map_behind, read_ahead

WAIT_S = 30
CASES = [Case(case_id=name, group_id=name, frames=3, streams={}) for name in "abc"]


class Parts:
    """Reads each frame as its name, and notes that it has."""

    def __init__(self, damaged=()):
        self.damaged, self.read = damaged, []
        self.reached = {f"{case.case_id}{frame}": threading.Event() for case in CASES for frame in range(3)}

    def __call__(self, case):
        return (partial(self._one, f"{case.case_id}{frame}") for frame in range(case.frames))

    def _one(self, name):
        self.read.append(name)
        self.reached[name].set()
        if name in self.damaged:
            raise DataError(name)
        return name


@pytest.fixture(autouse=True)
def no_thread_is_left():
    before = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - before:
        thread.join(WAIT_S)
        assert not thread.is_alive()


def test_exactly_the_next_part_is_read_meanwhile_also_of_the_next_case():
    parts = Parts()
    names = list(parts.reached)
    with in_this_order(CASES):
        for place, name in enumerate(name for case in CASES for name in read_ahead(case, "way", parts)):
            assert name == names[place]
            assert parts.reached[names[min(place + 1, 8)]].wait(WAIT_S)
            assert parts.read == names[: place + 2]


def test_an_error_belongs_to_the_case_that_was_read():
    parts, found = Parts(damaged=("b0",)), {}
    with in_this_order(CASES):
        for case in CASES:
            try:
                found[case.case_id] = list(read_ahead(case, "way", parts))
            except DataError as error:
                found[case.case_id] = str(error)
    assert found == {"a": ["a0", "a1", "a2"], "b": "b0", "c": ["c0", "c1", "c2"]}
    assert "b1" not in parts.read


def test_what_was_read_ahead_in_another_way_is_not_used():
    with in_this_order(CASES):
        list(read_ahead(CASES[0], "one", Parts()))
        assert list(read_ahead(CASES[1], "other", lambda case: iter([lambda: "own"]))) == ["own"]


def test_ctrl_c_does_not_wait_for_a_read_that_hangs():
    began, released, ended = threading.Event(), threading.Event(), threading.Event()

    def hang():
        began.set()
        released.wait(WAIT_S)
        ended.set()

    def interrupted():
        with in_this_order(CASES):
            for _ in read_ahead(CASES[0], "way", lambda case: iter([int, hang])):
                began.wait(WAIT_S)
                raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert not ended.is_set()
    released.set()


def test_a_reader_may_be_bound_to_the_callers_thread():
    database = sqlite3.connect(":memory:")
    read = [lambda: database.execute("select 7").fetchone()] * 2
    assert list(read_ahead(CASES[0], "way", lambda case: iter(read))) == [(7,), (7,)]
    database.close()


def test_a_read_may_itself_read_ahead():
    with in_this_order(CASES):
        inner = [lambda: list(read_ahead(CASES[2], "inner", Parts()))]
        assert list(read_ahead(CASES[2], "outer", lambda case: iter(inner))) == [["c0", "c1", "c2"]]


def test_items_are_made_meanwhile_but_few_wait():
    made, third = [], threading.Event()

    def items():
        for number in range(9):
            made.append(number)
            if number == 2:
                third.set()
            yield number

    def work(number):
        assert third.wait(WAIT_S)
        assert len(made) <= number + 3
        return -number

    assert map_behind(work, items()) == [-number for number in range(9)]


def test_the_earlier_of_two_errors_is_raised():
    failed = threading.Event()

    def items():
        yield 0
        failed.set()
        raise DataError("the second frame")

    def work(number):
        failed.wait(WAIT_S)
        raise DataError("the first mask")

    with pytest.raises(DataError, match="the first mask"):
        map_behind(work, items())


def test_the_readers_of_a_plugin_take_turns(monkeypatch):
    inside, together = threading.Barrier(2), []

    def read(source, frames):
        try:
            together.append(inside.wait(0.2))
        except threading.BrokenBarrierError:
            together.append(None)
        return np.zeros((1, 2, 2), np.uint8)

    monkeypatch.setattr("medvid_core.data.readers.resolve", lambda name: read)
    other = threading.Thread(target=read_images, args=(Source(reader="plugin.masks:read"), [0]))
    other.start()
    read_images(Source(reader="plugin.frames:read"), [0])
    other.join()
    assert together == [None, None]
