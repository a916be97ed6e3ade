"""What a model costs is counted by formulas one can check, and measured on a clip of its own data."""

import math
import types

import pytest
import torch
from torch import nn

from medvid.experiments.compare import benchmarking
from medvid.experiments.compare.benchmarking import CostSettings, measure_memory_mib, measure_throughput, time_calls
from medvid.experiments.compare.measure_cost import load_first_test_clip, measure_cost
from medvid.experiments.compare.operations import count_operations
from medvid.experiments.compare.whole_video import VideoBenchmark
from medvid.prediction.adapting import choosing
from medvid.prediction.predictor import Predictor
from medvid_core import load_model
from medvid_core.data.batches import collate
from medvid_core.errors import ConfigError
from medvid_scan import MambaMixer

QUICK = CostSettings(runs=2, seconds=0.05, idle_seconds=0.0, batch_sizes=(1, 2))
CPU = torch.device("cpu")
B, T, D = 2, 7, 16


class OfVideo(nn.Module):
    """Applies a module to ``video``."""

    def __init__(self, module):
        super().__init__()
        self.module = module

    def forward(self, batch):
        return {"y": self.module(batch["video"])}


def operations(model, batch):
    return count_operations(model, lambda: model(batch))


def flops(module, shape=(B, T, D)):
    return operations(OfVideo(module).eval(), {"video": torch.randn(shape)}).dense_flops


def test_convolutions_and_matrix_products_are_counted():
    """2 x out pixels x out channels x in channels x kernel."""
    assert flops(nn.Conv2d(3, 8, 3, padding=1), (1, 3, 10, 12)) == 2 * 10 * 12 * 8 * 3 * 9
    assert flops(nn.Linear(D, 5)) == 2 * B * T * D * 5


@pytest.mark.parametrize(("kind", "gates"), [(nn.RNN, 1), (nn.GRU, 3), (nn.LSTM, 4)])
@pytest.mark.parametrize("extra", [{}, {"bidirectional": True, "num_layers": 2}])
def test_recurrent_layers_are_counted_once(kind, gates, extra):
    """PyTorch's counter sees all, some or nothing of them; the formula is that of the weights."""
    hidden = 8
    one = 2 * B * T * gates * (D * hidden + hidden * hidden)
    second = 2 * B * T * gates * (2 * hidden * hidden + hidden * hidden)
    expected = 2 * one + 2 * second if extra else one
    module = nn.Sequential(kind(D, hidden, batch_first=True, **extra), _First(), nn.Linear(16 if extra else 8, 3))
    assert flops(module) == expected + 2 * B * T * (16 if extra else 8) * 3


class _First(nn.Module):
    def forward(self, pair):
        return pair[0]


def test_packed_sequences_count_what_they_hold():
    class Packed(nn.Module):
        def __init__(self):
            super().__init__()
            self.gru = nn.GRU(D, 8, batch_first=True)

        def forward(self, video):
            return self.gru(nn.utils.rnn.pack_padded_sequence(video, torch.tensor([7, 3]), batch_first=True))[1]

    assert flops(Packed()) == 2 * (7 + 3) * 3 * (D * 8 + 8 * 8)


def test_transformers_are_counted_though_their_kernel_is_fused():
    """Projections, attention and feed-forward of one layer; the fused path is open again afterwards."""
    layer = nn.TransformerEncoderLayer(D, 2, 32, batch_first=True)
    tokens = B * T
    projections, attention, forward = 2 * tokens * D * 4 * D, 2 * 2 * B * T * T * D, 2 * 2 * tokens * D * 32
    assert flops(layer) == projections + attention + forward
    assert torch.backends.mha.get_fastpath_enabled()
    with pytest.raises(AssertionError):  # PyTorch's own
        flops(layer, (B, T, D + 1))
    assert torch.backends.mha.get_fastpath_enabled()


def test_the_scan_is_counted():
    """A Mamba mixer costs more than its matrix products: the counter knows our operator."""
    mixer = MambaMixer(D)
    tokens = B * T
    products = sum(2 * tokens * m.weight.numel() for m in mixer.modules() if isinstance(m, nn.Linear))
    assert flops(mixer) > products


