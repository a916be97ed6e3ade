"""The benchmarks run, and what they compare computes the same. Nothing here looks at times."""

from __future__ import annotations

import importlib
from pathlib import Path

import numpy as np
import pytest
import torch

from medvid_scan import SpatioTemporalMixer

pytestmark = pytest.mark.posix

FOLDER = Path(__file__).parents[2] / "benchmarks"
CPU = torch.device("cpu")


@pytest.fixture
def benchmark_named(monkeypatch):
    monkeypatch.syspath_prepend(str(FOLDER))
    return importlib.import_module


@pytest.mark.slow
def test_scan(benchmark_named, capsys):
    assert benchmark_named("scan").main(["--quick", "--rounds", "1", "--no-memory"]) == 0
    text = capsys.readouterr().out
    assert "| `reference` |" in text
    assert "selective_scan_ref" in text
    assert "WRONG" not in text


def test_real_videos_replaces_only_the_rows_that_it_has_runs_for(benchmark_named, tmp_path):
    videos = benchmark_named("real_videos")
    for page, name, text in videos.format_tables(tmp_path):
        assert text.strip() == videos.split_page(page, name)[1]
    published = videos.split_page(videos.PAGE, "short")[1]
    before = videos.merge_rows(tmp_path, "short", published)
    (tmp_path / "dias").mkdir()
    (tmp_path / "dias" / "rival.txt").write_text("9 steps; Dice 0.123; first frames 0.100")
    changed = [row[:4] for row in videos.merge_rows(tmp_path, "short", published) if row not in before]
    assert changed == [["DIAS, Dice", "`small_unet.py time`", "1", "0.123"]]
    assert all(videos.split_page(videos.RESULTS / page, key)[1] for key, page in videos.OTHER_PAGES.items())


