"""Reading and writing beside the network: in order, bounded, and with every error where a plain loop has it."""

import threading
from dataclasses import replace
from functools import partial
from queue import SimpleQueue

import numpy as np
import pytest
import torch

from medvid.cohort.steps import PreprocessingStep
from medvid.evaluation.mapping.kinds import renumber_masks
from medvid.evaluation.scorer import Scorer
from medvid.prediction.arrays import as_case
from medvid.prediction.windows import Windows
from medvid.settings.evaluation import EvaluateConfig
from medvid.system.background.jobs import _WORKER_CLOSED, iterate_until_cancelled, map_in_background
from medvid.system.background.prefetch import prefetch_in_order, read_ahead
from medvid.system.background.readers import has_safe_readers
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import score_cases
from medvid_core.metrics.base import Metric
from medvid_core.specs import ClipSpec, OutputSpec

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
    with prefetch_in_order(CASES):
        for place, name in enumerate(name for case in CASES for name in read_ahead(case, "way", parts)):
            assert name == names[place]
            assert parts.reached[names[min(place + 1, 8)]].wait(WAIT_S)
            assert parts.read == names[: place + 2]


def test_an_error_belongs_to_the_case_that_was_read():
    parts, found = Parts(damaged=("b0",)), {}
    with prefetch_in_order(CASES):
        for case in CASES:
            try:
                found[case.case_id] = list(read_ahead(case, "way", parts))
            except DataError as error:
                found[case.case_id] = str(error)
    assert found == {"a": ["a0", "a1", "a2"], "b": "b0", "c": ["c0", "c1", "c2"]}
    assert "b1" not in parts.read


def test_what_was_read_ahead_in_another_way_is_not_used():
    with prefetch_in_order(CASES):
        list(read_ahead(CASES[0], "one", Parts()))
        assert list(read_ahead(CASES[1], "other", lambda case: iter([lambda: "own"]))) == ["own"]


def test_ctrl_c_does_not_wait_for_a_read_that_hangs():
    began, released, ended = threading.Event(), threading.Event(), threading.Event()

    def hang():
        began.set()
        released.wait(WAIT_S)
        ended.set()

    def interrupted():
        with prefetch_in_order(CASES):
            for _ in read_ahead(CASES[0], "way", lambda case: iter([int, hang])):
                began.wait(WAIT_S)
                raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert not ended.is_set()
    released.set()


def test_a_reading_goes_on_after_its_thread_has_ended():
    with prefetch_in_order(CASES):
        parts = read_ahead(CASES[0], "way", Parts())
        first = next(parts)
    assert [first, *parts] == ["a0", "a1", "a2"]


def test_ctrl_c_ends_a_long_job_at_its_next_frame():
    began, done = threading.Event(), []
    cancellations = SimpleQueue()

    def work(_):
        for frame in iterate_until_cancelled(range(64)):
            done.append(frame)
            began.set()
            cancellations.put(_WORKER_CLOSED.get().wait(WAIT_S))

    def blocks():
        yield 0
        began.wait(WAIT_S)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        map_in_background(work, blocks())
    assert cancellations.get(timeout=WAIT_S)
    assert done == [0]


def test_a_read_may_itself_read_ahead():
    with prefetch_in_order(CASES):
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

    assert map_in_background(work, items()) == [-number for number in range(9)]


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
        map_in_background(work, items())


def in_its_thread(source, frames):
    in_its_thread.threads.add(threading.current_thread())
    return np.zeros((len(frames), 8, 8), np.uint8)


class Noting(Metric):
    name = "noting"

    def per_frame(self, frames):
        self.threads.add(threading.current_thread())
        return {self.name: torch.full((len(frames.mask),), len(frames.mask))}


class Network(torch.nn.Module):
    def forward(self, batch):
        return {"mask": batch["video"][:, :, :1]}


def scored(streams, metrics=(), **plan):
    """Score a case of medvid's own, then one in which these streams are replaced."""
    with as_case(np.zeros((4, 8, 8), np.uint8)) as case:
        own = {"video": case.streams["video"], "mask": replace(case.streams["video"], values=(0, 1))}
        cases = [replace(case, streams=own), replace(case, case_id="other", streams=own | streams)]
        clips = ClipPlan(ClipConfig(frames=4, size=(8, 8)), ClipSpec(frames=4, size=(8, 8)), **plan)
        output = OutputSpec(name="mask", task="segmentation", classes=("lesion",))
        return score_cases(Network(), cases, Scorer((output,), metrics, clips, torch.device("cpu"), EvaluateConfig()))


@pytest.mark.parametrize("marked", [False, True])
@pytest.mark.parametrize("where", ["video", "mask", "step", "metric"])
def test_a_plugins_code_stays_in_the_callers_thread_unless_it_is_marked(where, marked, monkeypatch):
    source = Source(reader=f"{__name__}:in_its_thread", values=(0, 1))

    def step(sample, config):
        step.threads.add(threading.current_thread())
        return sample

    code = {"step": step, "metric": Noting(())}.get(where, in_its_thread)
    monkeypatch.setattr(code, "threads", set(), raising=False)
    if marked:
        monkeypatch.setattr(code, "thread_safe", True, raising=False)
    if where == "step":
        scored({}, steps=[PreprocessingStep(step, None)])
    else:
        scored(*(({}, (code,)) if where == "metric" else ({where: source},)))
    assert (code.threads == {threading.current_thread()}) != marked


def test_a_reader_inside_one_of_ours_counts():
    source = Source(reader=f"{__name__}:in_its_thread")
    streams = renumber_masks(replace(CASES[0], streams={"video": Source(reader="video"), "mask": source}), {1: 1})
    assert has_safe_readers(replace(CASES[0], streams={"video": streams["video"]}))
    assert not has_safe_readers(replace(CASES[0], streams=streams))
    assert not has_safe_readers(replace(CASES[0], streams={"video": Source(reader="of-no-plugin")}))


def test_a_plugins_metric_gets_neighbouring_frames_together(monkeypatch):
    monkeypatch.setattr("medvid.evaluation.mask_scoring.PIXELS_PER_CHUNK", 1)
    metric = Noting(())
    metric.threads = set()
    assert scored({}, (metric,))[0]["noting"] == 4
    metric.thread_safe = True
    assert scored({}, (metric,))[0]["noting"] == 1


def test_a_batch_is_given_up_between_windows_and_read_again_if_it_is_wanted(monkeypatch):
    began, read = threading.Event(), []
    cancellations = SimpleQueue()

    def window(self, case, start, compact):
        read.append(start)
        if start == 2 and not began.is_set():
            began.set()
            cancellations.put(_WORKER_CLOSED.get().wait(WAIT_S))
        return start

    monkeypatch.setattr(Windows, "read", window)
    case, clips = replace(CASES[0], frames=4), ClipPlan(ClipConfig(frames=1), ClipSpec(frames=1), steps=(dict,))
    monkeypatch.setattr(Windows, "is_thread_safe", True)
    with prefetch_in_order([case]):
        batches = Windows(clips, 2, torch.device("cpu")).batches(case)
        next(batches)
        began.wait(WAIT_S)
    assert cancellations.get(timeout=WAIT_S)
    assert read == [0, 1, 2]
    assert list(batches) == [([2, 3], [2, 3])]
