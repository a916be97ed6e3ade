"""Whatever predict writes, training reads: as model-labelled masks, except those that people have corrected."""

import shutil

import av
import numpy as np
import pytest
from PIL import Image

from medvid.cohort.index import index_dataset
from medvid.prediction.blocks import FrameBlock
from medvid.runs.flaws import MODEL_LABELLED_NOTE
from medvid.settings.composition import resolve_dataset_config
from medvid_core import OutputSpec, create_model, save_model
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun

ONE, SEVERAL = ("nodule",), ("background", "solid", "cyst")
SIZE, FRAMES = (40, 48), 4
TINY = ("--model", "unet", "preset=tiny", "train.max_steps=1", "evaluate.overlays=0")


def truth(frame, classes):
    """What the model is made to answer; nothing in the last frame."""
    mask = np.zeros(SIZE, np.uint8)
    if frame < FRAMES - 1:
        mask[5:15, 5 + frame : 20] = 1
        mask[20:30, 5:20] = max(1, len(classes) - 1)
    return mask


def write_videos(folder):
    """Two video files, and a folder of frames that count from 1."""
    (folder / "c").mkdir(parents=True)
    pictures = np.random.default_rng(0).integers(0, 255, (3, FRAMES, *SIZE, 3), np.uint8)
    for name, frames in zip("ab", pictures, strict=False):
        with av.open(str(folder / f"{name}.mp4"), "w") as container:
            stream = container.add_stream("mpeg4", rate=12)
            stream.height, stream.width = SIZE
            for frame in frames:
                container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, "rgb24")))
            container.mux(stream.encode())
    for number, frame in enumerate(pictures[2], 1):
        Image.fromarray(frame).save(folder / "c" / f"img{number}.png")


@pytest.fixture(scope="module")
def originals(medvid, tmp_path_factory):
    found = {}
    for classes in (ONE, SEVERAL):
        root = found[classes] = tmp_path_factory.mktemp("predicted")
        write_videos(root / "clips")
        output = OutputSpec(name="mask", task="segmentation", classes=classes)
        save_model(create_model("unet", outputs=(output,), preset="tiny"), root / "m.safetensors")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(FrameBlock, "classes", lambda block, index, c=classes: truth(block.frames[index], c))
            medvid("predict", root / "m.safetensors", root / "clips", "--out", root / "out", "--no-video")
    return found


@pytest.fixture
def project(originals, tmp_path):
    return lambda classes: shutil.copytree(originals[classes], tmp_path / "project")


def opened(path, *settings):
    index = index_dataset(*resolve_dataset_config(registry(), str(path), settings))
    return {case.case_id: case for case in index.cases}, index


def masks_of(case):
    return read_case_masks(case, range(case.frames), SIZE)[0]


def correct(file, mode="P"):
    """Paint a square of class 1, and save as a paint program would."""
    with Image.open(file) as image:
        image.paste(1, (30, 30, 40, 38))
        image.convert(mode).save(file)
        return np.asarray(image)


@pytest.mark.parametrize("classes", [ONE, SEVERAL])
def test_the_folder_is_a_data_set(project, classes):
    root = project(classes)
    cases, index = opened(root / "out")
    assert (list(cases), index.outputs[0].classes, index.notes) == (["a", "b", "c"], classes, ())
    for case in cases.values():
        assert case.model_labelled == (0, 1, 2, 3)
        assert np.array_equal(masks_of(case), [truth(frame, classes) for frame in range(FRAMES)])
    assert not [file for file in (root / "out").rglob("*.*") if b"clips" in file.read_bytes()]


def test_healthy_videos_are_added_to_the_predictions(project):
    root = project(ONE)
    write_videos(root / "out/healthy")
    cases, _ = opened(root / "out", "dataset.classes=[lesion]")
    assert list(cases) == ["a", "b", "c", "healthy/a", "healthy/b", "healthy/c"]
    assert not masks_of(cases["healthy/a"]).any()


