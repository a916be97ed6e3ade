"""The benchmarks run, and what they compare computes the same. Nothing here looks at times."""

import re
from pathlib import Path

import numpy as np
import pytest
import torch

from medvid_scan import SpatioTemporalMixer

pytestmark = pytest.mark.posix

FOLDER = Path(__file__).parents[2] / "benchmarks"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("subject", "rival"),
    [("scan", "step by step"), pytest.param("vivim", "as published", marks=pytest.mark.exhaustive)],
)
def test_outputs_and_gradients_equal_those_of_the_plain_form(benchmark_named, capsys, subject, rival):
    assert benchmark_named("scan").main([subject, "--quick"]) == 0
    rows = [line for line in capsys.readouterr().out.splitlines() if f"| {rival} |" in line]
    assert [float(row.split("|")[-2]) for row in rows] == pytest.approx([0, 0], abs=1e-4)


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


@pytest.mark.parametrize("name", ["README.md", "docs/results.md"])
def test_a_summary_has_no_blank_cell_and_only_rounds_scores_of_the_linked_pages(name: str) -> None:
    rows = re.findall(r"(?m)^(\|.*benchmarks/(results/[\w-]+\.md).*)", (FOLDER.parent / name).read_text("utf-8"))
    assert rows
    for row, page in rows:
        stated = re.findall(r"\d+\.\d+", (FOLDER / page).read_text("utf-8"))
        assert not re.search(r"\| *\|", row)
        for score, decimals in re.findall(r"(\d+\.(\d+))", row):
            assert score in {f"{float(each):.{len(decimals)}f}" for each in stated}, row


def test_the_index_names_every_script_and_page():
    index = (FOLDER / "README.md").read_text("utf-8")
    files = {path.name for path in (*FOLDER.rglob("*.py"), *FOLDER.glob("results/*.md"))}
    assert [name for name in files if not re.search(rf"\b{name}", index)] == []


def test_the_small_rival_sees_other_frames_only_if_asked_to(benchmark_named):
    clips = torch.randn(2, 2, 8, 8)
    clips[1, 0] = clips[0, 0]
    for over_time in (False, True):
        first, second = benchmark_named("rivals.small_unet").Network(over_time).eval()(clips)[:, 0]
        assert torch.allclose(first, second, atol=1e-6) != over_time


def test_lung_ultrasound_scores_classes_alike_and_keeps_folds_apart(benchmark_named):
    lung = benchmark_named("lung_ultrasound")
    y, p = np.array([0, 0, 0, 1]), np.array([[[0.8, 0.2]] * 4])
    assert lung.scores(p, y) == pytest.approx({"balanced accuracy": 0.5, "log loss": -np.log(0.8**3 * 0.2) / 4})
    # a feature of its own for each case tells nothing about cases of another fold
    np.testing.assert_allclose(lung.predict_folds(np.eye(8), np.arange(8) % 2, np.arange(8) // 4), 0.5, atol=1e-3)


def test_scan_tells_a_wrong_row(benchmark_named, monkeypatch, capsys):
    scan = benchmark_named("scan")
    right = scan.step_by_step
    monkeypatch.setattr(scan, "step_by_step", lambda **inputs: 1.01 * right(**inputs))
    assert scan.main(["scan", "--quick", "--forward"]) == 1
    assert "**WRONG: step by step" in capsys.readouterr().out


def test_plain_mixer_with_given_chunks(benchmark_named):
    plain = benchmark_named("rivals.plain")
    mixer = SpatioTemporalMixer(8, d_state=4, frames=5)
    tokens = torch.randn(2, 30, 8)
    torch.testing.assert_close(plain.plain_mixer(mixer, tokens, 3), mixer(tokens, 3), rtol=1e-4, atol=1e-6)


def test_what_one_frame_says(benchmark_named, capsys):
    benchmark_named("one_frame").main(["--patients", "200", "--epochs", "1"])
    assert "| nothing | 0.2" in capsys.readouterr().out


def test_augmentation_is_timed_in_milliseconds(benchmark_named, monkeypatch, capsys):
    augmentation = benchmark_named("augmentation")
    monkeypatch.setattr(augmentation, "seconds", lambda change, device: change() or 0.01)
    augmentation.main(["--calls", "1"])
    assert "| `augment.preset=heavy` | 10 |" in capsys.readouterr().out


def test_a_rival_runs_on_one_thread_and_its_failure_ends_the_benchmark(benchmark_named, tmp_path):
    measure_in_child = benchmark_named("measuring").measure_in_child
    script = tmp_path / "rival.py"
    script.write_text(
        "import os, sys\nprint('ready')\nprint(os.environ['OMP_NUM_THREADS'])\nsys.exit(int(sys.argv[1]))"
    )
    assert measure_in_child(str(script), "0") == 1
    with pytest.raises(SystemExit, match=r"rival\.py 3: exit status 3"):
        measure_in_child(str(script), "3")
