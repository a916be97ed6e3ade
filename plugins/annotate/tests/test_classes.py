"""Classes are added, renamed and deleted without changing what the drawings say."""

import json

import numpy as np
import pytest
from PIL import Image

from medvid import open_dataset
from medvid.cli.main import main
from medvid_annotate import propagation
from medvid_annotate.classes import add_class, delete_class, rename_class
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.editing import adopt_edits, set_drawing
from medvid_annotate.final_masks import list_mask_origins, read_final_mask
from medvid_annotate.indexing import open_project
from medvid_annotate.page.editor import Editor
from medvid_annotate.page.edits import Edit
from medvid_annotate.page.pixels import from_runs
from medvid_annotate.staleness import is_current
from medvid_annotate.store import VideoStore
from medvid_core.data.readers import read_masks
from medvid_core.errors import DataError
from medvid_core.io.tables import read_rows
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
    project = open_project(videos)
    add_class(project, "left")
    return project


def outline_in_a_file(videos):
    shape = '<polygon label="left" points="2,2;8,2;8,8;2,8"/>'
    image = f'<image id="0" name="a/0.png" width="24" height="16">{shape}</image>'
    (videos / "annotations.xml").write_text(f"<annotations><version>1.1</version>{image}</annotations>")


@pytest.mark.parametrize("drawn_in", ["the page", "a file"])
def test_a_new_class_is_unknown_on_earlier_frames(videos, drawn_in):
    if drawn_in == "a file":
        outline_in_a_file(videos)
    project = open_project(videos)
    if drawn_in == "the page":
        set_drawing(project, "a", 0, Drawing(label_map=paint(left=add_class(project, "left"))))
    propagation.propagate_video(project, "a")
    assert open_dataset(project.out).cases[0].model_labelled == (1, 2, 3, 4)

    assert add_class(project, "right") == 2
    (case,) = open_dataset(project.out).cases
    assert (case.unknown_classes, case.model_labelled) == ((2,), (1, 2, 3, 4))
    assert str(case.notes[-1]).startswith("The class right has not been annotated")
    project = open_project(project.out)
    assert is_current(project, "a")
    set_drawing(project, "a", 4, Drawing(label_map=paint(left=1, right=2)))
    (case,) = open_dataset(project.out).cases
    assert (case.unknown_classes, case.labelled) == ((2,), None)  # it joins the masks once it is followed
    assert np.array_equal(read_masks(case.streams["mask"], [4])[0], paint(left=1))
    propagation.propagate_video(project, "a")
    (case,) = open_dataset(project.out).cases
    assert (case.unknown_classes, case.model_labelled) == ((), (0, 1, 2, 3))
    mask, origin = read_final_mask(project, "a", 0)
    assert (mask.tolist(), origin) == (paint(left=1, right=2).tolist(), "model-labelled")

    delete_class(project, 2)
    mask, origin = read_final_mask(project, "a", 0)
    assert (mask.tolist(), origin) == (paint(left=1).tolist(), "drawn")
    assert open_dataset(project.out).cases[0].model_labelled == (1, 2, 3)


def test_a_class_that_is_marked_in_no_frame_is_unknown_until_it_is_said_to_be_absent(project):
    add_class(project, "right")
    set_drawing(project, "a", 0, Drawing((ObjectMark(1, box=(2, 2, 7, 7)),)))
    propagation.propagate_video(project, "a")
    assert open_dataset(project.out).cases[0].unknown_classes == (2,)
    set_drawing(project, "a", 3, Drawing((ObjectMark(2),)))
    propagation.propagate_video(project, "a")
    assert open_dataset(project.out).cases[0].unknown_classes == ()


def test_masks_that_do_not_record_their_unknown_classes_are_written_again(project, stand_in):
    add_class(project, "right")
    set_drawing(project, "a", 0, Drawing((ObjectMark(1, box=(2, 2, 7, 7)),)))
    propagation.propagate_video(project, "a")
    stored = json.loads(project.folder.record_path("a").read_text())
    record = {key: value for key, value in stored.items() if not key.startswith("unknown")}
    project.folder.record_path("a").write_text(json.dumps(record))
    stand_in.seen.clear()
    propagation.propagate_video(open_project(project.out), "a")
    assert (open_dataset(project.out).cases[0].unknown_classes, stand_in.seen) == ((2,), [])


