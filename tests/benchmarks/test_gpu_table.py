"""The arithmetic and the table of ``benchmarks/gpu``; no GPU is needed."""

import importlib
import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch


@pytest.fixture
def module_named(monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2]))
    return lambda name: importlib.import_module(f"benchmarks.{name}")


def test_kernels_that_overlap_count_once(module_named):
    assert module_named("gpu.step_time").measure_union([(8, 9), (0, 4), (1, 2), (3, 6)]) == 7


@pytest.mark.parametrize("lag", [0, 1])
def test_a_validation_and_losses_that_are_read_late_leave_the_time_of_a_step(module_named, lag):
    """Each step takes 0.1 s, and the validation after step 60 takes 5 s. All losses are read before it."""
    log = []
    for step in range(1, 81):
        logged_after = min(step + lag, 60) if step <= 60 else step + lag
        log.append({"kind": "train", "step": step, "seconds": 0.1 * logged_after + 5 * (step > 60)})
    log.insert(60, {"kind": "evaluation", "step": 60})
    assert module_named("gpu.runs").list_step_times(log) == pytest.approx([0.1] * 36)


def test_the_table_judges_each_ratio_and_says_what_is_missing(module_named):
    layers = {f"Vivim {level}": {"ours_ms": 1.0, "rival_ms": 3.0} for level in (1, 2, 3, 4)}
    rows = {
        "dice": {
            "nnU-Net": {"dice": 0.9, "seconds": 180},
            "long": {"dice": 0.91, "seconds": 81},
            "short": {"dice": 0.89, "seconds": 45},
        },
        "training": {"16 cores": {"missing": "this machine has 2 cores"}},
        "steps": {"vivim": {"step_ms": 13.0, "kernels_ms": 10.0, "launches": 9}},
        "busy": {"five": {"percent": 85.0, "seconds": 300}},
        "mamba": {"layers": {"layers": layers | {"small": {"ours_ms": 2.0, "rival_ms": 1.0}}}},
    }

    def format_lines():
        for results in rows.values():
            for result in results.values():
                result["machine"] = "A card."
        table, machine = module_named("gpu.report").format_report(rows).split("\n\n")
        assert machine == "A card."
        return [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]

    lines = format_lines()
    verdicts = [(line[3], line[5]) for line in lines if line[5] != "-"]
    assert verdicts == [
        ("lower Dice", "no"),
        ("0.45", "yes"),
        ("1.30", "no"),
        ("0.85", "yes"),
        ("3.00", "yes"),
        ("0.50", "no"),
    ]
    reasons = [line[2] for line in lines if line[5] == "-"]
    assert reasons == ["not measured: this machine has 2 cores", "not measured: no result yet"]

    rows["dice"]["nnU-Net"] = {"missing": "nnunetv2 is not installed"}
    assert format_lines()[0][1:3] == ["0.890 in 45 s", "not measured: nnunetv2 is not installed"]


@pytest.mark.posix
def test_a_failed_process_gives_its_last_line_as_the_reason(module_named, tmp_path):
    processes = module_named("gpu.processes")
    assert processes.run_python(tmp_path / "log", "-c", "print('{\"steps\": 3}'); print('bye')") == {"steps": 3}
    with pytest.raises(processes.MeasurementError, match="No module named 'no_rival'"):
        processes.run_python(tmp_path / "log", "-c", "import no_rival")


@pytest.mark.posix
def test_the_load_is_the_mean_of_all_samples_during_the_command(module_named, monkeypatch, tmp_path):
    rows = module_named("gpu.rows")
    run = SimpleNamespace(record={"results": {"dice": 0.9}}, log=[], path=tmp_path / "run")
    loads, sampled = itertools.count(), []
    monkeypatch.setattr(rows, "copy_data", lambda options: tmp_path)
    monkeypatch.setattr(rows.runs, "prepare_run", lambda *_: (run, ["-c", "import time; time.sleep(0.5)"]))
    monkeypatch.setattr(rows, "can_sample_load", lambda: True)
    monkeypatch.setattr(torch.cuda, "utilization", lambda: sampled.append(next(loads)) or sampled[-1])
    ((name, result),) = rows.measure_busy(SimpleNamespace(out=tmp_path, minutes=5, settings=[]))
    assert name == "train.minutes=5"
    assert result["percent"] == pytest.approx(len(sampled) / 2)  # the first sample only starts NVML
    assert "too few steps" in result["training"]["missing"]


def test_the_rival_moves_masks_with_their_frames(module_named):
    masks = torch.zeros(4, 2, 48, 64, dtype=torch.uint8)
    masks[:, 0, 10:30, 10:30] = masks[:, 1, 20:40, 30:50] = 1
    clips = (255 * masks)[:, :, None].expand(-1, -1, 3, -1, -1)
    torch.manual_seed(0)
    images, moved = module_named("rivals.fast_unet").Augmentation(48, 64, torch.device("cpu"))(clips, masks)
    assert (moved != masks).float().mean() > 0.03
    assert ((images[:, :, 0] > 0.5) != moved).float().mean() < 0.015
