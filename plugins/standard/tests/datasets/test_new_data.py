"""Data that a trained model meets are read by their own evidence, and are then matched to the model."""

import json
import shutil

import av
import nibabel
import numpy as np
import pytest
from PIL import Image

from medvid import clips, open_dataset
from medvid.evaluation.exchanged import warn_of_exchanged_classes
from medvid.evaluation.plan import plan_evaluation
from medvid.prediction.predictor import Predictor
from medvid.prediction.videos import find_videos
from medvid_core import OutputSpec, create_model, save_model
from medvid_core.data.readers import read_masks
from medvid_core.errors import ConfigError
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.tasks.scored_case import ScoredCase

RANDOM = np.random.default_rng(0)
LESION = OutputSpec(name="mask", task="segmentation", classes=("cyst",))
TWO = OutputSpec(name="mask", task="segmentation", classes=("background", "cyst", "vein"))
LABEL = OutputSpec(name="label", task="classification", classes=("normal", "ill"))
LAYOUTS = {
    "videos": ("@.mkv", "@_mask.mkv"),
    "label": ("@.mkv", "@-label.mkv"),
    "seg": ("site/@.mkv", "site/@_Seg/#.png"),
    "gt": ("@.nii.gz", "@_gt.nii.gz"),
    "vos": ("JPEGImages/@/#.png", "Annotations/@/#.png"),
    "vtus": ("Test/@/#.png", "Test_GT/@/#.png"),
    "buv": ("rawframes/@/#.png", "masks/@/#.png"),
    "polyps": ("Frame/@/#.png", "GT/@/#.png"),
    "ovarian": ("@/#_frame.png", "@/#_mask.png"),
}


def write(path, frames=None):
    """Write three frames, by default of noise; ``#`` in the name stands for the number of a picture."""
    frames = RANDOM.integers(20, 200, (3, 32, 32), np.uint8) if frames is None else frames
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".png":
        for number, frame in enumerate(frames):
            Image.fromarray(frame).save(path.with_name(path.name.replace("#", str(number))))
    elif path.suffix == ".gz":
        nibabel.save(nibabel.Nifti1Image(frames.T, np.eye(4)), path)
    else:
        with av.open(str(path), "w") as file:
            stream = file.add_stream("ffv1", rate=25)
            stream.height, stream.width, stream.pix_fmt = 32, 32, "gray"
            for frame in frames:
                file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
            file.mux(stream.encode())


def write_masked(root, values, layout="videos", name="a"):
    """Write a video whose first mask has a stripe for each value; its other masks are empty."""
    masks = np.zeros((3, 32, 32), np.uint8)
    for place, value in enumerate(values, 1):
        masks[0, 4 * place : 4 * place + 4, 4:20] = value
    for pattern, frames in zip(LAYOUTS[layout], (None, masks), strict=True):
        write(root / pattern.replace("@", name), frames)


def name_stripes(plan, count):
    names = dict(enumerate(plan.outputs[0].mask_classes))
    return [names.get(value) for value in read_masks(plan.cases[0].streams["mask"], [0])[0, 4::4, 8][:count]]


@pytest.fixture
def new(tmp_path):
    return tmp_path / "new"


@pytest.fixture
def load(tmp_path):
    """Return a model whose run has some ``dataset.…`` settings."""

    def load_run(output, name, **settings):
        (run := tmp_path / "run").mkdir(exist_ok=True)
        model = "unet" if output.task == "segmentation" else "cnn-mamba"
        save_model(create_model(model, outputs=(output,), preset="tiny"), run / "model.safetensors")
        (run / "config.yaml").write_text(
            json.dumps({"model": {"name": model}, "dataset": {"name": name, "root": str(run), **settings}})
        )
        return Predictor.load(run / "model.safetensors")

    return load_run


@pytest.fixture
def plan(load, new):
    return lambda output, name, *words, **run: plan_evaluation(
        load(output, name, **run).stored, str(new), None, words, ()
    )


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize(
    ("output", "values", "names"), [(TWO, [2], ["vein"]), (TWO, [0], ["background"]), (LESION, [1], ["cyst"])]
)
def test_masks_in_any_layout_get_the_models_classes(plan, new, layout, output, values, names):
    write_masked(new, values, layout)
    write(new / LAYOUTS[layout][0].replace("@", "bare"))
    names_its_classes = layout in ("vtus", "buv", "polyps", "ovarian")  # unless the run has renamed them
    found = plan(output, layout if names_its_classes else "videos", classes=output.classes, mask_sparse=True)
    assert (found.outputs, name_stripes(found, 1), found.cases[0].mask_count) == ((output,), names, 3)
    assert "masks are scored as frames without the object" in str(found.notes)
    assert "bare: no mask" in str(found.notes) or found.cases[1].mask_count == 0


