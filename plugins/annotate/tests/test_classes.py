"""Classes are added, renamed and deleted without changing what the drawings say."""

import numpy as np
import pytest
from PIL import Image

from medvid import open_dataset
from medvid_annotate.classes import delete_class, rename_class
from medvid_annotate.drawings import Drawing, Mark
from medvid_annotate.project import Project
from medvid_annotate.store import Store
from medvid_core.errors import DataError
from medvid_standard.annotated import AnnotatedFolder

SIZE = (16, 24)


def paint(**labels):
    """Return a mask with a label for the left or the right square."""
    mask = np.zeros(SIZE, np.uint8)
    mask[2:8, 2:8], mask[8:14, 14:20] = labels.get("left", 0), labels.get("right", 0)
    return mask


@pytest.fixture
def videos(tmp_path, stand_in):
    (folder := tmp_path / "videos" / "a").mkdir(parents=True)
    for frame in range(5):
        Image.fromarray(np.maximum(paint(left=255, right=255), frame)).save(folder / f"{frame}.png")
    return folder.parent


@pytest.fixture
def project(videos):
    project = Project(videos)
    project.add_class("left")
    return project


def outline_in_a_file(videos):
    shape = '<polygon label="left" points="2,2;8,2;8,8;2,8"/>'
    image = f'<image id="0" name="a/0.png" width="24" height="16">{shape}</image>'
    (videos / "annotations.xml").write_text(f"<annotations><version>1.1</version>{image}</annotations>")


@pytest.mark.parametrize("drawn_in", ["the page", "a file"])
def test_a_new_class_is_unknown_on_earlier_frames(videos, drawn_in):
    if drawn_in == "a file":
        outline_in_a_file(videos)
    project = Project(videos)
    if drawn_in == "the page":
        project.draw("a", 0, Drawing(mask=paint(left=project.add_class("left"))))
    project.spread("a")
    assert open_dataset(project.out).cases[0].model_labelled == (1, 2, 3, 4)

    assert project.add_class("right") == 2
    assert open_dataset(project.out).cases[0].model_labelled == (0, 1, 2, 3, 4)
    project = Project(project.out)
    project.draw("a", 4, Drawing(mask=paint(left=1, right=2)))
    project.spread("a")
    mask, origin = project.mask("a", 0)
    assert (mask.tolist(), origin) == (paint(left=1, right=2).tolist(), "model-labelled")

    delete_class(project, 2)
    mask, origin = project.mask("a", 0)
    assert (mask.tolist(), origin) == (paint(left=1).tolist(), "drawn")
    assert open_dataset(project.out).cases[0].model_labelled == (1, 2, 3)


def test_later_classes_move_up_and_the_old_drawings_are_kept(project):
    project.add_class("right")
    project.draw("a", 0, Drawing(mask=paint(left=1, right=2)))
    project.draw("a", 2, Drawing((Mark(1, points=((4, 4),), positive=(True,)),)))
    project.spread("a")
    before = (project.out / "drawn" / "a" / "000000.json").read_bytes()
    backup = delete_class(project, 1)
    assert (backup / "drawn" / "a" / "000000.json").read_bytes() == before
    again = Project(project.out)
    assert (again.classes, again.keyframes("a"), again.adopt_edits("a")) == (("right",), [0], [])
    assert all(np.array_equal(again.mask("a", frame)[0], paint(right=1)) for frame in range(5))


def test_deleting_the_only_marks_of_a_video_leaves_no_empty_masks(project):
    project.add_class("right")
    project.draw("a", 0, Drawing((Mark(1, mask=paint(left=1) > 0),)))
    project.spread("a")
    delete_class(project, 1)
    assert project.origins("a") == ["unlabelled"] * 5


def test_an_interrupted_deletion_is_finished_by_spreading(project, monkeypatch):
    project.add_class("right")
    project.draw("a", 0, Drawing(mask=paint(left=1, right=2)))
    project.spread("a")
    with monkeypatch.context() as patch:
        patch.setattr(Store, "write_mask", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            delete_class(project, 1)
    with pytest.raises(DataError, match="not finished"):
        open_dataset(project.out)
    again = Project(project.out)
    again.spread("a")
    assert all(np.array_equal(again.mask("a", frame)[0], paint(right=1)) for frame in range(5))


def test_renaming_changes_only_the_name(project):
    project.draw("a", 0, Drawing(mask=paint(left=1)))
    project.spread("a")
    rename_class(project, 1, "nodule")
    assert Project(project.out).is_current("a")
    assert open_dataset(project.out).outputs[0].classes == ("nodule",)
    project.add_class("vessel")
    with pytest.raises(DataError, match="already a class"):
        rename_class(project, 2, "Nodule")


def test_a_class_of_the_users_files_is_changed_there(videos):
    outline_in_a_file(videos)
    project = Project(videos)
    for change in (lambda: rename_class(project, 1, "nodule"), lambda: delete_class(project, 1)):
        with pytest.raises(DataError, match="left comes from your own files"):
            change()


def test_corrections_follow_a_class_that_is_renamed_in_the_users_file(videos):
    outline_in_a_file(videos)
    Project(videos).draw("a", 3, Drawing(mask=paint(right=1)))
    file = videos / "annotations.xml"
    file.write_text(file.read_text("utf-8").replace('"left"', '"Left"'))
    assert Project(videos).classes == ("left",)
    file.write_text(file.read_text("utf-8").replace('"Left"', '"nodule"'))
    project = Project(videos)
    assert project.origins("a")[3] == "model-labelled"
    rename_class(project, 1, "nodule")
    assert project.classes == ("nodule",)
    for frame, wanted in ((0, paint(left=1)), (3, paint(right=1))):
        mask, origin = project.mask("a", frame)
        assert (mask.tolist(), origin) == (wanted.tolist(), "drawn")


def test_ignored_pixels_and_edited_files_outlast_a_new_class(project):
    project.draw("a", 0, Drawing(mask=paint(left=1, right=255)))
    project.draw("a", 3, Drawing(mask=paint(left=1)))
    Image.fromarray(paint(right=1)).save(project.folder.mask_file("a", 3))
    project.add_class("vessel")
    project.spread("a")
    assert project.origins("a") == ["model-labelled"] * 5
    assert np.array_equal(project.mask("a", 0)[0], paint(left=1, right=255))
    delete_class(project, 2)
    assert np.array_equal(project.drawing("a", 0).mask, paint(left=1, right=255))
    assert np.array_equal(project.drawing("a", 3).mask, paint(right=1))


def test_saved_pictures_are_no_video_of_their_own(tmp_path):
    (folder := tmp_path / "videos" / "saved").mkdir(parents=True)
    frames = [Image.fromarray(np.roll(paint(left=255), frame, 1)) for frame in range(5)]
    frames[0].save(folder.parent / "a.gif", save_all=True, append_images=frames[1:])
    frames[4].save(folder / "a_0.png")
    outline_in_a_file(folder.parent)
    file = folder.parent / "annotations.xml"
    file.write_text(file.read_text("utf-8").replace("a/0.png", "a_0.png"))
    project = Project(folder.parent)
    assert {name: project.keyframes(name) for name in project.videos} == {"a": [4]}


def test_other_names_of_a_structure_find_its_class(tmp_path):
    folder = AnnotatedFolder(tmp_path, "videos", classes=["la", "lv"])
    assert folder.match_labels(["Left ventricle", "LA", "needle"]) == {"Left ventricle": 2, "LA": 1, "needle": 0}
