"""Projects and tables of DeepLabCut and Lightning Pose."""

from types import SimpleNamespace

import av
import numpy as np
import pytest
from PIL import Image

import medvid
from medvid_core import ConfigError, DataError, OutputSpec
from medvid_standard.annotations.deeplabcut_writer import DeepLabCutWriter

HEADER = "scorer,Ann,Ann,Ann,Ann\nbodyparts,wrist,wrist,elbow,elbow\ncoords,x,y,x,y\n"
TABLE = HEADER + "labeled-data/a/img12.png,7.125,8.375,,\nlabeled-data/a/img03.png,5.125,6.375,20.125,21.375\n"
POINTS = [[[5.125, 6.375], [20.125, 21.375]], [[7.125, 8.375], [np.nan, np.nan]]]


def write_folder(root, text=TABLE, name="a", numbers=(3, 7, 12)):
    folder = root / "labeled-data" / name
    folder.mkdir(parents=True)
    for number in numbers:
        Image.fromarray(np.random.default_rng([number, *name.encode()]).integers(0, 255, (32, 32), np.uint8)).save(
            folder / f"img{number:02}.png"
        )
    (folder / "CollectedData_Ann.csv").write_text(text)
    return folder


def open_manifest(root, clip="a.avi", table="labeled-data/a/CollectedData_Ann.csv", **settings):
    with av.open(str(root / "a.avi"), "w") as file:
        stream = file.add_stream("ffv1", rate=25, width=32, height=32, pix_fmt="gray")
        for _ in range(13):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(np.zeros((32, 32), np.uint8), "gray")))
        file.mux(stream.encode())
    (root / "manifest.csv").write_text(f"file,points\n{clip},{table}\n")
    return medvid.open_dataset(root, **settings)


FORMS = {
    "plain": TABLE,
    "windows": TABLE.replace("/", "\\"),
    "three columns": TABLE.replace("/", ",").replace("scorer,", "scorer,,,").replace("s,", "s,,,"),
    "spreadsheet": "Reaching, day 1;;\n\n" + TABLE.replace(",", ";").replace(".1", ",1").replace(".3", ",3"),
    "capitals": TABLE.replace("bodyparts", "Body Parts").replace("coords,x,y,x,y", "COORDS,X,Y,X,Y"),
    "one individual": "individuals,m1,m1,single,single,m2,m2\nbodyparts,wrist,wrist,elbow,elbow,wrist,wrist\n"
    "coords,x,y,x,y,x,y\n" + TABLE.removeprefix(HEADER),
    "visible": "bodyparts,wrist,wrist,elbow,elbow,elbow\ncoords,x,y,x,y,visible\n"
    "img03.png,5.125,6.375,20.125,21.375,2\nimg12.png,7.125,8.375,9,9,1",
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_gives_the_same_points(tmp_path, form):
    for name in "ab":
        write_folder(tmp_path, FORMS[form], name)
    project = medvid.open_dataset(tmp_path)
    assert project.outputs[0].classes == ("wrist", "elbow")
    assert [case.group_id for case in project.cases] == ["a", "b"]
    (note,) = map(str, project.notes)
    assert note.endswith("no table gives them points: labeled-data/a/img07.png, labeled-data/b/img07.png.")
    np.testing.assert_array_equal(project.cases[1].positions("points"), POINTS)
    for clip, frames in (("a.avi", [3, 12]), ("labeled-data/a", [0, 2])):
        np.testing.assert_array_equal(open_manifest(tmp_path, clip).cases[0].positions("points")[frames], POINTS)


def test_one_folder_is_divided_into_blocks_with_a_warning(tmp_path):
    write_folder(tmp_path, HEADER + "".join(f"img{n:02}.png,5,{n + 2},,\n" for n in range(20)), numbers=range(20))
    project = medvid.open_dataset(tmp_path)
    assert len({case.group_id for case in project.cases}) == 10
    assert project.cases[1].points["points"] == {0: ((5, 4),), 1: ((5, 5),)}
    assert "nothing about other subjects" in str(project.notes[0])


def test_views_sizes_and_named_subjects_stay_together(tmp_path):
    for view in ("top", "side"):
        folders = [write_folder(tmp_path, name=f"{session}_{view}") for session in "ab"]
        rows = [f"labeled-data/{folder.name}/img0{n}.png,5,6,7,8\n" for folder in folders for n in (3, 7)]
        (tmp_path / f"CollectedData_{view}.csv").write_text(HEADER + "".join(rows))
    Image.new("L", (20, 20)).save(folders[0] / "img07.png")
    (tmp_path / "cases.csv").write_text("case_id,group_id\nb_top,m\nb_side,m")
    assert sorted(case.group_id for case in medvid.open_dataset(tmp_path).cases) == list("aaamm")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("individuals,m1,m1,m2,m2\n" + TABLE, "several individuals"),
        (TABLE.replace("elbow", "wrist"), "column 4: 'wrist' has a second x"),
        (TABLE.replace("wrist,wrist", "wrist,"), "needs a name"),
        (TABLE.replace("img12", "img13"), "row 4: there is no image"),
        (TABLE.replace("img12", "img03"), "row 5: another row"),
        (TABLE.replace("7.125", "left"), "row 4, column wrist x"),
        (TABLE.replace("7.125", "700"), "outside the image"),
        (HEADER, "give no points"),
    ],
)
def test_bad_tables_are_refused(tmp_path, text, message):
    write_folder(tmp_path, text)
    with pytest.raises(DataError, match=message):
        medvid.open_dataset(tmp_path)