def test_a_new_class_brings_no_object_onto_a_frame_that_was_drawn_without_it(project):
    left, right = (ObjectMark(1, number, paint(**{side: 1}) > 0) for number, side in enumerate(("left", "right"), 1))
    set_drawing(project, "a", 0, Drawing((left, right), paint(left=1, right=1)))
    set_drawing(project, "a", 2, Drawing((left,), paint(left=1)))
    add_class(project, "vessel")
    set_drawing(project, "a", 4, Drawing((ObjectMark(2),)))
    propagation.propagate_video(project, "a")
    assert np.array_equal(read_final_mask(project, "a", 2)[0], paint(left=1))


@pytest.mark.parametrize("tool", ["eraser", "clear", "nothing"])
def test_an_outline_of_the_users_file_comes_back_from_under_another_class(videos, tool):
    outline_in_a_file(videos)
    editor = Editor(open_project(videos))
    editor.add_class("right")
    for each in ("brush", tool):
        editor.edit(Edit(each, 2, [(0, 5), (12, 5)], revision=1), 0, 0)
    assert np.array_equal(from_runs(editor.frame(0, 0)["layers"][0]["runs"], SIZE), paint(left=1))


def test_outlines_that_overlap_in_the_users_file_are_kept_whole(videos):
    outline_in_a_file(videos)
    file = videos / "annotations.xml"
    across = '<polygon label="right" points="0,4;12,4;12,6;0,6" z_order="1"/></image>'
    file.write_text(file.read_text("utf-8").replace("</image>", across))
    editor = Editor(open_project(videos))
    assert from_runs(editor.frame(0, 0)["layers"][0]["runs"], SIZE).sum() == 24
    editor.edit(Edit("nothing", 2), 0, 0)
    assert np.array_equal(read_final_mask(editor.project, "a", 0)[0], paint(left=1))


def test_a_hole_in_an_outline_of_the_users_file_outlasts_a_new_class(videos):
    outline_in_a_file(videos)
    file = videos / "annotations.xml"
    hole = '<polygon label="background" points="4,4;6,4;6,6;4,6" z_order="1"/></image>'
    file.write_text(file.read_text("utf-8").replace("</image>", hole))
    project = open_project(videos)
    before = read_final_mask(project, "a", 0)[0]
    add_class(project, "right")
    assert before.sum() == 32
    assert np.array_equal(read_final_mask(project, "a", 0)[0], before)


def test_the_order_of_two_outlines_is_followed_with_them(project):
    """The stand-in finds the same square for both classes, and is equally sure of both."""
    editor = Editor(project)
    editor.add_class("inner")
    editor.edit(Edit("brush", 1, [(5, 5)], radius=2, revision=1), 0, 0)
    editor.edit(Edit("brush", 2, [(5, 5)], radius=1, revision=1), 0, 0)
    propagation.propagate_video(project, "a")
    assert np.array_equal(read_final_mask(project, "a", 3)[0], paint(left=2))
    delete_class(project, 2)
    assert np.array_equal(read_final_mask(project, "a", 3)[0], paint(left=1))


def test_correcting_a_class_leaves_it_under_the_models_mask_of_another(project):
    add_class(project, "inner")
    set_drawing(project, "a", 0, Drawing(label_map=paint(left=2), hidden_layers=(paint(left=1),)))
    propagation.propagate_video(project, "a")
    editor = Editor(project)
    seen = {label: layer["whole"] for label, layer in enumerate(editor.frame(0, 3)["layers"], 1)}
    editor.edit(Edit("brush", 1, [(20.5, 1.5)], radius=0.5, seen=seen), 0, 3)
    wanted = paint(left=2)
    wanted[1, 20] = 1
    for _ in range(2):
        assert np.array_equal(read_final_mask(project, "a", 3)[0], wanted)
        propagation.propagate_video(project, "a")


def test_a_painted_file_says_nothing_of_a_class_that_nobody_has_looked_for(project):
    set_drawing(project, "a", 0, Drawing(label_map=paint(left=1)))
    propagation.propagate_video(project, "a")
    add_class(project, "right")
    Image.fromarray(paint(right=1)).save(project.folder.mask_path("a", 3))
    propagation.propagate_video(project, "a")
    (case,) = open_dataset(project.out).cases
    assert (case.unknown_classes, case.model_labelled) == ((2,), (1, 2, 4))


def test_a_painted_file_keeps_what_its_picture_covers(project):
    add_class(project, "inner")
    set_drawing(project, "a", 0, Drawing(label_map=paint(left=2), hidden_layers=(paint(left=1),)))
    Image.fromarray(paint(left=2, right=1)).save(project.folder.mask_path("a", 0))
    delete_class(project, 2)
    assert np.array_equal(read_final_mask(project, "a", 0)[0], paint(left=1, right=1))