@pytest.mark.parametrize(
    ("each_s", "seconds", "expected"), [(1.0, 60, 5), (1 / 64, 60, 13), (1.0, 2.5, 3), (1.0, 0, 1)]
)
def test_calls_are_bounded_by_number_or_time(each_s, seconds, expected, monkeypatch):
    """As many as asked for, more if they are short, and fewer if the time is up; never none."""
    calls = []
    monkeypatch.setattr(benchmarking, "time", types.SimpleNamespace(perf_counter=lambda: sum(calls)))
    assert time_calls(lambda: calls.append(each_s), calls=5, seconds=seconds) == [each_s] * expected


def pauses(batch_seconds, out_of_memory_at=math.inf):
    """A model whose clock says how long a batch takes."""

    def forward(batch):
        size = len(batch["video"])
        if size >= out_of_memory_at:
            raise torch.OutOfMemoryError
        forward.now += batch_seconds[size]
        forward.sizes.append(size)

    forward.now, forward.sizes = 0.0, []
    return forward


@pytest.fixture
def sample():
    empty = {"targets": {}, "targets_present": {}, "frame_targets": {}, "frame_targets_present": {}}
    return {"video": torch.zeros(1, 1, 2, 2), **empty}


def best_of(model, sample, monkeypatch, clip_mib=1.0, free=100.0, seconds=1e9):
    monkeypatch.setattr(benchmarking, "time", types.SimpleNamespace(perf_counter=lambda: model.now))
    monkeypatch.setattr(benchmarking, "_get_free_mib", lambda device: free)
    settings = CostSettings(runs=3, seconds=seconds, batch_sizes=(1, 2, 4, 8))
    return measure_throughput(model, sample, CPU, settings, clip_mib, clip_s=1.0)


def test_throughput_is_that_of_the_best_batch(sample, monkeypatch):
    """One size without a gain may be noise, and two end the search."""
    assert best_of(pauses({1: 1.0, 2: 2.5, 4: 2.0, 8: 8.0}), sample, monkeypatch) == (4, pytest.approx(2))
    model = pauses({1: 1.0, 2: 2.0, 4: 4.0, 8: 1.0})
    assert best_of(model, sample, monkeypatch) == (1, 1.0)
    assert 8 not in model.sizes


def test_batches_that_outlast_their_time_are_not_tried(sample, monkeypatch):
    model = pauses({2: 1.9, 4: 3.7, 8: 7.0})
    assert best_of(model, sample, monkeypatch, seconds=4.0)[0] == 2
    assert set(model.sizes) == {2}


def test_batches_that_do_not_fit_are_not_tried(sample, monkeypatch):
    """More than half of the free memory, or a card that says no."""
    each = dict.fromkeys((1, 2, 4, 8), 1.0)
    assert best_of(pauses(each), sample, monkeypatch)[0] == 8
    assert best_of(pauses(each), sample, monkeypatch, clip_mib=20.0)[0] == 2
    assert best_of(pauses(each, out_of_memory_at=4), sample, monkeypatch)[0] == 2


@pytest.mark.slow
@pytest.mark.exhaustive
def test_cost_of_a_run_on_its_own_data(tiny_run):
    """Everything the table shows, from the run directory alone."""
    found = measure_cost(tiny_run, CPU, QUICK, load_average=0.3)
    model = load_model(tiny_run)
    assert found.parameters == sum(p.numel() for p in model.parameters()) == found.trained_parameters
    assert (found.frames, found.size) == (3, (32, 32))
    batch = {"video": torch.zeros(1, 3, 3, 32, 32)}
    assert found.gflop_per_clip * 1e9 == pytest.approx(operations(model, batch).dense_flops)
    windows = math.ceil(found.video.frames / 3)
    assert found.gflop_per_frame * found.video.frames >= 0.999 * windows * found.gflop_per_clip
    assert found.video.seconds > 0
    assert found.memory.whole_video >= found.memory.model_and_clip
    assert 0 < found.latency_min_s <= found.latency_s <= found.latency_p95_s
    assert found.best_batch in QUICK.batch_sizes
    assert found.clips_per_s > 0
    assert found.precision == "float32"
    assert found.versions["torch"] == torch.__version__
    assert found.load_average == 0.3
    assert found.memory.model_and_clip > 4 * found.parameters / 2**20
    assert (found.energy.joules_per_call is None) == found.energy.source.startswith("n/a on this machine: ")


