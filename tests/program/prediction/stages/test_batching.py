"""Videos that share the network's batches, and batches that are too large for the memory."""

import threading
from functools import partial

import pytest
import torch

from medvid.prediction.batching import running, sizes
from medvid.prediction.batching.groups import call_in_network_thread, form_groups, run_in_groups
from medvid.prediction.windows import Windows
from medvid.system import helper_threads
from medvid_core.config.settings import ClipConfig
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import DataError
from medvid_core.specs import ClipSpec

WINDOWS = Windows(ClipPlan(ClipConfig(frames=1, size=(2, 2)), ClipSpec()), 4, torch.device("cpu"))


class Doubler(torch.nn.Module):
    """Doubles its input. It has room for some windows, and refuses negative values."""

    def __init__(self, room=100):
        super().__init__()
        self.layer, self.room, self.sizes, self.threads = torch.nn.Identity(), room, [], set()

    def forward(self, batch):
        self.sizes.append(len(batch["video"]))
        self.threads.add(threading.current_thread())
        if len(batch["video"]) > self.room:
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2 GiB")
        if batch["video"].min() < 0:
            raise DataError("negative")
        return {"double": 2 * self.layer(batch["video"]), "penalty": torch.zeros(())}


@pytest.fixture(autouse=True)
def like_a_gpu(monkeypatch):
    monkeypatch.setattr(running, "choose_gpu_batch_size", lambda clip, device: 8)
    monkeypatch.setattr("cv2.getNumThreads", lambda: 3)


def double(network, values, side=2):
    samples = [{"video": torch.full((1, 3, side, side), float(value))} for value in values]
    video, outputs = WINDOWS.run(network, samples, lambda outputs: {"double": outputs["double"]})
    assert video[:, 0, 0, 0, 0].tolist() == list(values)
    return outputs["double"][:, 0, 0, 0, 0].tolist()


def run_together(tasks):
    return list(run_in_groups(tasks, [0.01] * len(tasks)))


def test_videos_share_batches_in_the_callers_thread_and_get_their_own_outputs():
    network = Doubler()

    def ask_again(value):
        return double(network, double(network, [value, value + 1])[: value % 2] or [0])

    results = run_together([partial(ask_again, value) for value in range(5)])
    assert [result() for result in results] == [[0], [4], [0], [12], [0]]
    assert network.sizes == [8, 2, 8]
    assert network.threads == {threading.current_thread()}


def test_windows_of_another_size_get_another_batch():
    network = Doubler()
    results = run_together([partial(double, network, [value], side=2 + value % 2) for value in range(4)])
    assert [result() for result in results] == [[0], [2], [4], [6]]
    assert network.sizes == [2, 2]


def test_an_error_in_a_shared_batch_costs_only_its_own_video():
    network = Doubler()
    first, second, third = run_together([partial(double, network, [value]) for value in (1, -1, 2)])
    assert (first(), third()) == ([2], [4])
    with pytest.raises(DataError, match="negative"):
        second()


def test_ctrl_c_in_the_network_ends_all_threads():
    def interrupt():
        raise KeyboardInterrupt

    before = set(threading.enumerate())
    with pytest.raises(KeyboardInterrupt):
        run_together([partial(call_in_network_thread, interrupt)] * 3)
    assert set(threading.enumerate()) <= before


def test_code_that_is_bound_to_the_callers_thread_may_itself_use_the_network():
    network = Doubler()
    results = run_together([partial(call_in_network_thread, partial(double, network, [value])) for value in (1, 2)])
    assert [result() for result in results] == [[2], [4]]
    assert network.threads == {threading.current_thread()}


def test_groups_hold_neighbours_that_fill_one_batch():
    assert form_groups([0.5, 0.5, 0.25, float("inf"), 0.25, 0.25, 2]) == [
        range(2),
        range(2, 3),
        range(3, 4),
        range(4, 6),
        range(6, 7),
    ]
    assert list(map(len, form_groups([0.001] * 70))) == [32, 32, 6]


def test_a_batch_is_not_padded_while_a_hook_collects_features():
    network = Doubler()
    double(network, range(5))
    network.layer.register_forward_hook(lambda *_: None)
    double(network, range(5))
    assert network.sizes == [8, 5]


def test_a_lack_of_memory_shrinks_the_batches_only_for_a_while():
    network = Doubler(room=2)
    assert double(network, range(8)) == double(network, range(8)) == list(range(0, 16, 2))
    assert network.sizes == [8, 4, *[2] * 8]
    network.room = 8
    for _ in range(12):
        double(network, range(8))
    assert network.sizes[-1] == 8


def test_a_shared_batch_that_is_too_large_is_not_tried_again_at_once():
    network = Doubler(room=4)
    for _ in range(2):
        results = run_together([partial(double, network, [value, value]) for value in range(4)])
        assert [result() for result in results] == [[2 * value] * 2 for value in range(4)]
    assert network.sizes == [8, 2, 2, 2, 2, 4, 4]


def test_the_error_of_a_single_window_keeps_pytorchs_words():
    with pytest.raises(torch.OutOfMemoryError, match="Tried to allocate"):
        double(Doubler(room=0), range(3))


@pytest.mark.parametrize(("gib", "frames", "side", "windows"), [(140, 1, 256, 64), (8, 1, 256, 32), (8, 8, 1024, 1)])
def test_a_batch_fits_the_card_and_the_windows(gib, frames, side, windows, monkeypatch):
    card = type("Card", (), {"total_memory": gib * 2**30})
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: card)
    assert sizes.choose_gpu_batch_size(ClipConfig(frames=frames, size=(side, side)), torch.device("cuda")) == windows


def test_helpers_keep_the_order_and_use_one_core_each(two_threads):
    def describe(number):
        return number, torch.get_num_threads(), list(helper_threads.map_on_cores(abs, [-number]))

    assert list(helper_threads.map_on_cores(describe, range(9))) == [(number, 1, [number]) for number in range(9)]
    counts = [torch.get_num_threads()]
    later = threading.Thread(target=lambda: counts.append(torch.get_num_threads()))
    later.start()
    later.join()
    assert counts == [2, 2]