@pytest.mark.parametrize("mode", ["P", "RGBA"])
@pytest.mark.parametrize("classes", [ONE, SEVERAL])
def test_only_a_changed_mask_counts_as_drawn(project, classes, mode):
    masks = project(classes) / "out" / "a" / "masks"
    painted = correct(masks / "00001.png", mode)
    with Image.open(masks / "00002.png") as image:
        image.convert(mode).save(masks / "00002.png")
    (masks / "00000.png").unlink()
    case = opened(masks.parents[1])[0]["a"]
    assert (case.labelled, case.model_labelled) == ((1, 2, 3), (2, 3))
    assert np.array_equal(masks_of(case)[1:3], [painted, truth(2, classes)])


def test_a_colour_of_no_class_is_refused(project):
    file = project(SEVERAL) / "out" / "a" / "masks" / "00001.png"
    Image.new("RGB", SIZE[::-1], (200, 0, 0)).save(file)
    with pytest.raises(DataError, match=r"00001.png holds colours of no class"):
        masks_of(opened(file.parents[2])[0]["a"])


def test_videos_elsewhere_are_named_and_known_by_their_content(project, tmp_path):
    root = project(ONE)
    moved = shutil.move(root / "clips", tmp_path / "archive")
    (moved / "a.mp4").rename(moved / "renamed.mp4")
    (moved / "b.mp4").rename(moved / "a.mp4")
    with pytest.raises(DataError, match=r"were not found beside it.*dataset.videos=PATH"):
        opened(root / "out")
    shutil.rmtree(moved / "c")
    cases, index = opened(root / "out", f"dataset.videos={moved}")
    assert cases["a"].streams["video"].paths[0].endswith("renamed.mp4")
    assert (list(cases), list(index.skipped)) == (["a", "b"], ["c"])


@pytest.mark.parametrize("classes", [ONE, SEVERAL])
def test_predictions_of_an_earlier_release(project, classes):
    out = project(classes) / "out"
    for file in out.glob("*/masks/*.png"):
        with Image.open(file) as image:
            image.copy().save(file)
        file.parent.with_suffix(".json").unlink(missing_ok=True)
    cases, index = opened(out)
    assert (index.outputs[0].classes, cases["a"].model_labelled) == (classes, (0, 1, 2, 3))
    assert np.array_equal(masks_of(cases["a"])[0], truth(0, classes))


@pytest.mark.parametrize("classes", [ONE, SEVERAL])
@pytest.mark.parametrize("layout", ["videos", "vos", "vtus", "manifest"])
def test_masks_are_known_in_other_layouts(project, layout, classes):
    root = project(classes)
    data, name = root / "data", "a" if layout in ("videos", "manifest") else "c"
    frames, masks = {
        "videos": ("a.mp4", "a_mask"),
        "manifest": ("a.mp4", "labels"),
        "vos": ("JPEGImages/c", "Annotations/c"),
        "vtus": ("Train/c", "Train_GT/c"),
    }[layout]
    shutil.copytree(root / "out" / name / "masks", data / masks)
    (shutil.copy if name == "a" else shutil.copytree)(root / "clips" / frames.rpartition("/")[2], data / frames)
    if layout == "manifest":
        (data / "manifest.csv").write_text("file,mask\na.mp4,labels\n")
    painted = correct(sorted((data / masks).iterdir())[1])
    settings = [f"dataset.classes=[{','.join(classes)}]"] if layout == "vtus" else []
    cases, index = opened(data, "dataset.mask_sparse=true", *settings)
    assert (index.outputs[0].classes, index.notes) == (classes, ())
    assert (cases[name].labelled, cases[name].model_labelled) == (None, (0, 2, 3))
    assert np.array_equal(masks_of(cases[name]), [truth(0, classes), painted, truth(2, classes), truth(3, classes)])


def test_they_count_from_0_beside_drawn_masks_that_count_from_1(project):
    root = project(ONE)
    for folder in ("a_mask", "b_mask"):
        (root / "clips" / folder).mkdir()
    shutil.copy(root / "out" / "a" / "masks" / "00002.png", root / "clips" / "a_mask")
    Image.fromarray(255 * truth(0, ONE)).save(root / "clips" / "b_mask" / "4.png")
    cases, _ = opened(root / "clips", "dataset.mask_sparse=true")
    assert [(case.labelled, case.model_labelled) for case in cases.values()] == [((2,), (2,)), ((3,), ())]
    assert np.array_equal(masks_of(cases["b"])[3], truth(0, ONE))


