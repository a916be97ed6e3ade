"""``medvid-run data check``: everything that is wrong with a data set at once, and an exit code for scripts."""

import csv
import shutil

import numpy as np
import pytest
from PIL import Image

from medvid_core.io import files


def save(path, array):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(array).save(path)


@pytest.fixture
def data(tmp_path):
    """Six patients with class 1, one of whom also has class 2."""
    root, rng = tmp_path / "data", np.random.default_rng(0)
    for patient in range(6):
        for frame in range(4):
            mask = np.zeros((40, 60), np.uint8)
            mask[5 + frame : 20, 10 : 30 + patient] = 1
            mask[30:35, 5:9] = 2 * (patient == 5)
            save(root / "Annotations" / f"p{patient}" / f"{frame}.png", mask)
            picture = (rng.integers(0, 60, (40, 60)) + 90 * mask).astype(np.uint8)
            save(root / "JPEGImages" / f"p{patient}" / f"{frame}.jpg", picture)
    return root


@pytest.fixture
def check(medvid, capsys, tmp_path):
    """Check a data set; return the exit code, what is printed, and the page."""

    def run(*words):
        out = tmp_path / "check"
        shutil.rmtree(out, ignore_errors=True)
        code = 0
        try:
            medvid("data", "check", *words, "--out", out)
        except SystemExit as stop:
            code = stop.code
        return code, capsys.readouterr().out, (out / "check.html").read_text("utf-8")

    return run


def test_sound_data(check, data, tmp_path):
    code, text, page = check(data)
    assert code == 0
    assert "Training is safe." in text
    assert "  cases       6 of 6 patients\n" in text
    assert "  mask    class2      1         1   16.7 %   0.1 %\n" in text
    assert page.count("<img") == 6
    rows = list(csv.DictReader((tmp_path / "check" / "cases.csv").open()))
    assert rows[5]["classes"] == "mask: class1; mask: class2"


def test_every_fault_is_named_at_once(check, data):
    """A damaged frame, a mask of another size, empty masks, a copy under another patient."""
    broken = data / "JPEGImages" / "p0" / "3.jpg"
    broken.write_bytes(broken.read_bytes()[:300])
    save(data / "Annotations" / "p1" / "1.png", np.zeros((50, 50), np.uint8))
    for frame in range(4):
        save(data / "Annotations" / "p2" / f"{frame}.png", np.zeros((40, 60), np.uint8))
    for kind in ("JPEGImages", "Annotations"):
        shutil.copytree(data / kind / "p3", data / kind / "copy")
    code, text, page = check(data)
    assert code == 1
    problems = text.partition("problems: ")[2].partition("good to know")[0]
    assert f"p0: The image {broken} cannot be read" in problems
    assert "p1: The mask" in problems
    assert "50x50 pixels while frame 1 of its video is 60x40" in problems
    assert "p3 and copy are the same recording" in text or "copy and p3 are the same recording" in text
    assert "masks are empty in 1 case: p2" in text
    assert "50x50 pixels" in page


def test_faults_that_stop_a_training_are_told_together(check, refused, data, tmp_path):
    for patient in ("p2", "p4"):
        save(data / "Annotations" / patient / "9.png", np.zeros((40, 60), np.uint8))
    code, text, _ = check(data)
    said = refused("--model", "unet", "--data", data, "--out", tmp_path / "run")
    assert code == 1
    for told in (text, said):
        assert "There are 2 faults in the data:" in told
        assert all(f"{patient}: 1 of 5 masks match none of the 4 frames" in told for patient in ("p2", "p4"))


def test_plain_videos_can_only_be_predicted_on(check, data):
    assert "is only a part of a data set (vos)" in check(data / "JPEGImages")[1]
    code, text, page = check((data / "JPEGImages").rename(data / "frames"))
    assert code == 1
    assert "No data set knows the layout" in text
    assert "You can predict on these videos." in text
    assert page.count("<img") == 6
    assert "three frames" not in text
    assert "three frames of each video" in check(data / "frames", "--quick")[1]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_part_without_annotation_is_refused_as_in_training(check, refused, data, tmp_path):
    rows = [f"JPEGImages/p{patient},{'' if patient == 5 else patient % 2}" for patient in range(6)]
    parts = ("train",) * 4 + ("test", "val")
    table = data / "manifest.csv"
    table.write_text("\n".join(["file,label,split", *map(",".join, zip(rows, parts, strict=True))]))
    told = "None of the 1 val case(s) is annotated for label"
    code, text, _ = check(table)
    assert code == 1
    assert told in text
    assert told in refused("--model", "cnn-mamba", "--data", table, "--out", tmp_path / "run")


