"""The benchmark of waiting measures, resumes and prints. Nothing here looks at times."""

import json

import numpy as np
import pytest

pytestmark = pytest.mark.posix


def test_two_folders_are_shown_side_by_side_with_the_growth_of_memory(benchmark_named, tmp_path, capsys):
    results = {"before/10000": (6, 1.0), "before/100000": (9, 1.5), "after/10000": (3, 0.5)}
    for name, (cpu_s, peak_gib) in results.items():
        folder, frames = name.split("/")
        file = tmp_path / folder / f"predict.cnn-mamba.{frames}-frames.command.json"
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps({"cpu_s": cpu_s, "plain_s": 2, "peak_gib": peak_gib}))
    benchmark_named("waiting").main(["show", str(tmp_path / "before"), str(tmp_path / "after")])
    printed = capsys.readouterr().out
    assert ".10000-frames.command | 6.00 | 2.00 | 3.0 | 1.00 | 3.00 | 2.00 | 1.5 | 0.50 |" in printed
    assert ".100000-frames.command | 9.00 | 2.00 | 4.5 | 1.50 | - | - | - | - |" in printed
    assert "before: memory for phases grows by 6.0 kB a frame" in printed
    assert "after: memory" not in printed


def test_finished_rows_are_kept_and_a_failed_one_stops_no_other(benchmark_named, tmp_path, monkeypatch):
    waiting = benchmark_named("waiting")
    monkeypatch.setattr("os.environ", dict(waiting.os.environ))
    for folder in ("models/vivim", "inputs/echo-usual"):  # the empty model is enough for --help, but not for report
        (tmp_path / folder).mkdir(parents=True)
    words = ["measure", "no-patients", str(tmp_path), str(tmp_path / "results")]
    monkeypatch.setattr(waiting, "MEDVID", (waiting.sys.executable, "-c", "import sys; sys.exit('report' in sys.argv)"))
    with pytest.raises(SystemExit, match=r"These rows failed: report\.vivim\.usual\.command\.$"):
        waiting.main([*words, "report.vivim.*", "help.*"])
    first = waiting.read_results(tmp_path / "results")
    assert list(first) == ["help.vivim.usual.command"]
    waiting.main([*words, "help.*"])
    assert waiting.read_results(tmp_path / "results") == first


def test_every_row_has_an_input_and_ten_fold_videos_have_their_size(benchmark_named, tmp_path):
    inputs = benchmark_named("waits.inputs")
    for row in benchmark_named("waits.rows").list_rows():
        kind, size = row.input
        assert kind in inputs.WRITERS
        assert size in inputs.SCALES
    source = tmp_path / "source.mp4"
    inputs.write_video(source, np.zeros((12, 24, 32, 3), np.uint8), 25)
    shapes = {"cases": (10, 3, 24, 32, 3), "frames": (1, 30, 24, 32, 3), "pixels": (1, 3, 76, 102, 3)}
    for size, shape in shapes.items():
        (tmp_path / size).mkdir()
        inputs.write_new_videos(source, 3, 25, inputs.SCALES[size], tmp_path / size)
        assert np.shape([inputs.read_video(file) for file in (tmp_path / size).iterdir()]) == shape
