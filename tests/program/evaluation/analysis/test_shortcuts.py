"""Columns that predict a label are found in unseen patients; identifiers and chance raise no alarm."""

import json
from dataclasses import asdict, replace

import numpy as np
import pytest
from PIL import Image

from medvid.evaluation.analysis.shortcuts import columns
from medvid.evaluation.analysis.shortcuts.baselines import compare_with_shortcuts, predict_from_column
from medvid.evaluation.analysis.shortcuts.find import find_shortcuts, list_shortcut_warnings
from medvid.evaluation.metric_choice import build_metrics
from medvid_core import Case, OutputSpec, Source
from medvid_core.inference.scored_cases import make_scored_case

LABEL = OutputSpec(name="label", task="classification", classes=("healthy", "ill"))


@pytest.fixture(autouse=True)
def sizes(monkeypatch):
    """The frame size of a case is in its source's options, so that no files are needed."""
    monkeypatch.setattr(columns, "image_size", lambda source: source.options or (64, 64))


def case(patient, target, clip=0, size=None, stratum="", fps=None, **metadata):
    return Case(
        case_id=f"{patient:03}-{clip}",
        group_id=f"p{patient}",
        frames=8,
        fps=fps,
        stratum=stratum,
        streams={"video": Source(reader="video", paths=("a.mp4",), options=size)},
        targets={"label": target},
        metadata={name: str(value) for name, value in metadata.items()},
    )


def two_sites():
    """Of 20 patients a site, 18 are ill at one and 2 at the other."""
    return [case(n, int((n < 20) == (n % 10 > 0)), site="St Secret" if n < 20 else "Hidden Hill") for n in range(40)]


def found(cases, output=LABEL):
    return [shortcut.column for shortcut in find_shortcuts(cases, [output])]


def test_site_is_named_with_its_accuracy_but_not_its_values():
    (shortcut,) = find_shortcuts(two_sites(), [LABEL])
    assert (shortcut.column, shortcut.balanced_accuracy, shortcut.chance) == ("site", pytest.approx(0.9), 0.5)
    (warning,) = list_shortcut_warnings([shortcut])
    assert "site 0.90; guessing 0.50" in warning
    assert "Secret" not in warning + str(asdict(shortcut))


def test_properties_of_the_recording_count():
    assert found([case(n, n % 2, size=(64, 64 + 16 * (n % 2))) for n in range(24)]) == ["frame size"]
    assert found([case(n, int(n < 12), fps=20.0 + n) for n in range(24)]) == ["frame rate"]  # no two are equal