def test_tables_of_a_run_are_not_overwritten(refused, data, tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "cases.csv").touch()
    assert "holds something else" in refused("data", "check", data, "--out", tmp_path / "run")


def test_a_check_that_was_killed_can_be_repeated(medvid, data, tmp_path, monkeypatch):
    def killed(path, _):
        (path.parent / f".medvid-{files.hash_host()}-0123abcd").mkdir()
        raise KeyboardInterrupt

    words = ("data", "check", data, "--out", tmp_path / "check")
    with monkeypatch.context() as once, pytest.raises(SystemExit, match="130"):  # noqa: PT012
        once.setattr("medvid_standard.tools.check.page.write_text", killed)
        medvid(*words)
    medvid(*words)
    assert sorted(path.name for path in (tmp_path / "check").iterdir()) == ["cases.csv", "check.html"]


def test_the_page_is_not_written_among_the_data(refused, data, monkeypatch):
    """The next check, or a training, would take it for a class."""
    monkeypatch.chdir(data)
    assert refused("data", "check", ".") == (
        "check-data would lie among the data. Choose a folder elsewhere with --out."
    )


@pytest.mark.posix
def test_names_cannot_steer_the_terminal(check, data):
    for kind in ("JPEGImages", "Annotations"):
        (data / kind / "p2").rename(data / kind / "p\x1b[2J")
    (data / "JPEGImages" / "p\x1b[2J" / "1.jpg").write_bytes(b"")
    _, text, page = check(data)
    assert "p\\x1b[2J: The image" in text
    assert "\x1b" not in text + page


def test_what_is_no_data_set_is_refused(refused, tmp_path):
    (tmp_path / "note.txt").write_text("?")
    assert "No data set knows the layout" in refused("data", "check", tmp_path)


def test_black_frames_short_clips_and_copied_masks_are_not_safe(check, data):
    save(data / "JPEGImages" / "p0" / "2.jpg", np.zeros((40, 60), np.uint8))
    for frame in (1, 2, 3):
        shutil.copy(data / "Annotations" / "p1" / "0.png", data / "Annotations" / "p1" / f"{frame}.png")
        (data / "Annotations" / "p2" / f"{frame}.png").unlink()
        (data / "JPEGImages" / "p2" / f"{frame}.jpg").unlink()
    code, said, _ = check(data)
    assert "1 case with black frames: p0 (frame 2)" in said
    assert "1 case, the masks are identical although the frames differ: p1." in said
    assert "1 very short clip, where 4 frames are usual: p2 (1 frame)" in said
    assert (code, "is safe" in said) == (0, False)


def test_masks_that_are_copied_to_another_patient_are_not_safe(check, data):
    shutil.copytree(data / "Annotations" / "p1", data / "Annotations" / "p2", dirs_exist_ok=True)
    said = check(data)[1]
    assert "have identical masks" in said
    assert "is safe" not in said


def test_the_frames_of_each_class_are_counted(check, data):
    rows = "".join(f"JPEGImages/p{patient},0-2:open;3-3:shut\n" for patient in range(6))
    (data / "frames.csv").write_text(f"file,frame_labels\n{rows}")
    rows = [line.split() for line in check(data / "frames.csv")[1].splitlines()]
    assert {row[1]: row[-1] for row in rows if len(row) == 5 and row[1] in ("open", "shut")} == {
        "open": "18",
        "shut": "6",
    }


def test_the_check_of_another_folder_of_the_same_name_is_kept(medvid, data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in (data, shutil.copytree(data, tmp_path / "other" / "data"), data):
        medvid("data", "check", folder, "--quick")
    assert sorted(path.name for path in tmp_path.glob("check-*")) == ["check-data", "check-data-2"]
