"""Checklists say what the records and the authors say, and nothing else."""

import json
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import Image

from medvid_core.errors import ConfigError
from medvid_core.io.tables import read_rows
from medvid_standard.tools.checklist.facts.results import describe_mapping
from medvid_standard.tools.checklist.items import list_items
from medvid_standard.tools.checklist.write import read_study

SMALL = ("--model", "cnn", "preset=tiny", "clip.frames=2", "train.workers=0", "evaluate.overlays=0")


@pytest.fixture
def checklist(medvid, tmp_path, monkeypatch):
    """Fill in a checklist, and return its answers by number."""
    monkeypatch.chdir(tmp_path)

    def fill(name, *words, run="run"):
        medvid("report", run, "--checklist", name, *words)
        text = Path(run, f"checklist-{name}.md").read_text("utf-8")
        assert "secret" not in text
        assert str(tmp_path) not in text
        return {row[1]: row[2] for row in re.finditer(r"(?m)^\| (\d\w*) \| .*? \| (.*) \| .* \|$", text)}

    return fill


def test_no_number_is_missing_or_twice():
    assert [item.numbers["claim"] for item in list_items("claim")] == [str(k) for k in range(1, 45)]
    tripod = [item.numbers["tripod"] for item in list_items("tripod")]
    assert len(set(tripod)) == len(tripod)
    assert {int(number.rstrip("abcdefg")) for number in tripod} == set(range(1, 28))


def test_what_nobody_said_is_not_stated_until_the_authors_say_it(tiny_run, checklist):
    shutil.copytree(tiny_run, "run", ignore=shutil.ignore_patterns("summary.json"))
    found = checklist("claim")
    unstated = {*range(1, 7), 11, *range(13, 19), 21, 29, 30, 31, 33, 34, 36, 38, *range(40, 45)}  # 29: one patient
    assert {int(number) for number, text in found.items() if text == "not stated"} == unstated
    assert "synthetic videos" in found["7"]
    assert "own initialisation" in found["24"]
    study = Path("run/study.yaml")
    study.write_text(
        study.read_text("utf-8").replace("funding: >", "funding: >\n  Grant #7: a | b\n  <i>") + "conflicts: no"
    )
    found = checklist("tripod")
    assert (found["18a"], found["18b"], found["24"]) == (r"Grant #7: a \| b &lt;i>", "no", "not stated")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("fundng: x", "Did you mean 'funding'"),
        ("aims: [a]", "not text"),
        ("aims: a: b", "indented"),
        ("aims: a\naims: b", "line 2.*twice"),
        ("hello", "no keys"),
    ],
)
def test_no_answer_is_lost_silently(tmp_path, text, said):
    (tmp_path / "study.yaml").write_text(text)
    with pytest.raises(ConfigError, match=said):
        read_study(tmp_path / "study.yaml")


def hospital(folder, names, parts):
    """Write studies of two pictures, 20 in each part, brighter if ill; every seventh misleads. Return the manifest."""
    Path(folder).mkdir()
    rng, rows, files = np.random.default_rng(len(parts)), [], []
    for k in range(20 * len(parts)):
        for name in (f"secret{k}a", f"secret{k}b"):
            shade = 120 * ((k + (k % 7 == 6)) % 2) + rng.integers(30)
            Image.fromarray(rng.integers(shade, shade + 60, (32, 32), np.uint8)).save(f"{folder}/{name}.png")
            site = "north" if k % 20 > 1 else "secret"
            rows.append(f"{name}.png,{name},secret{folder}{k},{k}s1,{names[k % 2]},{parts[k // 20]},{site}")
            files.append(f"{name}.png,cine,yes,,{name}")
    files += ["x,still,no,one frame,", "y,damaged,no,secret is cut off,"]
    Path(folder, "files.csv").write_text("\n".join(["path,kind,used,reason,case_id", *files]))
    Path(folder, "manifest.csv").write_text("\n".join(["file,case_id,group_id,study_id,label,split,site", *rows]))
    return Path(folder, "manifest.csv")


