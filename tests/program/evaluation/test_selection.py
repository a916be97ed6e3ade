"""Which recordings a model has learnt from is told by what they hold, never by what they are called."""

import csv
import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

QUICK = ("--model", "unet", "preset=tiny", "train.max_steps=1", "evaluate.overlays=0")


def hospital(root: Path, names, seed: int, **columns) -> Path:
    """Write a table of clips of two noisy frames with a mask each; more columns by name of the clip."""
    rng = np.random.default_rng(seed)
    for name in names:
        for kind in ("clips", "masks"):
            (root / kind / name).mkdir(parents=True)
        for t in range(2):
            mask = np.zeros((32, 32), np.uint8)
            mask[8 + t : 20, 10:22] = 255
            Image.fromarray((rng.integers(0, 60, (32, 32)) + 0.6 * mask).astype(np.uint8)).save(
                root / "clips" / name / f"{t}.png"
            )
            Image.fromarray(mask).save(root / "masks" / name / f"{t}.png")
    write_table(root, {name: name for name in names}, **columns)
    return root


def write_table(root: Path, names: dict[str, str], **columns) -> None:
    """Write the table: case id → folder."""
    lines = [",".join(["case_id", "file", "mask", *columns])]
    for case, folder in names.items():
        lines.append(",".join([case, f"clips/{folder}", f"masks/{folder}", *(c[case] for c in columns.values())]))
    (root / "manifest.csv").write_text("\n".join(lines))


def record(folder: Path) -> dict:
    return json.loads((folder / "summary.json").read_text("utf-8"))


def ids(folder: Path) -> list[str]:
    return [row["case_id"] for row in csv.DictReader((folder / "cases.csv").open())]


@pytest.fixture(scope="module")
def trained(medvid, tmp_path_factory) -> Path:
    """A run on eight clips of four patients, two each."""
    home = tmp_path_factory.mktemp("first")
    names = [f"patient{n:02}" for n in range(1, 9)]
    groups = {name: f"id{(number // 2)}" for number, name in enumerate(names)}
    hospital(home / "data", names, 0, group_id=groups)
    medvid(*QUICK, "--data", home / "data", "--out", home / "run")
    return home


@pytest.mark.slow
def test_another_hospitals_patient_of_the_same_name_is_somebody_else(medvid, trained, tmp_path, capsys):
    other = hospital(tmp_path / "other", ["patient01", "patient02", "x", "y"], 1)
    medvid("evaluate", trained / "run", "--data", other, "--out", tmp_path / "e")
    assert ids(tmp_path / "e") == ["patient01", "patient02", "x", "y"]
    assert record(tmp_path / "e")["dataset"]["learnt_by_the_run"] == []
    assert "trained" not in capsys.readouterr().err


@pytest.mark.slow
def test_recordings_the_model_has_learnt_from_are_known_under_any_name(medvid, refused, trained, tmp_path, capsys):
    splits = json.loads((trained / "run" / "splits.json").read_text("utf-8"))
    other = hospital(tmp_path / "other", ["a", "b", "c"], 1)
    shutil.copytree(trained / "data" / "clips" / splits["train"][0], other / "clips" / "z")
    shutil.copytree(trained / "data" / "masks" / splits["train"][0], other / "masks" / "z")
    write_table(other, {name: name for name in "abcz"})
    medvid("evaluate", trained / "run", "--data", other, "--out", tmp_path / "e")
    assert ids(tmp_path / "e") == ["a", "b", "c"]
    assert (record(tmp_path / "e")["dataset"]["learnt_by_the_run"], record(tmp_path / "e")["flaws"]) == ([], {})
    assert "note     1 case(s) are excluded, as the model" in capsys.readouterr().err
    medvid("evaluate", trained / "run", "--data", other, "split.keep_shared=true", "--out", tmp_path / "kept")
    assert ids(tmp_path / "kept") == ["a", "b", "c", "z"]
    assert record(tmp_path / "kept")["dataset"]["learnt_by_the_run"] == ["z"]
    assert list(record(tmp_path / "kept")["flaws"]) == ["learnt_before"]
    write_table(other, {"z": "z"})
    assert refused("evaluate", trained / "run", "--data", other, "--out", tmp_path / "f") == (
        f"{trained / 'run'} was trained or validated on every one of these recordings, on copies of them, or on "
        "their patients: the result would be too optimistic. Score other data (--data), or these anyway "
        "(--split all)."
    )
    medvid("evaluate", trained / "run", "--data", other, "--out", tmp_path / "f", "--split", "all")


def test_new_recordings_of_a_patient_the_model_has_learnt_from_are_left_out(medvid, trained, tmp_path, capsys):
    """By the id of the patient; a result on them is better than one on strangers."""
    splits = json.loads((trained / "run" / "splits.json").read_text("utf-8"))
    groups = {name: f"id{(int(name[-1]) - 1) // 2}" for name in splits["train"]}
    other = hospital(tmp_path / "other", "pqr", 1, group_id={"p": groups[splits["train"][0]], "q": "new", "r": "r"})
    medvid("evaluate", trained / "run", "--data", other, "split.same_ids=true", "--out", tmp_path / "e")
    assert ids(tmp_path / "e") == ["q", "r"]
    assert "their patients: p. " in capsys.readouterr().err


