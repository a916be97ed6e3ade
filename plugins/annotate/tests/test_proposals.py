"""A trained model proposes masks for the videos that nobody has drawn on."""

import csv
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid.measuring.mask_quality import Quality
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.blocks import FrameBlock
from medvid_annotate import propagation
from medvid_annotate.classes import add_class, delete_class, rename_class
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.editing import set_drawing
from medvid_annotate.final_masks import read_final_mask
from medvid_annotate.indexing import open_project
from medvid_annotate.page.editor import Editor
from medvid_annotate.reviewing import list_review_frames
from medvid_core.specs import OutputSpec

SIZE = (16, 24)
BRIGHTNESS = {"clear": (255, 255, 255), "faint": (255, 140, 200), "drawn": (255, 255, 255)}


def square(frame):
    mask = np.zeros(SIZE, bool)
    mask[4:10, 2 + frame : 8 + frame] = True
    return mask


def save(path, classes=("background", "square"), task="segmentation", seed=0):
    torch.manual_seed(seed)
    name, output = "unet" if task == "segmentation" else "cnn", "mask" if task == "segmentation" else "label"
    medvid.save_model(medvid.create_model(name, outputs=[OutputSpec(name=output, task=task, classes=classes)]), path)
    return path


@pytest.fixture
def videos(tmp_path, stand_in, monkeypatch):
    """Three videos, and models for which the brightness of a pixel is the probability of their last class."""
    for name, levels in BRIGHTNESS.items():
        (folder := tmp_path / "videos" / name).mkdir(parents=True)
        for frame, level in enumerate(levels):
            Image.fromarray((square(frame) * level + (name == "drawn") * ~square(frame)).astype(np.uint8)).save(
                folder / f"{frame}.png"
            )

    def masks(self, case, windows):
        grey = torch.stack([torch.tensor(np.array(Image.open(path))) for path in case.streams["video"].paths]) / 255
        maps = torch.zeros(case.frames, len(self.info.outputs[0].classes), *SIZE)
        maps[:, 0], maps[:, -1] = 1 - grey, grey
        yield FrameBlock(list(range(case.frames)), maps, torch.eye(3), SIZE)

    monkeypatch.setattr(medvid.Predictor, "masks", masks)
    return tmp_path / "videos"


def annotate(videos, *words):
    main(["annotate", str(videos), *map(str, words)])
    return open_project(videos)


def test_undrawn_videos_get_model_labelled_masks_and_a_rank(videos, tmp_path, capsys):
    project, own = open_project(videos), square(0).astype(np.uint8)
    add_class(project, "Square")
    set_drawing(project, "drawn", 0, Drawing(label_map=own))
    project = annotate(videos, "--model", save(tmp_path / "a.safetensors"))
    assert [bool(project.proposal(name)) for name in BRIGHTNESS] == [True, True, False]
    assert all(np.array_equal(read_final_mask(project, "faint", frame)[0], square(frame)) for frame in range(3))
    cases = {case.case_id: case.model_labelled for case in medvid.open_dataset(project.out).cases}
    assert cases == {"clear": (0, 1, 2), "faint": (0, 1, 2), "drawn": (1, 2)}
    with (project.out / "review-videos.csv").open(encoding="utf-8-sig") as table:
        assert [(row["video"], row["frame"]) for row in csv.DictReader(table)] == [("faint", "1"), ("clear", "0")]
    assert [(each.video, each.frame) for each in list_review_frames(project)] == [("faint", 1)]

    capsys.readouterr()
    annotate(videos, "--model", tmp_path / "a.safetensors")
    assert "masks for 0 more videos" in "".join(capsys.readouterr())
    annotate(videos, "--model", save(tmp_path / "b.safetensors", seed=1))
    assert "masks for 2 more videos" in "".join(capsys.readouterr())


def test_a_correction_changes_only_its_frame_until_the_proposal_is_discarded(videos, tmp_path, stand_in):
    project = annotate(videos, "--model", save(tmp_path / "a.safetensors"))
    assert project.classes == ("square",)
    set_drawing(project, "clear", 0, Drawing(label_map=np.zeros(SIZE, np.uint8)))
    set_drawing(
        project,
        "clear",
        2,
        Drawing((ObjectMark(1, points=((4.0, 4.0),), positive=(False,), mask_to_correct=square(2)),)),
    )
    project = annotate(videos)
    assert [int(read_final_mask(project, "clear", frame)[0].sum()) for frame in range(3)] == [0, 36, 30]
    assert set(stand_in.seen) == {2}

    set_drawing(project, "clear", 0, None)
    propagation.propagate_video(project, "clear")
    assert np.array_equal(read_final_mask(project, "clear", 0)[0], square(0))
    editor = Editor(project)
    assert editor.state("", 0)["proposed"]
    editor.discard_proposal(0)
    assert (editor.state("", 0)["proposed"], editor.state("", 0)["origins"]) == (False, "uup")
    propagation.propagate_video(project, "clear")
    assert set(stand_in.seen) == {0, 1, 2}