@pytest.mark.slow
@pytest.mark.exhaustive
def test_export_pooling_calibration_and_other_data(medvid, checklist, refused, monkeypatch):
    monkeypatch.setattr("medvid.evaluation.analysis.calibration.RESAMPLES", 50)
    ours, theirs = (
        hospital("ours", ("absent", "as"), ("train", "val", "test")),
        hospital("theirs", ("absent", "ill"), ("test",)),
    )
    medvid(*SMALL, "--data", ours, "train.epochs=6", "train.evaluate_every=6", "metrics=[brier]", "--out", "run")
    medvid("calibrate", "run")
    medvid("evaluate", "run/calibrated.safetensors", "--by", "site", "--out", "run/a")
    medvid("evaluate", "run", "--data", shutil.copytree("ours", "moved"), "--split", "val", "--out", "run/b")
    assert checklist("claim")["33"] == "not stated"
    medvid("evaluate", "run", "--data", theirs, "evaluate.map=[ill:as]", "--by", "site", "--out", "external")
    claim, tripod = (checklist(name, "--evaluation", "external") for name in ("claim", "tripod"))
    assert "Of 122 exported files, 120 were taken.<br>1 excluded: still, one frame" in claim["8"]
    assert "test: 40 videos of 20 patients" in claim["19"]
    assert claim["20"] == "Disjoint by patient."
    assert "pooled by mean" in claim["22"]
    result = json.loads(Path("external/summary.json").read_text("utf-8"))["results"]["brier"]
    assert re.search(rf"20 of 20 studies .* {result:.3f} \(.* to .*as = ill", claim["33"])
    assert "north: 18 patients; 1 group of fewer than 10" in claim["36"]
    assert "NOT independent: the model was trained on 40" in claim["37"]
    chosen = re.findall(r'"validation",\s*"threshold": ([\d.]+)', Path("run/a/summary.json").read_text("utf-8"))
    assert len(chosen) == 2  # the two rules may give the same threshold, which is then listed once
    assert claim["38"].count("sensitivity") == len(set(chosen))  # not the best possible one
    assert "20 validation cases" in tripod["12f"]
    assert "not stated" not in [tripod[number] for number in ("12d", "20c", "23b", "24")]

    assert re.search(r"evaluation 3 [^<]*cases\), uncalibrated: ECE [^<]* slope", tripod["23a"])
    assert "NOT independent" not in claim["38"]
    medvid("evaluate", "run/calibrated.safetensors", "--split", "val", "--out", "seen")
    assert "NOT independent" in checklist("claim", "--evaluation", "seen")["38"]

    medvid("cardiobench", "run/a", "TMED2/AS")
    fit = json.loads(Path("run/a/summary.json").read_text("utf-8"))["model"]["calibration"][0]
    cut = fit["thresholds"]["as"]["largest Youden index"]
    assert f"{cut:.4g}" in tripod["15"]
    rows = list(read_rows(Path("cardiobench/TMED2/AS/medvid.csv")))
    assert {(row["as_pred"], float(row["prob_as"]) >= cut) for row in rows} == {("0", False), ("1", True)}

    ours.write_text(re.sub(r",(split|train|val|test),", ",", ours.read_text("utf-8")))
    leaky = ("split.group=none", "study.pool=none", "train.max_steps=1", "metrics=[accuracy]")
    medvid(*SMALL, "--data", ours, *leaky, "--weights", "run/model.safetensors", "--out", "next")
    claim = checklist("claim", run="next")
    assert "NOT disjoint" in claim["20"]
    assert "SHA-256" in claim["24"]
    assert "no evaluation of the weights" in refused(
        "report", "next", "--checklist", "claim", "--evaluation", "external"
    )


@pytest.mark.parametrize("ending", [".", ""])
def test_a_unit_conversion_leaves_its_full_stop_to_the_checklist(ending):
    conversion = "In 2 cases, size is converted from mm to cm"
    output = {"classes": {}, "not_scored": {}, "units": [conversion + ending]}
    evaluation = SimpleNamespace(name="external", record={"mapping": {"outputs": {"size": output}}})
    *_, (statement, _file) = describe_mapping(SimpleNamespace(evaluations=[evaluation]))
    assert statement == f"external: {conversion}"
