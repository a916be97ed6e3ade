"""Loading processes read long lists of cases from shared memory."""

import copy
import gc
import multiprocessing
import os
import pickle
import weakref
from multiprocessing.reduction import ForkingPickler

import pytest

from medvid.system.sharing import MIN_SHARED_ITEMS, SharedList, pause_gc, unfreeze_gc_afterwards
from medvid_core.data.cases import Case, Source, TimeStamps
from medvid_core.remarks import Remark

PLACES = (0, 31, 32, 777, MIN_SHARED_ITEMS + 4, -1, slice(30, 35))


def cases(count=MIN_SHARED_ITEMS + 5):
    return [
        Case(
            case_id=f"clip-{number}",
            group_id=f"patient-{number // 2}",
            frames=2,
            streams={"video": Source(reader="video", paths=(f"{number}.mp4",))},
            targets={"ef": number / 7},
            times_s=TimeStamps((0.0, 0.1), 25.0),
            notes=(Remark("note", "só"),),
        )
        for number in range(count)
    ]


def look(shared, pipe):
    try:
        shared[len(shared)]
    except IndexError:
        pipe.send((isinstance(shared, list), len(shared), [shared[place] for place in PLACES]))


def send_back(shared, pipe):
    pipe.send((isinstance(shared, list), list(shared)))


@pytest.mark.parametrize(
    "method", [each for each in ("spawn", "fork") if each in multiprocessing.get_all_start_methods()]
)
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_another_process_reads_the_same_cases_from_shared_memory(method):
    own, context = cases(), multiprocessing.get_context(method)
    shared = SharedList(own)
    if method == "fork":
        shared.pack()
        shared[0] = None  # what the child finds here cannot have come from its copy of the list
    ours, theirs = context.Pipe()
    process = context.Process(target=look, args=(shared, theirs))
    process.start()
    theirs.close()
    is_list, length, found = ours.recv()
    process.join()
    assert (is_list, length, found) == (method == "fork", len(own), [own[place] for place in PLACES])
    assert found[0].times_s.header_fps == 25.0
    assert type(found[0].notes[0]) is Remark


def test_a_short_list_does_not_fill_the_pipe_of_a_new_process(monkeypatch):
    """Otherwise each worker would have to import PyTorch before the next one could start."""
    own, context, sizes = cases(MIN_SHARED_ITEMS - 1), multiprocessing.get_context("spawn"), []

    def dump(value, file):
        file.write(pickled := ForkingPickler.dumps(value))
        sizes.append(len(pickled))

    monkeypatch.setattr("multiprocessing.reduction.dump", dump)
    ours, theirs = context.Pipe()
    process = context.Process(target=send_back, args=(SharedList(own), theirs))
    process.start()
    theirs.close()
    assert ours.recv() == (True, own)
    process.join()
    assert max(sizes) < 2**14 < len(pickle.dumps(own))


def test_anywhere_else_it_is_a_list():
    own = cases()
    shared = SharedList(own)
    shared.pack()
    assert shared[5] is own[5]
    assert pickle.loads(ForkingPickler.dumps(shared)) == copy.deepcopy(shared) == shared == own


def test_the_collector_runs_again_after_an_error_unless_it_was_off():
    @pause_gc()
    def fail():
        with pause_gc():
            pass
        raise KeyError(gc.isenabled())

    with pytest.raises(KeyError, match="False"):
        fail()
    assert gc.isenabled()


@pytest.mark.slow
def test_what_a_run_leaves_behind_is_collected_before_the_next(monkeypatch):
    class Network:
        pass

    monkeypatch.setattr("medvid.system.sharing._FREEZE_THRESHOLD", -1)
    with unfreeze_gc_afterwards():
        with pause_gc():
            network = Network()
            network.itself, left = network, weakref.ref(network)
        del network
        gc.collect()
        assert left() is not None
    monkeypatch.undo()
    with pause_gc():
        assert left() is None


def test_without_anonymous_files_a_temporary_file_without_a_name_serves(monkeypatch, tmp_path):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as on macOS
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    shared = SharedList(own := cases())
    shared.pack()
    assert list(shared._packed) == own
    assert not list(tmp_path.iterdir())