def count_whole_video(medvid, out, *words):
    """Return the operations of a frame of a whole video and of a clip, and the video."""
    medvid(*words, "preset=tiny", "train.max_steps=1", "evaluate.overlays=0", "--out", out)
    predictor = Predictor.load(out, device=CPU)
    whole = VideoBenchmark(predictor, out)
    counts = [count_operations(predictor.model, whole).dense_flops for _ in range(2)]
    assert counts[0] == counts[1], "the second pass has found something in a cache"
    return (
        counts[0] / whole.frames,
        operations(predictor.model, collate([load_first_test_clip(out)])).dense_flops,
        whole,
    )


@pytest.mark.slow
def test_a_frame_costs_a_whole_window_if_only_the_centre_is_used(medvid, tmp_path):
    words = ("--model", "vivim", "clip.blend=centre", "dataset.cases=6", "dataset.size=[32,32]")
    of_frame, of_clip, _ = count_whole_video(medvid, tmp_path / "run", *words)
    assert of_frame == pytest.approx(of_clip, rel=0.01)


@pytest.mark.slow
def test_the_passes_that_an_unsure_model_repeats_are_no_cost(medvid, tmp_path, monkeypatch):
    words = ("--model", "unet", "clip.adapt=true", "dataset.cases=8", "dataset.size=[32,32]")
    *_, whole = count_whole_video(medvid, tmp_path / "run", *words)
    predictor = whole._videos.predictor

    def predict():
        (case,) = whole._videos
        list(predictor.masks(case, whole._videos.windows))

    monkeypatch.setattr(choosing, "_estimate_match_dice", lambda blocks, match: 2.0)
    sure = count_operations(predictor.model, predict).dense_flops
    monkeypatch.setattr(choosing, "_estimate_match_dice", lambda blocks, match: -1.0)
    assert count_operations(predictor.model, predict).dense_flops > sure
    assert count_operations(predictor.model, whole).dense_flops == sure


@pytest.mark.slow
def test_preprocessing_is_timed(medvid, tmp_path):
    words = ("--model", "two-stream", "dataset.patients=8", "preprocess.size=32")
    assert count_whole_video(medvid, tmp_path / "run", *words)[2].preparing_s > 0.01


def square_layer():
    """Return a layer with 1 MiB of weights."""
    return nn.Linear(512, 512, bias=False)


def test_memory_is_the_weights_and_the_peak_of_the_tensors():
    """Three layers of 1 MiB, and two of their outputs of 2 MiB at a time, whatever else the process holds."""
    model = OfVideo(nn.Sequential(square_layer(), square_layer(), square_layer()))
    run = benchmarking.make_inference_call(model, {"video": torch.zeros(1024, 512)}, CPU)
    assert measure_memory_mib(model, run, CPU) == 3 + 2 * 2
    held = torch.ones(2**22)
    assert measure_memory_mib(model, lambda: (run(), held[0]), CPU) == 3 + 2 * 2


@pytest.mark.parametrize("is_kept", [True, False])
def test_the_weights_of_another_network_count_once(is_kept):
    """Such as a frozen encoder, whether it stays in memory or is loaded for each video."""
    kept = square_layer()
    features = torch.zeros(1024, 512)

    def encode():
        encoder = kept if is_kept else square_layer()
        with torch.inference_mode():
            encoder(features)

    assert measure_memory_mib(square_layer(), encode, CPU) == 1 + 1 + 2


def test_a_run_whose_configuration_is_gone_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"There is no configuration file .*config\.yaml"):
        load_first_test_clip(tmp_path)