@pytest.mark.parametrize(
    ("output", "of_run", "values", "names", "note"),
    [
        (TWO, {"mask_values": [0, 200, 100]}, [100], ["vein"], "dataset.mask_values=[0,200,100]"),
        (TWO, {"mask_values": [0, 200, 100]}, [1, 2], ["cyst", "vein"], "dataset.classes=[background,cyst,vein]"),
        (TWO, {}, [128, 255], ["cyst", "vein"], "dataset.mask_values=[0,128,255]"),
        (TWO, {}, [1, 3], ["cyst", "background"], "class3"),
        (TWO, {"mask_ignore": 255}, [2, 255], ["vein", None], "dataset.mask_ignore=255"),
        (LESION, {"mask_ignore": 255}, [255], ["cyst"], ""),
        (LESION, {"mask_values": [255, 0]}, [255], ["cyst"], ""),
        (LESION, {"mask_values": [0, 1]}, [255], ["cyst"], ""),
        (LESION, {"mask_nonzero": True}, [1, 2], ["cyst", "cyst"], "dataset.mask_nonzero=true"),
    ],
)
def test_the_runs_mask_values_hold_only_if_they_fit(plan, new, output, of_run, values, names, note):
    write_masked(new, values)
    found = plan(output, "videos", **of_run)
    assert name_stripes(found, len(values)) == names
    assert note in str(found.notes)


def test_the_user_decides_what_masks_leave_open(plan, new):
    write_masked(new, [255])
    with pytest.raises(ConfigError, match="no class in common"):
        plan(TWO, "videos")
    assert name_stripes(plan(TWO, "videos", "evaluate.map=[foreground:vein]"), 1) == ["vein"]
    assert name_stripes(plan(TWO, "videos", "dataset.mask_values=[0,9,255]"), 1) == ["vein"]
    assert "set dataset.mask_sparse=true" in str(plan(LESION, "videos").notes)
    assert plan(LESION, "videos", "dataset.mask_sparse=true").cases[0].labelled == (0,)


@pytest.mark.parametrize(("file", "frame"), [("0.png", 0), ("2.png", 1)])
def test_mask_files_count_as_in_the_run_only_if_they_do_not_tell(plan, new, file, frame):
    write(new / "a.mkv")
    write(new / "a_mask" / file, np.zeros((1, 32, 32), np.uint8))
    found = plan(LESION, "videos", mask_first_frame=1)
    assert found.cases[0].labelled == (frame,)
    assert ("mask_first_frame=1" in str(found.notes)) == bool(frame)


@pytest.mark.parametrize("layout", ["label", "seg", "gt"])
def test_training_also_finds_masks_by_their_endings(new, layout):
    write_masked(new, [255], layout)
    assert [case.mask_count for case in open_dataset(new).cases] == [3]


@pytest.mark.parametrize("task", ["classification", "ordinal"])
def test_one_class_is_a_test_set_but_no_training_set(plan, new, task):
    write(new / "ILL" / "a.mkv")
    write(new / "stray.mkv")
    found = plan(OutputSpec(name="label", task=task, classes=LABEL.classes), "class-folders", classes=LABEL.classes)
    assert [case.targets for case in found.cases] == [{"label": 1}]
    assert "excludes stray" in str(found.notes)
    with pytest.raises(ConfigError, match="No data set knows"):
        open_dataset(new)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("manifest.csv", "Site B;;\n\nFile;DX;Age\na.mkv;ILL;3\nb.mkv;other;4\n"),
        ("MANIFEST.CSV", "\ufeffsep=;\r\nFILE;LABEL\r\na.mkv;Ill\r\nb.mkv;other\r\n"),
        ("Manifest.tsv", "Our cohort\nFile name\tdx\na.mkv\till \nb.mkv\tother\n"),
        ("manifest.csv", "file|label\na.mkv|ill\nb.mkv|other\n"),
    ],
)
def test_tables_as_people_save_them(plan, new, file, text):
    write(new / "a.mkv")
    write(new / "b.mkv")
    (new / file).write_bytes(text.encode())
    found = plan(LABEL, "manifest", labels=LABEL.classes, label_column="dx", group_column="mrn", covariates=["bmi"])
    assert [case.targets for case in found.cases] == [{"label": 1}]
    assert "The evaluation excludes 1 video: b." in map(str, found.notes)
    assert ("dataset.label_column=dx" in str(found.notes)) == ("dx" in text.lower())


@pytest.mark.parametrize(
    ("task", "classes", "column", "cell", "truth"),
    [
        ("ordinal", ("None", "mild", "severe"), "label", "None", 0),
        ("multilabel", ("a", "b", "c"), "label", "c|a", (1, 0, 1)),
        ("multilabel", ("a", "b"), "label", "|", (0, 0)),
        ("regression", ("lvef",), "EF (%)", "55", (55,)),
        ("frame_classification", ("rest", "move"), "frame_labels", "0-2:Move", (1, 1, 1)),
    ],
)
def test_the_model_says_what_a_table_is_read_for(plan, new, task, classes, column, cell, truth):
    write(new / "a.mkv")
    (new / "manifest.csv").write_text(f"file,{column}\na.mkv,{cell}\n")
    (case,) = plan(OutputSpec(name="own", task=task, classes=classes), "motion-phantom").cases
    assert {**case.targets, **case.frame_targets}["own"] == truth