@pytest.mark.slow
def test_data_that_hold_a_few_of_the_runs_recordings_are_others(medvid, trained, tmp_path, capsys):
    """An archive that has grown since, and one new clip beside a copy: all are scored that were not learnt from."""
    splits = json.loads((trained / "run" / "splits.json").read_text("utf-8"))
    archive = hospital(tmp_path / "archive", [f"new{number}" for number in range(9)], 1)
    for kind in ("clips", "masks"):
        shutil.copytree(trained / "data" / kind, archive / kind, dirs_exist_ok=True)
    own = [name for part in splits.values() for name in part]
    write_table(archive, {name: name for name in [*own, *(f"new{number}" for number in range(9))]})
    medvid("evaluate", trained / "run", "--data", archive, "--out", tmp_path / "e")
    assert ids(tmp_path / "e") == [*splits["test"], *(f"new{number}" for number in range(9))]
    # the name of a trained case, on another recording, means nothing
    write_table(archive, {"x": splits["train"][0], splits["train"][1]: "new0"})
    medvid("evaluate", trained / "run", "--data", archive, "--out", tmp_path / "f")
    assert ids(tmp_path / "f") == [splits["train"][1]]
    # mostly training recordings, and none of the test
    write_table(archive, {name: name for name in [*splits["train"], "new0"]})
    medvid("evaluate", trained / "run", "--data", archive, "--out", tmp_path / "g")
    assert ids(tmp_path / "g") == ["new0"]


@pytest.mark.slow
def test_fine_tuning_on_a_given_split_tests_only_new_patients(medvid, refused, trained, tmp_path):
    learnt = json.loads((trained / "run" / "splits.json").read_text("utf-8"))["train"][0]
    groups = {"a": "A", "b": "B", "c": "C", "again": "C", "old": f"id{(int(learnt[-1]) - 1) // 2}"}
    parts = {"a": "train", "b": "val", "c": "test", "again": "train", "old": "test"}
    data = hospital(tmp_path / "data", groups, 1, group_id=groups, split=parts)
    words = (*QUICK, "--data", data, "--weights", trained / "run", "split.same_ids=true", "--out")
    medvid(*words, tmp_path / "run")
    run = json.loads((tmp_path / "run" / "run.json").read_text("utf-8"))
    assert (ids(tmp_path / "run"), run["dataset"]["shared"], run["flaws"]) == (["c"], ["again", "old"], {})
    medvid(*words, tmp_path / "kept", "split.keep_shared=true")
    flaws = json.loads((tmp_path / "kept" / "run.json").read_text("utf-8"))["flaws"]
    assert (ids(tmp_path / "kept"), sorted(flaws)) == (["c", "old"], ["learnt_before", "straddling"])
    write_table(data, {name: name for name in ("a", "b", "old")}, group_id=groups, split=parts)
    assert refused(*words, tmp_path / "none").startswith("No patient can be tested")


def test_test_cases_are_found_under_new_names(medvid, trained, tmp_path):
    """The run's own data, renamed and elsewhere, are divided as when it was trained."""
    splits = json.loads((trained / "run" / "splits.json").read_text("utf-8"))
    copy = shutil.copytree(trained / "data", tmp_path / "copy")
    names = {f"case{name[-1]}": name for part in splits.values() for name in part}
    write_table(copy, names)
    medvid("evaluate", trained / "run", "--data", copy, "--out", tmp_path / "e")
    assert [names[name] for name in ids(tmp_path / "e")] == splits["test"]


def test_data_at_their_place_are_the_runs_own_though_saved_anew(medvid, trained, tmp_path, capsys):
    """Other bytes, the same names and pictures: no training case becomes a test case."""
    home = shutil.copytree(trained, tmp_path / "home")
    config = home / "run" / "config.yaml"
    config.write_text(config.read_text("utf-8").replace(str(trained), str(home)))
    for path in (home / "data" / "clips").rglob("*.png"):
        Image.open(path).save(path, compress_level=1)
    medvid("evaluate", home / "run", "--out", tmp_path / "e")
    assert ids(tmp_path / "e") == json.loads((home / "run" / "splits.json").read_text("utf-8"))["test"]
    assert re.search(r"note +8 recording.* changed.*: patient01, ", capsys.readouterr().err)


@pytest.mark.slow
def test_a_model_without_its_run_does_not_know_whom_it_has_seen(medvid, trained, tmp_path, capsys, assert_mentions):
    file = shutil.copy(trained / "run" / "model.safetensors", tmp_path / "m.safetensors")
    medvid("evaluate", file, "--data", trained / "data", "--out", tmp_path / "e")
    assert_mentions(capsys.readouterr().err, "note", "no record of the recordings", "may be among them")
    medvid(
        "evaluate",
        trained / "run" / "checkpoints" / "best.safetensors",
        "--data",
        trained / "data",
        "--out",
        tmp_path / "f",
    )
    assert ids(tmp_path / "f") == json.loads((trained / "run" / "splits.json").read_text("utf-8"))["test"]


def test_what_a_run_remembers_stays_in_its_folder_and_names_nobody(trained):
    """Hashes with a salt of the run's own, in one file."""
    run = trained / "run"
    memory = json.loads((run / "identities.json").read_text("utf-8"))
    hashes = {each[key] for each in memory["cases"].values() for key in ("patient", "recording")}
    assert len(hashes) == 4 + 8
    assert "id0" not in json.dumps(memory)
    for path in run.rglob("*"):
        if path.is_file() and path.name != "identities.json":
            content = path.read_bytes()
            assert not [text for text in (memory["salt"], *hashes) if text.encode() in content], path