def test_classes_are_matched_by_name(project):
    out = project(SEVERAL) / "out"
    for names, table in (("background,cyst,solid", [0, 2, 1]), ("cyst", [0, 0, 1])):
        case = opened(out, f"dataset.classes=[{names}]")[0]["a"]
        assert np.array_equal(masks_of(case)[0], np.array(table)[truth(0, SEVERAL)])
    with pytest.raises(DataError, match=r'Set "dataset.classes=\[background,solid,cyst\]"'):
        opened(out, "dataset.classes=[liver]")


def scored_frames(folder):
    return {row["case_id"]: int(row["scored_frames"]) for row in StoredRun(folder).table()}


@pytest.mark.slow
def test_only_drawn_frames_are_scored(project, medvid, capsys):
    root = project(SEVERAL)
    correct(root / "out" / "b" / "masks" / "00001.png", "RGB")
    medvid("data", "pack", root / "out", "--out", root / "shards")
    assert opened(root / "shards")[0]["b"].model_labelled == (0, 2, 3)
    medvid(*TINY, "--data", root / "out", "--out", root / "run")
    run = StoredRun(root / "run")
    assert (run.splits, scored_frames(run.path)) == ({"train": ["a", "c"], "val": [], "test": ["b"]}, {"b": 1})
    assert run.record["dataset"]["training_masks"] == {"all": 8, "model_labelled": 8}
    page = (root / "run" / "report.html").read_text("utf-8")
    assert "11 of 12 masks are model-labelled" in page
    assert MODEL_LABELLED_NOTE.text not in page
    medvid("evaluate", run.path, "--split", "all", "--out", root / "drawn")
    assert scored_frames(root / "drawn") == {"b": 1}
    capsys.readouterr()
    medvid("evaluate", run.path, "evaluate.model_labelled=true", "--out", root / "all")
    assert scored_frames(root / "all") == {"b": 4}
    assert MODEL_LABELLED_NOTE.text in capsys.readouterr().out


@pytest.mark.slow
def test_without_a_drawn_frame_the_scores_come_with_a_caution(project, medvid):
    root = project(ONE)
    medvid(*TINY, "--data", root / "out", "--out", root / "run")
    assert list(scored_frames(root / "run").values()) == [4]
    assert f"Caution:</strong> {MODEL_LABELLED_NOTE}" in (root / "run" / "report.html").read_text("utf-8")


@pytest.mark.parametrize("clip", ["884001", "harmless"])
@pytest.mark.parametrize(("prefix", "first_mask"), [("884001_", "00000.png"), ("frame_", "frame_1.png")])
def test_masks_do_not_repeat_a_record_number_from_their_frames(medvid, project, clip, prefix, first_mask):
    root = project(ONE)
    folder = (root / "clips/c").rename(root / "clips" / clip)
    for number in range(1, FRAMES + 1):
        (folder / f"img{number}.png").rename(folder / f"{prefix}{number}.png")
    (root / "clips/manifest.csv").write_text(f"file,MRN\n{clip},884001")
    out = root / "concealed"
    words = ["--out", out, "--no-video", "dataset.group_column=MRN"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FrameBlock, "classes", lambda block, index: truth(block.frames[index], ONE))
        medvid("predict", root / "m.safetensors", root / "clips/manifest.csv", *words)
    files = sorted(out.rglob("*.*"))
    telling = [file for file in files if b"884001" in file.read_bytes() or "884001" in str(file.relative_to(out))]
    assert [file.name for file in telling] == (["paths.csv"] if clip == "884001" else [])
    assert min(file.name for file in out.glob("*/masks/*")) == first_mask
    (case,) = opened(out, f"dataset.videos={root / 'clips'}")[0].values()
    assert np.array_equal(masks_of(case), [truth(frame, ONE) for frame in range(FRAMES)])