def test_nothing_here_for_a_new_class_leaves_the_drawn_frames_drawn(project, stand_in):
    for frame in (0, 3):
        set_drawing(project, "a", frame, Drawing(label_map=paint(left=1)))
    propagation.propagate_video(project, "a")
    stand_in.seen.clear()
    editor = Editor(project)
    editor.add_class("right")
    editor.edit(Edit("nothing", 2, revision=1), 0, 0)
    assert editor.save()["summary"] == "1 video: 2 drawn and 3 model-labelled frames."
    assert (open_dataset(project.out).cases[0].unknown_classes, stand_in.seen) == ((), [])
    assert [layer["origin"] for layer in editor.frame(0, 3)["layers"]] == ["drawn", "absent"]


def test_save_counts_the_frames_that_the_users_file_has_drawn(videos):
    outline_in_a_file(videos)
    editor = Editor(open_project(videos))
    assert editor.frame(0, 0)["drawn"]
    assert "1 drawn and 0 model-labelled frames" in editor.save()["summary"]


def test_removing_a_correction_leaves_the_frame_as_the_users_file_has_drawn_it(videos):
    outline_in_a_file(videos)
    file = videos / "annotations.xml"
    other = '<polygon label="right" points="14,8;20,8;20,14;14,14"/></image>'
    file.write_text(file.read_text("utf-8").replace("</image>", other))
    editor = Editor(open_project(videos))
    for tool in ("brush", "clear"):
        editor.edit(Edit(tool, 2, [(0, 5), (12, 5)]), 0, 0)
    mask, origin = read_final_mask(editor.project, "a", 0)
    assert (mask.tolist(), origin) == (paint(left=1, right=2).tolist(), "drawn")


@pytest.mark.slow
def test_a_new_class_is_learnt_and_scored_only_where_someone_has_looked(tmp_path, stand_in, capsys):
    rows = ["case_id,file,group_id,split"]
    for number, part in enumerate(["train"] * 5 + ["val", "test", "test"]):
        (folder := tmp_path / "videos" / f"v{number}").mkdir(parents=True)
        rows.append(f"v{number},v{number},p{number},{part}")
        for frame in range(3):
            noise = np.random.default_rng([number, frame]).integers(0, 120, SIZE, np.uint8)
            Image.fromarray(np.maximum(paint(left=255, right=255), noise)).save(folder / f"{frame}.png")
    (tmp_path / "videos" / "manifest.csv").write_text("\n".join(rows))
    project = open_project(tmp_path / "videos")
    add_class(project, "left")
    for video in project.videos:
        set_drawing(project, video, 0, Drawing(label_map=paint(left=1)))
    add_class(project, "right")
    for video in ("v0", "v6"):
        set_drawing(project, video, 0, Drawing(label_map=paint(left=1, right=2)))
    main(["annotate", str(project.out)])
    main(["data", "check", str(project.out), "--out", str(tmp_path / "check")])
    said = " ".join("".join(capsys.readouterr()).split())
    assert "right has not been annotated" in said
    assert "outlined in only" not in said
    words = ["--model", "unet", "--data", str(project.out), "preset=tiny", "train.max_steps=2"]
    main([*words, "--out", str(tmp_path / "run")])
    scores = {row["case_id"]: row for row in read_rows(tmp_path / "run" / "cases.csv")}
    assert [name for name, row in scores.items() if row["dice/right"] not in ("", "nan")] == ["v6"]
    assert scores["v7"]["dice"] == scores["v7"]["dice/left"]
    main(["evaluate", str(tmp_path / "run"), "--out", str(tmp_path / "scores"), "evaluate.map=[left:-]"])
    assert [row["case_id"] for row in read_rows(tmp_path / "scores" / "cases.csv")] == ["v6"]


def test_later_classes_move_up_and_the_old_drawings_are_kept(project):
    add_class(project, "right")
    set_drawing(project, "a", 0, Drawing(label_map=paint(left=1, right=2)))
    set_drawing(project, "a", 2, Drawing((ObjectMark(1, points=((4, 4),), positive=(True,)),)))
    propagation.propagate_video(project, "a")
    before = (project.out / "drawn" / "a" / "000000.json").read_bytes()
    backup = delete_class(project, 1)
    assert (backup / "drawn" / "a" / "000000.json").read_bytes() == before
    again = open_project(project.out)
    assert (again.classes, again.keyframes("a"), adopt_edits(again, "a")) == (("right",), [0], [])
    assert all(np.array_equal(read_final_mask(again, "a", frame)[0], paint(right=1)) for frame in range(5))