def test_classes_are_matched_by_name_and_may_be_deleted(videos, tmp_path, capsys):
    project = open_project(videos)
    for name in ("vessel", "square"):
        add_class(project, name)
    project = annotate(videos, "--model", save(tmp_path / "a.safetensors", ("background", "wall", "square")))
    said = "".join(capsys.readouterr())
    assert "no class for the model's wall" in said
    assert "does not know vessel" in said
    assert np.array_equal(read_final_mask(project, "clear", 1)[0], 2 * square(1))
    delete_class(project, 1)
    assert np.array_equal(read_final_mask(annotate(videos), "clear", 1)[0], square(1))


def test_a_class_that_the_model_does_not_know_is_no_background_in_its_masks(videos, tmp_path):
    project = open_project(videos)
    for name in ("vessel", "square"):
        add_class(project, name)
    project = annotate(videos, "--model", save(tmp_path / "a.safetensors"))
    set_drawing(project, "clear", 0, Drawing(label_map=square(0) * np.uint8(2)))
    set_drawing(project, "faint", 0, Drawing(label_map=square(0) * np.uint8(1)))
    set_drawing(project, "drawn", 0, Drawing((ObjectMark(2, mask=square(0)),)))
    project = annotate(videos)
    cases = {case.case_id: (case.unknown_classes, case.labelled) for case in medvid.open_dataset(project.out).cases}
    assert cases == {"clear": ((), None), "drawn": ((1,), None), "faint": ((), None)}
    assert np.array_equal(read_final_mask(project, "clear", 2)[0], square(2) * 2)
    assert np.array_equal(read_final_mask(project, "faint", 2)[0], square(2) * 1)  # followed from its mark
    delete_class(project, 1)
    assert np.array_equal(read_final_mask(project, "faint", 2)[0], square(2))  # the proposal lay under it


def test_renamed_classes_keep_their_proposals(videos, tmp_path, capsys):
    classes = ("background", "wall", "square")
    project = annotate(videos, "--model", save(tmp_path / "a.safetensors", classes))
    for label, name in ((2, "lesion"), (1, "square")):
        rename_class(project, label, name)
    capsys.readouterr()
    project = annotate(videos, "--model", tmp_path / "a.safetensors")
    assert "masks for 0 more videos" in "".join(capsys.readouterr())
    assert project.classes == ("square", "lesion")
    assert np.array_equal(read_final_mask(project, "clear", 1)[0], square(1) * 2)


@pytest.mark.parametrize("name", ["square", "patch", "lesion"])
def test_another_model_finds_a_class_by_any_name_that_it_has_had(videos, tmp_path, name):
    project = annotate(videos, "--model", save(tmp_path / "a.safetensors", ("background", "wall", "square")))
    for new_name in ("patch", "lesion"):
        rename_class(project, 2, new_name)
    project = annotate(videos, "--model", save(tmp_path / "b.safetensors", ("background", "wall", name), seed=1))
    assert np.array_equal(read_final_mask(project, "clear", 1)[0], square(1) * 2)


def test_a_replaced_frame_ends_the_proposal(videos, tmp_path):
    annotate(videos, "--model", model := save(tmp_path / "a.safetensors"))
    Image.fromarray(square(9).astype(np.uint8) * 255).save(videos / "clear" / "1.png")
    assert np.array_equal(read_final_mask(annotate(videos, "--model", model), "clear", 1)[0], square(9))


@pytest.mark.parametrize(
    ("task", "said"), [("classification", "predicts no masks"), ("segmentation", "but the classes here are nodule")]
)
def test_a_model_that_does_not_fit_gets_a_sentence(videos, tmp_path, capsys, task, said):
    add_class(open_project(videos), "nodule")
    with pytest.raises(SystemExit):
        annotate(videos, "--model", save(tmp_path / "a.safetensors", ("background", "lv", "la"), task))
    assert said in capsys.readouterr().err


def test_the_estimate_of_quality_decides_on_the_caution(videos, tmp_path, monkeypatch, capsys):
    def judged(self, case, windows, masks=medvid.Predictor.masks):
        quality = Quality(0.5, "the model is unsure" if case.case_id == "faint" else "")
        yield replace(next(masks(self, case, windows)), quality=quality, adaptation=Adaptation(steps=("mirrored",)))

    monkeypatch.setattr(medvid.Predictor, "masks", judged)
    monkeypatch.setattr(medvid.Predictor, "unlike", lambda *_: "unlike")
    annotate(videos, "--model", save(tmp_path / "a.safetensors"))
    said = capsys.readouterr().err
    assert "because the model is unsure. This concerns faint.\n" in said
    assert (said.count("mirrored for the model"), said.count("unlike")) == (1, 0)