def test_labels_in_hdf5_alone_and_cropped_pictures_are_refused(tmp_path):
    folder = write_folder(tmp_path)
    (folder / "CollectedData_Bo.h5").touch()
    with pytest.raises(DataError, match=r"Bo\.csv is missing"):
        medvid.open_dataset(tmp_path)
    Image.new("L", (24, 24)).save(folder / "img03.png")
    with pytest.raises(DataError, match="cropping"):
        open_manifest(tmp_path)


def test_predictions_are_written_and_read_again(tmp_path):
    model = SimpleNamespace(name="net", outputs=[OutputSpec(name="p", task="points", classes=("wrist",))])
    found = SimpleNamespace(points={"p": np.array([[[5, 6.5]], [[7, 8]]])}, confidence={"p": np.array([[0.9], [0.1]])})
    writer = DeepLabCutWriter(SimpleNamespace(model=model, prepared=False))
    writer.write(SimpleNamespace(folder=tmp_path, prediction=found))
    lines = (tmp_path / "deeplabcut.csv").read_text().splitlines()
    assert lines[:3] == ["scorer,medvid,medvid,medvid", "bodyparts,wrist,wrist,wrist", "coords,x,y,likelihood"]
    (case,) = open_manifest(tmp_path, table="deeplabcut.csv", min_likelihood=0.5).cases
    assert case.points["points"] == {0: ((5, 6.5),)}
    with pytest.raises(ConfigError, match="Leave --format out"):
        DeepLabCutWriter(SimpleNamespace(model=model, prepared=True))


@pytest.mark.parametrize("ending", ["_new", "_test"])
def test_the_tables_that_lightning_pose_only_tests_on_are_the_test(tmp_path, ending):
    for view in ("top", "side"):
        for session, table in (("a", view), ("b", view + ending)):
            folder = write_folder(tmp_path, name=f"{session}_{view}")
            (tmp_path / f"CollectedData_{table}.csv").write_text(f"{HEADER}labeled-data/{folder.name}/img03.png,5,6,,")
    cases = medvid.open_dataset(tmp_path).cases
    assert sorted((case.group_id, case.split) for case in cases) == [("a", "train")] * 2 + [("b", "test")] * 2