def test_deleting_the_only_marks_of_a_video_leaves_no_empty_masks(project):
    add_class(project, "right")
    set_drawing(project, "a", 0, Drawing((ObjectMark(1, mask=paint(left=1) > 0),)))
    propagation.propagate_video(project, "a")
    delete_class(project, 1)
    assert list_mask_origins(project, "a") == ["unlabelled"] * 5


def test_an_interrupted_deletion_is_finished_by_spreading(project, monkeypatch):
    add_class(project, "right")
    set_drawing(project, "a", 0, Drawing(label_map=paint(left=1, right=2)))
    propagation.propagate_video(project, "a")
    with monkeypatch.context() as patch:
        patch.setattr(VideoStore, "write_mask", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            delete_class(project, 1)
    with pytest.raises(DataError, match="not finished"):
        open_dataset(project.out)
    again = open_project(project.out)
    assert read_final_mask(again, "a", 3) == (
        None,
        "unlabelled",
    )  # its file has the deleted class under the label of the other
    propagation.propagate_video(again, "a")
    assert all(np.array_equal(read_final_mask(again, "a", frame)[0], paint(right=1)) for frame in range(5))


def test_renaming_changes_only_the_name(project):
    set_drawing(project, "a", 0, Drawing(label_map=paint(left=1)))
    propagation.propagate_video(project, "a")
    rename_class(project, 1, "nodule")
    assert is_current(open_project(project.out), "a")
    assert open_dataset(project.out).outputs[0].classes == ("nodule",)
    add_class(project, "vessel")
    with pytest.raises(DataError, match="already a class"):
        rename_class(project, 2, "Nodule")


def test_a_class_of_the_users_files_is_changed_there(videos):
    outline_in_a_file(videos)
    project = open_project(videos)
    for change in (lambda: rename_class(project, 1, "nodule"), lambda: delete_class(project, 1)):
        with pytest.raises(DataError, match="left comes from your own files"):
            change()


def test_corrections_follow_a_class_that_is_renamed_in_the_users_file(videos):
    outline_in_a_file(videos)
    set_drawing(open_project(videos), "a", 3, Drawing(label_map=paint(right=1)))
    file = videos / "annotations.xml"
    file.write_text(file.read_text("utf-8").replace('"left"', '"Left"'))
    assert open_project(videos).classes == ("left",)
    file.write_text(file.read_text("utf-8").replace('"Left"', '"nodule"'))
    project = open_project(videos)
    assert list_mask_origins(project, "a")[3] == "model-labelled"
    rename_class(project, 1, "nodule")
    assert project.classes == ("nodule",)
    for frame, wanted in ((0, paint(left=1)), (3, paint(right=1))):
        mask, origin = read_final_mask(project, "a", frame)
        assert (mask.tolist(), origin) == (wanted.tolist(), "drawn")


def test_ignored_pixels_and_edited_files_outlast_a_new_class(project):
    set_drawing(project, "a", 0, Drawing(label_map=paint(left=1, right=255)))
    set_drawing(project, "a", 3, Drawing(label_map=paint(left=1)))
    Image.fromarray(paint(right=1)).save(project.folder.mask_path("a", 3))
    add_class(project, "vessel")
    propagation.propagate_video(project, "a")
    assert [frame for frame, origin in enumerate(list_mask_origins(project, "a")) if origin == "drawn"] == [0, 3]
    assert np.array_equal(read_final_mask(project, "a", 0)[0], paint(left=1, right=255))
    delete_class(project, 2)
    assert np.array_equal(project.drawing("a", 0).label_map, paint(left=1, right=255))
    assert np.array_equal(project.drawing("a", 3).label_map, paint(right=1))


def test_saved_pictures_are_no_video_of_their_own(tmp_path):
    (folder := tmp_path / "videos" / "saved").mkdir(parents=True)
    frames = [Image.fromarray(np.roll(paint(left=255), frame, 1)) for frame in range(5)]
    frames[0].save(folder.parent / "a.gif", save_all=True, append_images=frames[1:])
    frames[4].save(folder / "a_0.png")
    outline_in_a_file(folder.parent)
    file = folder.parent / "annotations.xml"
    file.write_text(file.read_text("utf-8").replace("a/0.png", "a_0.png"))
    project = open_project(folder.parent)
    assert {name: project.keyframes(name) for name in project.videos} == {"a": [4]}


def test_other_names_of_a_structure_find_its_class(tmp_path):
    folder = AnnotatedFolder(tmp_path, "videos", classes=["la", "lv"])
    assert folder.match_labels(["Left ventricle", "LA", "needle"]) == {"Left ventricle": 2, "LA": 1, "needle": 0}