def test_lung_ultrasound_scores_classes_alike_and_keeps_folds_apart(benchmark_named):
    lung = benchmark_named("lung_ultrasound")
    y, p = np.array([0, 0, 0, 1]), np.array([[[0.8, 0.2]] * 4])
    assert lung.scores(p, y) == pytest.approx({"balanced accuracy": 0.5, "log loss": -np.log(0.8**3 * 0.2) / 4})
    # a feature of its own for each case tells nothing about cases of another fold
    np.testing.assert_allclose(lung.logistic(np.eye(8), np.arange(8) % 2, np.arange(8) // 4), 0.5, atol=1e-3)


@pytest.mark.slow
def test_scaling(benchmark_named, capsys):
    words = ["--preset", "tiny", "--models", "unet", "--ways", "checkpointing", "--rounds", "1"]
    assert benchmark_named("scaling").main(words) == 0
    assert "| unet | checkpointing |" in capsys.readouterr().out


def test_scan_tells_a_wrong_row(benchmark_named, monkeypatch, capsys):
    scan = benchmark_named("scan")
    right = scan.step_by_step
    monkeypatch.setattr(scan, "step_by_step", lambda *inputs: 1.01 * right(*inputs))
    assert scan.main(["--quick", "--rounds", "1", "--no-memory"]) == 1
    assert "**WRONG: mamba-ssm `selective_scan_ref`" in capsys.readouterr().out


@pytest.mark.slow
def test_extra_memory_grows_with_what_is_held(benchmark_named):
    scan = benchmark_named("scan")
    problem = scan.Problem(1, 256, 512, 16)
    here = torch.ones(10**8)  # a child's count must not begin at what its parent once had
    held = scan.memory_in_child(scan.REF, problem, CPU)
    del here
    assert held > 2 * problem.states * scan.unit(problem)  # decay and drive of every step and state


@pytest.mark.slow
def test_vivim(benchmark_named, capsys):
    vivim = benchmark_named("vivim")
    results = {}
    for mode in vivim.MODES:
        for variant in vivim.VARIANTS:
            _, results[variant, mode] = vivim.measure(variant, mode, "tiny", CPU)
        plain, ours = results["plain", mode], results["ours", mode]
        assert plain.keys() == ours.keys()
        assert vivim.apart(ours, plain) < 1e-4
    assert vivim.main(["--preset", "tiny", "--no-memory"]) == 0
    text = capsys.readouterr().out
    assert "decoder and head" in text
    rates = text.partition("## Frames per second")[2].partition("## Parts")[0]
    assert [line.split(" | ")[0] for line in rates.splitlines() if line.startswith("| ")][2:] == [
        "| as published",
        "| ours",
        "| unet",
    ]


def test_frames_per_second(benchmark_named):
    """A clip of five frames in half a second; the centre of it alone; a U-Net has no centre."""
    lines = benchmark_named("vivim").report_rates({"ours": 0.5, "unet": 0.25}, 5).splitlines()
    assert lines[2:] == ["| ours | 10.00 | 2.00 |", "| unet | 20.00 | – |"]


@pytest.mark.slow
def test_operations_of_vivim(benchmark_named):
    vivim = benchmark_named("vivim")
    plain, ours = (vivim.flops(variant, "tiny") for variant in vivim.VARIANTS)
    for counted in (plain, ours):
        whole = counted.pop("whole network")
        assert sum(counted.values()) == pytest.approx(whole, rel=1e-3)
    assert plain.keys() == ours.keys()
    assert ours["decoder and head"] < plain["decoder and head"]


def test_plain_mixer_with_given_chunks(benchmark_named):
    plain = benchmark_named("plain")
    mixer = SpatioTemporalMixer(8, d_state=4, frames=5)
    tokens = torch.randn(2, 30, 8)
    torch.testing.assert_close(plain.plain_mixer(mixer, tokens, 3), mixer(tokens, 3), rtol=1e-4, atol=1e-6)


@pytest.mark.slow
def test_cost_against_length(benchmark_named, capsys):
    benchmark_named("sequence_length").main(["--quick", "--device", "cpu"])
    text = capsys.readouterr().out
    assert "## training" in text
    assert text.count("| 16 |") == 3  # forward, training, operations


def test_what_one_frame_says(benchmark_named, capsys):
    benchmark_named("one_frame").main(["--patients", "200", "--epochs", "1"])
    assert "| nothing | 0.2" in capsys.readouterr().out


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_questions_of_the_motion_phantom(benchmark_named, capsys, tmp_path):
    benchmark_named("questions").main(["--quick", "--questions", "order,progression", "--out", str(tmp_path)])
    text = capsys.readouterr().out
    assert "| order | accuracy |" in text
    assert "(carry-forward)" in text or "(trend)" in text


def test_the_segment_is_scored_by_patient(benchmark_named, tmp_path):
    """The first patient has a segment of 60 pixels, half found, and 10 too many; the second 5 false ones of 100."""
    (tmp_path / "pixels.csv").write_text(
        "case_id,true,frames,pixels/background,pixels/lv,pixels/myocardium,pixels/akinetic\n"
        "a,lv,3,0,80,20,0\na,myocardium,3,0,0,30,10\na,akinetic,3,0,0,30,30\n"
        "b,lv,3,0,100,0,0\nb,myocardium,3,0,0,95,5\n"
    )
    found = benchmark_named("segments").scores(tmp_path)
    assert found["a"] == pytest.approx({"cavity": 160 / 180, "segment": 60 / 100})
    assert found["b"] == pytest.approx({"cavity": 1, "false": 5})


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_segment_that_stands_still(benchmark_named, capsys, tmp_path):
    segments = benchmark_named("segments")
    segments.main(["--quick", "--seeds", "2", "--out", str(tmp_path / "runs"), "--plot", str(tmp_path / "drawn.webp")])
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("| ")]
    assert [row.split(" | ")[0] for row in rows[2:]] == [f"| {name}" for name in segments.VARIANTS]
    assert (tmp_path / "drawn.webp").is_file()


@pytest.mark.exhaustive
@pytest.mark.slow
def test_wirings_on_every_vendor(benchmark_named, capsys, tmp_path):
    benchmark_named("wirings").main(["--quick", "--variants", "paper;unet", "--out", str(tmp_path)])
    text = capsys.readouterr().out
    assert "## dice on new patients, trained on aster" in text
    for variant in ("paper", "unet"):
        assert len([line for line in text.splitlines() if line.startswith(f"| {variant} ")]) >= 2, variant


@pytest.mark.exhaustive
@pytest.mark.slow
def test_gait(benchmark_named, tmp_path, capsys):
    gait = benchmark_named("gait")
    gait.main(["--quick", "--cues", "static", "--out", str(tmp_path)])
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("| ")]
    assert [row.split(" | ")[0] for row in rows[2:]] == [f"| {name}" for name in gait.VARIANTS]