@pytest.mark.parametrize(
    "shapes", [[], [{"label": "Vein", "shape_type": "polygon", "points": [[2, 2], [20, 2], [2, 20]]}]]
)
def test_annotation_files_name_their_own_classes(plan, new, tmp_path, shapes):
    write(new / "a" / "#.png")
    drawing = {"version": "5", "flags": {}, "shapes": shapes, "imagePath": "0.png", "imageHeight": 32, "imageWidth": 32}
    (new / "a" / "0.json").write_text(json.dumps(drawing))
    (old := tmp_path / "old.json").write_text("{}")
    found = plan(TWO, "annotations", classes=TWO.classes, annotations=str(old), mask_empty="unlabelled")
    assert name_stripes(found, 1) == ["vein" if shapes else "background"]


@pytest.mark.parametrize("names", [("x/a", "x/b", "y/a"), ("x/a", "y/a"), ("a", "x/a", "x/b", "y/a", "y/p/s/a")])
def test_every_video_in_the_folders_of_sites_is_predicted(load, new, names):
    for name in names:
        write(new / f"{name}.mkv")
    model = load(LABEL, "class-folders", classes=LABEL.classes)
    found = find_videos(model.info, new, (), model.stored.home / "config.yaml")
    assert tuple(case.case_id for case in found.cases) == names


@pytest.mark.parametrize(
    ("order", "rules"), [([0, 2, 1], '"evaluate.map=[data/cyst:vein,data/vein:cyst]"'), ([0, 1, 2], "")]
)
def test_exchanged_masks_are_noticed(order, rules):
    row = CaseRow(group_id="a")
    row.pixels = (np.diag([900, 50, 30]) + 2)[order]
    assert [rules in note for note in warn_of_exchanged_classes([row], [TWO])] == [True] * bool(rules)


@pytest.mark.parametrize("task", ["classification", "ordinal", "multilabel", "frame_classification"])
@pytest.mark.parametrize(
    ("truths", "answers", "notes"), [("0011", "1100", 1), ("0001", "1111", 0), ("0000", "1111", 0)]
)
def test_exchanged_labels_are_noticed_but_no_constant_answer(task, truths, answers, notes):
    truths, answers = 3 * truths, 3 * answers
    rows, ids = [CaseRow(group_id=str(patient)) for patient in range(len(truths))], {"case_id": "", "group_id": ""}
    for row, true, answer in zip(rows, map(int, truths), map(int, answers), strict=True):
        predicted = np.eye(2)[answer, int(task == "ordinal") :]
        if task == "frame_classification":
            row.scored = ScoredCase(
                **ids, predicted={"x": np.stack([predicted] * 2)}, true={}, true_frames={"x": np.array([true, np.nan])}
            )
        else:
            row.scored = ScoredCase(
                **ids, predicted={"x": predicted}, true={"x": np.eye(2)[true] if task == "multilabel" else true}
            )
    assert len([*warn_of_exchanged_classes(rows, [OutputSpec(name="x", task=task, classes=("a", "b"))])]) == notes


@pytest.mark.slow
def test_a_copy_is_read_as_in_training_and_healthy_controls_are_scored(medvid, new, tmp_path, capsys):
    for name in "abcde":
        write_masked(tmp_path / "own", [255], name=name)
    words = ("preset=tiny", "train.max_steps=0", "evaluate.overlays=0", "dataset.mask_sparse=true")
    medvid("--model", "unet", "--data", tmp_path / "own", *words, "--out", tmp_path / "run")
    moved = shutil.move(tmp_path / "own", tmp_path / "moved")
    found = plan_evaluation(Predictor.load(tmp_path / "run").stored, str(moved), None, (), ())
    assert (found.is_training_data, found.cases[0].labelled) == (True, (0,))
    write_masked(new, [], "vtus")
    write(new / "Test" / "bare" / "#.png")
    medvid("evaluate", tmp_path / "run", "--data", new, "evaluate.map=[foreground:nodule]")
    assert "1 case without a label or mask to score: bare" in capsys.readouterr().err


def test_clips_of_other_data_keep_their_empty_masks(load, new):
    for name in "abcdef":
        write_masked(new, [1, 2], name=name)
    file = load(TWO, "videos", classes=TWO.classes, mask_sparse=True).stored.file
    with pytest.warns(UserWarning, match="dataset.mask_sparse=true"):
        found = clips(new, file)
    assert (found.outputs, {case.mask_count for case in found.cases}) == ((TWO,), {3})


def test_clips_of_other_data_have_the_models_class_numbers(load, new):
    for folder in ("Ill", "Normal"):
        for name in "abcd":
            write(new / folder / f"{name}.mkv")
    with pytest.warns(UserWarning, match="not the run's own data"):
        cases = clips(new, load(LABEL, "class-folders", classes=LABEL.classes).stored.file).cases
    assert {(case.case_id[0], case.targets["label"]) for case in cases} == {("N", 0), ("I", 1)}