@pytest.mark.parametrize(
    ("task", "classes", "target", "name"),
    [
        ("ordinal", ("0", "1", "2"), lambda n: 2 * (n % 2), "label"),
        ("regression", ("label",), lambda n: 30.0 + 20 * (n % 2) + n / 10, "label"),
        ("regression", ("a", "b"), lambda n: (float(n // 2), float(n % 2) if n else np.nan), "label/b"),
        ("multilabel", ("a", "b"), lambda n: (float(n // 2 % 2), float(n % 2)), "label/b"),
    ],
)
def test_grades_numbers_and_labels(task, classes, target, name):
    output = OutputSpec(name="label", task=task, classes=classes)
    cases = [case(n, target(n), vendor="xy"[n % 2]) for n in range(30)]
    (shortcut,) = find_shortcuts(cases, [output])
    assert (shortcut.column, shortcut.target) == ("vendor", name)
    even, odd = predict_from_column(
        shortcut, cases, [make_scored_case(each, [output], {}) for each in cases[2:4]], [output]
    )
    assert even.predicted["label"].shape == (len(classes) - (task == "ordinal"),)
    assert odd.predicted["label"][-1] > even.predicted["label"][-1] + 0.8


def test_a_column_that_varies_within_patients():
    assert found([case(n, clip, clip, probe="ab"[clip]) for n in range(15) for clip in (0, 1)]) == ["probe"]


def test_identifiers_and_the_annotation_itself_raise_no_alarm():
    """Each of these gives the label away in the patients it was learnt from; the numbers even follow its order."""
    cases = [
        case(n, int(n < 15), clip, stratum=LABEL.classes[n < 15], name=f"n{n}", mrn=1000 + n, esv_ml=n / 2)
        for n in range(30)
        for clip in range(4)
    ]
    assert found(cases) == []
    assert found([replace(each, stratum="north" if each.targets["label"] else "south") for each in cases]) == [
        "stratum"
    ]


def test_too_little_to_judge():
    assert found([]) == found([case(0, 0, site="a"), case(0, 1, 1, site="b")]) == []
    assert found([case(n, 0, site=n % 2) for n in range(20)]) == []
    assert found([case(n, n % 2, site=n % 2) for n in range(4)]) == []


def random_data(seed, numbers=False):
    """Patients with 1 to 6 clips, and six columns that say nothing: of patients and of clips, text and numbers."""
    random, cases = np.random.default_rng(seed), []
    for n in range(random.integers(10, 60)):
        target = random.normal() if numbers else int(random.random() < 0.3)
        own = {"site": f"s{random.integers(3)}", "ward": f"w{random.integers(12)}", "age": random.integers(20, 90)}
        for clip in range(random.integers(1, 7)):
            each = {"probe": f"p{random.integers(2)}", "gain": random.normal(), "note": f"n{random.integers(30)}"}
            cases.append(case(n, target, clip, **own, **each))
    return cases


@pytest.mark.slow
@pytest.mark.parametrize("output", [LABEL, OutputSpec(name="label", task="regression", classes=("label",))])
def test_false_alarms_are_rare(output):
    alarms = [bool(found(random_data(seed, output != LABEL), output)) for seed in range(40)]
    assert sum(alarms) <= 4  # at a rate of 5 %, more occur in one of twenty draws


def test_the_baseline_learns_from_other_folds_only():
    """In the second fold the sites have changed places, so what is learnt from one fold fails on the other."""
    cases = [case(n, n % 2, site=(n + (n >= 20)) % 2) for n in range(40)]
    (shortcut,) = find_shortcuts(two_sites(), [LABEL])
    right = [
        replace(make_scored_case(c, [LABEL], {}), predicted={"label": np.eye(2)[c.targets["label"]]}) for c in cases
    ]
    metrics = build_metrics(["balanced-accuracy"], (LABEL,))
    (rival,) = compare_with_shortcuts([shortcut], cases, [right[:20], right[20:]], [LABEL], metrics, 100)
    assert (rival.value.value, rival.lead.value) == (0, 1)


@pytest.mark.slow
def test_check_report_and_cv_warn_and_name_no_site(medvid, tmp_path, capsys):
    """The site adds 30 to a number that the pictures, mere noise, do not show."""
    random, lines = np.random.default_rng(0), ["file,group_id,site,volume"]
    for n in range(20):
        (tmp_path / "data" / str(n)).mkdir(parents=True)
        for frame in range(2):
            Image.fromarray(random.integers(0, 255, (32, 32), np.uint8)).save(tmp_path / f"data/{n}/{frame}.png")
        lines.append(f"{n},p{n},Zyxwell {n % 2},{40 + 30 * (n % 2) + n / 10}")
    (tmp_path / "data" / "manifest.csv").write_text("\n".join(lines))
    data, out = (tmp_path / "data", "dataset.targets=[volume]"), tmp_path / "out"
    medvid("data", "check", *data, "--out", out / "check")
    brief = ("preset=tiny", "clip.frames=2", "train.max_steps=1", "--folds", 2, "--resamples", 100)
    medvid("cv", "--model", "cnn-mamba", "--data", *data, *brief, "--out", out / "cv")
    printed = capsys.readouterr()
    pages = [(out / name).read_text("utf-8") for name in ("check/check.html", "cv/fold0/report.html", "cv/cv.html")]
    assert all("without looking at the video" in text for text in (printed.out, *pages))
    assert all("True values around" in text for text in (printed.err, *pages[1:]))
    run, pooled = (json.loads((out / "cv" / name).read_text("utf-8")) for name in ("fold0/run.json", "cv.json"))
    assert run["baselines"]["site alone"]["mae"] < 8 < run["results"]["mae"]
    assert pooled["rivals"][0]["lead"]["low"] > 0
    assert run["measurements"][0]["slope"] < 0.2 > pooled["measurements"][0]["slope"]
    assert "Zyxwell" not in printed.out + printed.err
    assert not [path for path in out.rglob("*") if path.is_file() and b"Zyxwell" in path.read_bytes()]


@pytest.mark.slow
def test_the_labels_of_merged_classes_are_no_shortcut(medvid, tmp_path):
    random, data = np.random.default_rng(0), tmp_path / "data"
    for n in range(24):
        (data / str(n)).mkdir(parents=True)
        for frame in range(2):
            Image.fromarray(random.integers(0, 255, (32, 32), np.uint8)).save(data / f"{n}/{frame}.png")
    (data / "manifest.csv").write_text("file,label\n" + "".join(f"{n},{'abc'[n % 3]}\n" for n in range(24)))
    brief = ("preset=tiny", "clip.frames=2", "train.max_steps=1", "evaluate.overlays=0")
    medvid("--model", "cnn", "--data", data, *brief, "--out", tmp_path / "run")
    medvid("evaluate", tmp_path / "run", "--split", "all", "evaluate.map=[a+b:ab]", "--out", tmp_path / "merged")
    assert "without looking at the video" not in (tmp_path / "merged/evaluation.html").read_text("utf-8")
    rows = "".join(f"{n},{'abc'[n % 3]},{'xxy'[n % 3]}\n" for n in range(24))
    (data / "sites.csv").write_text(f"file,label,stratum\n{rows}")
    with_sites = ("--data", data / "sites.csv", "--split", "all", "evaluate.map=[a+b:ab]")
    medvid("evaluate", tmp_path / "run", *with_sites, "--out", tmp_path / "sites")
    assert "stratum 1.00" in (tmp_path / "sites/evaluation.html").read_text("utf-8")