def test_interval_of_accuracy_is_over_patients(benchmark_named):
    """Four patients who are told right in all videos or in none: 0.5 ± 3.18 · 0.289, cut, however many videos."""
    gait = benchmark_named("gait")
    run = {"a": [1.0] * 50, "b": [0.0] * 50, "c": [1.0] * 50, "d": [0.0] * 50}
    found = gait.interval([run, run])
    assert (found.value, found.low, found.high, found.groups) == (0.5, 0.0, 1.0, 4)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_whole_systems(benchmark_named, capsys):
    words = ["--quick", "--rounds", "1", "--threads", "1", "--models", "vivim", "--precision", "bf16"]
    assert benchmark_named("systems").main(words) == 0
    text = capsys.readouterr().out
    assert text.count("| Vivim, ResNet-18 |") == text.count("| MONAI ") == 2
    assert "agree with those in plain float32: **yes**" in text


def test_operations_of_attention_and_grouped_convolutions(benchmark_named):
    """The gradient of each operand costs as much as the product itself."""
    operations = benchmark_named("recipes").operations
    x, conv = torch.randn(2, 4, 6, 8, requires_grad=True), torch.nn.Conv2d(4, 4, 3, padding=1, groups=4)
    assert operations(lambda: conv(x).sum().backward()) == 3 * 2 * x.numel() * 9
    attention = torch.nn.functional.scaled_dot_product_attention
    assert operations(lambda: attention(x, x, x).sum().backward()) == 3 * 2 * 2 * x.numel() * 6


@pytest.mark.exhaustive
@pytest.mark.slow
def test_pretraining_is_compared_with_the_labels_alone(benchmark_named, tmp_path, capsys):
    pretraining = benchmark_named("pretraining")
    pretraining.main(["--quick", "--seeds", "2", "--out", str(tmp_path)])
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("| ")]
    assert [row.split(" | ")[0] for row in rows[2:]] == [f"| {name}" for name in pretraining.ROWS]


@pytest.mark.exhaustive
@pytest.mark.slow
def test_the_feature_cache_leaves_the_result_alone(benchmark_named, capsys):
    benchmark_named("cached_features").main(["--encoder", "videomae-tiny", "--patients", "8", "--epochs", "1"])
    errors = [float(line.split("|")[-2]) for line in capsys.readouterr().out.splitlines() if " cache | " in line]
    assert errors == pytest.approx([errors[0]] * 3, abs=0.01)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_poolings_are_compared_with_the_mean(benchmark_named, tmp_path, capsys):
    pooling = benchmark_named("pooling")
    pooling.main(["--quick", "--seeds", "1", "--out", str(tmp_path)])
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("| ")]
    assert [row.split(" | ")[0] for row in rows[2:]] == [f"| {name}" for name in pooling.POOLS]


@pytest.mark.exhaustive
@pytest.mark.slow
def test_export_gives_a_row_or_the_refusal(benchmark_named, capsys):
    threads = torch.get_num_threads()
    benchmark_named("export").main(["--models", "unet", "cnn", "sam2-video"])
    torch.set_num_threads(threads)
    text = capsys.readouterr().out
    unet, cnn, sam = [line.split(" | ") for line in text.splitlines() if line.startswith("| ")][2:]
    assert max(float(cell) for row in (unet, cnn) for cell in row[3:5]) < 5e-6
    assert min(float(row[5]) for row in (unet, cnn)) > 1e-3
    assert sam[1] == "refused"
    assert "sam2-video cannot be exported" in text


@pytest.mark.slow
def test_reading(benchmark_named, tmp_path, capsys):
    reading = benchmark_named("reading")
    reading.write_inputs(tmp_path, 24, shrink=12)
    rates = reading.decoding("medvid", tmp_path, 24, 1) | reading.loading(tmp_path, 1) | reading.windows(tmp_path)
    reading.table("rates", rates, {"rival": {name: 2 * rate for name, rate in rates.items()}})
    text = capsys.readouterr().out
    assert "| H.264 in .ts, random |" in text
    assert text.count("| 0.50 |") == len(rates)
