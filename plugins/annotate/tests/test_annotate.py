import csv
import errno
import json
import re
import shutil
import tarfile
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
import pydicom
import pytest
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid_annotate import frame_reader, propagation
from medvid_annotate.classes import add_class
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.editing import set_drawing
from medvid_annotate.final_masks import list_mask_origins, read_final_mask
from medvid_annotate.indexing import open_project
from medvid_annotate.model import Sam2Loader
from medvid_annotate.page.editor import Editor
from medvid_annotate.page.edits import Edit
from medvid_annotate.review import select_review_frames
from medvid_annotate.reviewing import list_review_frames
from medvid_annotate.staleness import is_current
from medvid_annotate.store import VideoStore
from medvid_core.data.readers import read_masks
from medvid_core.errors import ConfigError, DataError

FRAMES, SIZE = 12, (32, 48)


def truth(frame, shift=0):
    """Two objects of class 1, of which the lower leaves after frame 7, and one of class 2."""
    mask = np.zeros(SIZE, np.uint8)
    mask[2:8, 2 + frame + shift : 8 + frame + shift] = 1
    mask[12:18, 20 + frame : 26 + frame] = frame <= 7
    mask[22:28, 30 - frame : 36 - frame] = 2
    return mask


def write_frames(folder, shift=0):
    folder.mkdir(parents=True)
    for frame in range(FRAMES):
        Image.fromarray((truth(frame, shift) > 0).astype(np.uint8) * 200).save(folder / f"{frame:03d}.png")


@pytest.fixture
def data(tmp_path):
    """A manifest of three patients, with frame 4 of each drawn."""
    root, rows = tmp_path / "home" / "data", ["case_id,file,mask,group_id,split"]
    for shift, (name, split) in enumerate(zip("abc", ("train", "val", "test"), strict=True)):
        write_frames(root / name, shift)
        (root / f"{name}_mask").mkdir()
        Image.fromarray(truth(4, shift)).save(root / f"{name}_mask" / "004.png")
        rows.append(f"{name},{name},{name}_mask,patient-{name},{split}")
    (root / "manifest.csv").write_text("\n".join(rows))
    return root


SETTINGS = ["dataset.classes=[background,cyst,vein]", "dataset.mask_sparse=true"]


def annotate(data, *words):
    main(["annotate", str(data), *words])
    return data.with_name(f"{data.name}-annotated")


def masks(out, name="a"):
    case = next(case for case in medvid.open_dataset(out).cases if case.case_id == name)
    return case, read_masks(case.streams["mask"], range(case.frames))


def contents(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_sparse_masks_become_a_data_set_that_moves_with_its_videos(data, stand_in, tmp_path):
    before = contents(data)
    annotate(data, *SETTINGS)
    assert contents(data) == before
    shutil.move(tmp_path / "home", tmp_path / "elsewhere")
    out = tmp_path / "elsewhere" / "data-annotated"
    case, found = masks(out)
    assert np.array_equal(found, [truth(frame) for frame in range(FRAMES)])
    assert (case.group_id, case.split, case.drop_model_labels().labelled) == ("patient-a", "train", (4,))
    assert medvid.open_dataset(out).outputs[0].classes == ("background", "cyst", "vein")
    stand_in.seen.clear()
    main(["annotate", str(out)])
    assert stand_in.seen == []
    shutil.move(out, tmp_path / "apart")
    with pytest.raises(DataError, match=r"dataset\.videos=PATH"):
        medvid.open_dataset(tmp_path / "apart")
    assert len(medvid.open_dataset(tmp_path / "apart", videos=str(tmp_path / "elsewhere" / "data")).cases) == 3


@pytest.mark.parametrize("mode", ["P", "RGB"])
def test_an_edited_mask_is_kept_and_only_followed_itself(data, stand_in, mode):
    out = annotate(data, *SETTINGS)
    others, path = contents(out / "masks" / "b"), out / "masks" / "a" / "000009.png"
    with Image.open(path) as image:
        image.putpixel((0, 31), 2)
        image.convert(mode).save(path)
    stand_in.seen.clear()
    annotate(data)
    case, found = masks(out)
    assert case.drop_model_labels().labelled == (4, 9)
    assert np.argwhere(found[9] != truth(9)).tolist() == [[31, 0]]
    assert stand_in.seen == [9, 8, 7, 6, 5, 9, 10, 11]
    assert contents(out / "masks" / "b") == others


def test_a_replaced_frame_is_followed_again_wherever_it_lies(data, stand_in):
    """A folder's fingerprint takes only its first, middle and last frame."""
    out = annotate(data, *SETTINGS)
    others, changed = contents(out / "masks" / "b"), truth(2)
    changed[2:8, 10] = 1
    Image.fromarray((changed > 0).astype(np.uint8) * 200).save(data / "a" / "002.png")
    annotate(data)
    assert np.array_equal(masks(out)[1][2], changed)
    assert contents(out / "masks" / "b") == others


def test_a_mask_copied_from_another_frame_is_a_correction(data, stand_in):
    folder = annotate(data, *SETTINGS) / "masks" / "a"
    shutil.copy(folder / "000008.png", folder / "000009.png")
    case, found = masks(annotate(data))
    assert case.drop_model_labels().labelled == (4, 9)
    assert np.array_equal(found[9], truth(8))


def test_a_stop_at_any_moment_changes_no_result(data, stand_in, tmp_path, monkeypatch):
    whole = contents(annotate(data, *SETTINGS) / "masks" / "a")
    project = open_project(data, tmp_path / "out", settings=SETTINGS)
    stand_in.seen.clear()
    assert not propagation.propagate_video(project, "a", cancelled=lambda: len(stand_in.seen) > 7)
    write = VideoStore.write_mask
    with monkeypatch.context() as patch:
        patch.setattr(
            VideoStore, "write_mask", lambda self, frame, mask: write(self, frame, mask) if frame < 6 else 1 / 0
        )
        with pytest.raises(ZeroDivisionError):
            propagation.propagate_video(project, "a")
    with pytest.raises(DataError, match="not finished"):
        medvid.open_dataset(tmp_path / "out")
    stand_in.seen.clear()
    assert propagation.propagate_video(open_project(tmp_path / "out"), "a")
    assert stand_in.seen == []
    assert contents(tmp_path / "out" / "masks" / "a") == whole


def test_clicks_boxes_and_absence(tmp_path, stand_in):
    write_frames(tmp_path / "videos" / "a")
    project = open_project(tmp_path / "videos")
    label = add_class(project, "cyst")
    clicks = Drawing(
        (ObjectMark(label, 1, points=((6, 4),), positive=(True,)), ObjectMark(label, 2, box=(22, 12, 27, 17)))
    )
    assert np.array_equal(sum(propagation.preview_mask(project, "a", 2, mark) for mark in clicks.marks), truth(2) == 1)
    set_drawing(project, "a", 2, clicks)
    set_drawing(project, "a", 9, Drawing(label_map=np.zeros(SIZE, np.uint8)))
    assert propagation.propagate_video(project, "a")
    assert [frame for frame, origin in enumerate(list_mask_origins(project, "a")) if origin == "drawn"] == [9]
    for frame in range(FRAMES):
        assert np.array_equal(read_final_mask(project, "a", frame)[0], (truth(frame) == 1) & (frame < 9))
    assert (list_review_frames(project)[0].frame, list_review_frames(project)[0].reason[:18]) == (
        8,
        "the object is lost",
    )
    with pytest.raises(DataError, match="a, frame 3: there is no class 2"):
        set_drawing(project, "a", 3, Drawing(label_map=truth(3)))
    for frame in (2, 9):
        set_drawing(project, "a", frame, None)
    assert propagation.propagate_video(project, "a")
    assert set(list_mask_origins(project, "a")) == {"unlabelled"}


def cvat(*shapes):
    labels = "<labels><label><name>cyst</name></label></labels>"
    meta = f"<meta><task><name>a</name><size>{FRAMES}</size><mode>interpolation</mode>{labels}</task></meta>"
    track = f'<track id="0" label="cyst" source="manual">{"".join(shapes)}</track>'
    return f"<annotations><version>1.1</version>{meta}{track}</annotations>"


def square(frame, left, keyframe=1, outside=0):
    points = f"{left},2;{left + 6},2;{left + 6},8;{left},8"
    return f'<polygon frame="{frame}" keyframe="{keyframe}" outside="{outside}" points="{points}" z_order="0"/>'


def test_keyframes_of_cvat_count_and_its_interpolation_does_not(tmp_path, stand_in):
    write_frames(tmp_path / "videos" / "a")
    between = [square(frame, 5, keyframe=0) for frame in range(4, 8)]
    (tmp_path / "videos" / "a.xml").write_text(cvat(square(3, 5), *between, square(8, 5, outside=1)))
    out = annotate(tmp_path / "videos", "--format", "cvat")
    case, found = masks(out)
    assert case.drop_model_labels().labelled == (3, 8)
    for frame in range(FRAMES):
        assert np.array_equal(found[frame, :10], truth(frame)[:10] * (frame < 8))
    assert (out / "export" / "a" / "cvat.xml").read_text("utf-8").count("<mask ") == 8
    with (out / "review.csv").open() as table:
        assert list(csv.DictReader(table)) == []  # a good track is not doubtful


def box(left, top, right, bottom, frame=3, keyframe=1):
    edges = f'xtl="{left}" ytl="{top}" xbr="{right}" ybr="{bottom}"'
    return f'<box frame="{frame}" keyframe="{keyframe}" outside="0" {edges}/>'


def click(x, y):
    return f'<points frame="3" keyframe="1" outside="0" points="{x},{y}"/>'


@pytest.mark.parametrize(
    ("hint", "is_apart"),
    [
        (box(23, 12, 29, 18), True),
        (click(25, 14), True),
        (box(22, 12, 28, 18, 2) + box(23, 12, 29, 18, keyframe=0) + box(24, 12, 30, 18, 4), True),
        (box(2, 0, 16, 11), False),
        (click(7, 4), False),
    ],
)
def test_a_box_or_click_apart_from_the_outlines_is_another_object(tmp_path, stand_in, hint, is_apart):
    write_frames(tmp_path / "videos" / "a")
    second = f'</track><track id="1" label="cyst" source="manual">{hint}'
    (tmp_path / "videos" / "a.xml").write_text(cvat(square(3, 5), second))
    case, found = masks(annotate(tmp_path / "videos"))
    assert (3 in case.model_labelled) == is_apart
    for frame in (3,) if 'keyframe="0"' in hint else (0, 3):
        assert np.array_equal(found[frame], (truth(frame) == 1) & (is_apart or np.arange(32)[:, None] < 10))


@pytest.mark.parametrize(("point", "is_apart"), [([7, 4], False), ([25, 14], True)])
def test_a_prompt_apart_from_the_outlines_is_another_object(tmp_path, stand_in, point, is_apart):
    write_frames(tmp_path / "videos" / "a")
    (tmp_path / "videos" / "a.xml").write_text(cvat(square(3, 5)))
    (tmp_path / "p.json").write_text(json.dumps({"prompts": [{"frame": 3, "class": "cyst", "points": [point]}]}))
    case, found = masks(annotate(tmp_path / "videos", "--prompts", str(tmp_path / "p.json")))
    assert (3 in case.model_labelled, found[3, 14, 25], found[3, 4, 7]) == (is_apart, is_apart, 1)


@pytest.mark.parametrize("tools", [["inside"], ["nothing", "inside"]])
@pytest.mark.parametrize(("point", "origin"), [((8, 4), "drawn"), ((25, 14), "model-labelled")])
def test_a_click_on_the_page_gives_way_to_a_later_outline(tmp_path, stand_in, tools, point, origin):
    write_frames(tmp_path / "videos" / "a")
    editor = Editor(open_project(tmp_path / "videos"))
    editor.add_class("cyst")
    for tool in tools:
        editor.edit(Edit(tool, 1, [point]), 0, 3)
    assert propagation.propagate_video(editor.project, "a")
    (tmp_path / "videos" / "a.xml").write_text(cvat(square(3, 6)))
    project = open_project(tmp_path / "videos")
    assert propagation.propagate_video(project, "a")
    mask, found = read_final_mask(project, "a", 3)
    assert (found, mask[14, 25]) == (origin, origin != "drawn")
    assert mask[2:8, 6:12].all()
    assert mask.sum() == 36 or origin != "drawn"


def test_clicks_start_again_where_an_outline_was_taken_away(tmp_path, stand_in):
    write_frames(tmp_path / "videos" / "a")
    second = f'</track><track id="1" label="cyst" source="manual">{box(23, 12, 29, 18)}'
    (tmp_path / "videos" / "a.xml").write_text(cvat(square(3, 6), second))
    editor = Editor(open_project(tmp_path / "videos"))
    editor.add_class("vein")
    for tool in ("nothing", "inside"):
        editor.edit(Edit(tool, 1, [(8, 4)]), 0, 3)
    assert propagation.propagate_video(editor.project, "a")
    assert np.array_equal(read_final_mask(editor.project, "a", 3)[0][:10], truth(3)[:10])


@pytest.mark.parametrize("place", ["../weights.pt", "./weights.pt"])
def test_the_path_of_weights_is_relative_and_moves_along(data, stand_in, tmp_path, place):
    out = open_project(data, settings=SETTINGS).out
    (out / place).write_bytes(b"weights")
    annotate(data, "--weights", str(out / place))
    assert json.loads((out / "annotated.json").read_text("utf-8"))["model"]["weights"] == place
    assert not any(tmp_path.name.encode() in content for content in contents(out).values())
    shutil.move(tmp_path / "home", tmp_path / "elsewhere")
    project = open_project(tmp_path / "elsewhere" / out.name)
    assert Path(project.tracker.weights) == (project.out / place).resolve()
    assert is_current(project, "a")


def test_an_export_is_corrected_in_the_tool_and_comes_back(tmp_path, stand_in):
    videos = tmp_path / "videos"
    write_frames(videos / "a")
    (videos / "a.xml").write_text(cvat(square(3, 5)))
    out = annotate(videos, "--format", "cvat")
    tree = ElementTree.parse(out / "export" / "a" / "cvat.xml")
    corrected = tree.find("image[@id='9']/mask")
    corrected.attrib.update(source="manual", top="3")
    del corrected.attrib["group_id"]
    tree.write(videos / "corrected.xml")
    case, found = masks(annotate(videos))
    assert case.drop_model_labels().labelled == (3, 9)
    assert np.array_equal(found[9, 1:10], truth(9)[:9])
    for path in videos.glob("*.xml"):
        path.unlink()
    with pytest.raises(SystemExit):
        annotate(videos)
    assert np.array_equal(masks(out)[1], found)


@pytest.mark.parametrize("name", ["coco", "seg-nrrd"])
def test_other_formats_are_written_and_leave_the_data_set_readable(data, stand_in, name):
    out = annotate(data, *SETTINGS, "--format", name)
    assert list((out / "export" / "a").iterdir())
    assert masks(out)[0].drop_model_labels().labelled == (4,)


def test_an_export_that_was_corrected_in_place_is_kept(data, stand_in):
    for _ in range(2):
        out = annotate(data, *SETTINGS, "--format", "cvat")
    path = out / "export" / "a" / "cvat.xml"
    written = path.read_bytes()
    path.write_bytes(corrected := written.replace(b'top="2"', b'top="3"'))
    annotate(data, "--format", "cvat")
    assert [folder.name for folder in out.glob("export-*")] == ["export-changed-1"]
    assert (out / "export-changed-1" / "a" / "cvat.xml").read_bytes() == corrected != written == path.read_bytes()
    assert masks(out)[0].drop_model_labels().labelled == (4,)


def test_an_export_that_failed_halfway_is_no_correction(data, stand_in, refused, monkeypatch):
    def fill_disk(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("medvid_annotate.export.write_json", fill_disk)
        assert "No space" in refused("annotate", data, *SETTINGS, "--format", "cvat")
    out = annotate(data, *SETTINGS, "--format", "cvat")
    assert [folder.name for folder in out.glob("export*")] == ["export"]
    assert (out / "export" / "a" / "cvat.xml").is_file()


@pytest.mark.posix
def test_linked_weights_keep_their_name(tmp_path):
    (tmp_path / "blob").write_bytes(b"weights")
    (link := tmp_path / "model.safetensors").symlink_to("blob")
    tracker = Sam2Loader(str(link), 512)
    assert tracker.weights == str(tmp_path.resolve() / "model.safetensors")
    assert tracker.identity == Sam2Loader(str(tmp_path / "blob"), 512).identity


def test_a_file_of_prompts_names_the_classes(tmp_path, stand_in):
    write_frames(tmp_path / "videos" / "a")
    (tmp_path / "videos" / "manifest.csv").write_text("case_id,file,group_id\na,a,p1\n")
    (tmp_path / "p.json").write_text(json.dumps({"prompts": [{"frame": 5, "class": "vein", "points": [[27, 24]]}]}))
    case, found = masks(annotate(tmp_path / "videos", "--prompts", str(tmp_path / "p.json")))
    assert np.array_equal(found, [truth(frame) == 2 for frame in range(FRAMES)])
    assert (case.group_id, case.model_labelled) == ("p1", tuple(range(FRAMES)))


def test_bad_input_gets_a_sentence_and_loses_nothing(data, stand_in, capsys):
    with pytest.raises(ConfigError, match="outside"):
        open_project(data, data / "out")
    with pytest.raises(ConfigError, match="new or empty folder"):
        open_project(data / "a", data / "b")
    path = annotate(data, *SETTINGS) / "masks" / "a" / "000002.png"
    Image.new("RGB", SIZE[::-1], "red").save(path)
    before = path.read_bytes()
    with pytest.raises(SystemExit):
        annotate(data)
    assert "000002.png, the mask of frame 2, has the colour #ff0000" in capsys.readouterr().err
    assert path.read_bytes() == before
    path.unlink()
    assert np.array_equal(masks(annotate(data))[1][2], truth(2))


def test_frames_are_read_in_rising_blocks_on_the_way_back(data, monkeypatch):
    reads, read = [], frame_reader.read_images
    monkeypatch.setattr(frame_reader, "_BLOCK_BYTES", 5 * 3 * SIZE[0] * SIZE[1])
    monkeypatch.setattr(
        frame_reader, "read_images", lambda source, frames: reads.append(frames) or read(source, frames)
    )
    frames = frame_reader.BufferedFrameReader(
        open_project(data, settings=SETTINGS).videos["a"].case, SIZE, range(11, -1, -1)
    )
    assert all(np.array_equal(frames(n)[..., 0] > 0, truth(n) > 0) for n in range(11, -1, -1))
    assert reads == [[7, 8, 9, 10, 11], [2, 3, 4, 5, 6], [0, 1]]


def test_the_review_list_has_one_frame_for_each_stretch():
    doubts = dict.fromkeys(range(100), (0.1, "")) | dict.fromkeys(range(10, 40), (0.8, "")) | {20: (0.85, "")}
    found = select_review_frames("a", 100, doubts | {70: (0.5, ""), 72: (0.4, "")})
    assert [(each.frame, each.first, each.last) for each in found] == [(20, 10, 39), (70, 65, 75)]


@pytest.mark.slow
def test_real_weights_follow_a_square_and_the_result_trains(data, tmp_path):
    from medvid.hub.published import find_weights
    from medvid_annotate.model import DEFAULT_WEIGHTS
    from medvid_core.models.build import get_model_spec

    if not find_weights([get_model_spec("sam2-video")], type(data)(DEFAULT_WEIGHTS)).is_available:
        pytest.skip(f"{DEFAULT_WEIGHTS} has not been downloaded")
    out = annotate(data, *SETTINGS, "--image-size", "128")
    found, true = masks(out)[1][3:6] == 2, np.array([truth(frame) == 2 for frame in range(3, 6)])
    assert 2 * (found & true).sum() / (found.sum() + true.sum()) > 0.7
    main(["--model", "vivim", "--data", str(out), "--out", str(tmp_path / "run"), "preset=tiny", "train.max_steps=2"])
    assert (tmp_path / "run" / "report.html").is_file()


def test_a_folder_in_format_1_opens_and_continues(stand_in, tmp_path):
    """The archive is never made again. It holds `data`, annotated, after frame 9 of video a was painted on."""
    with tarfile.open(Path(__file__).with_name("stored") / "1.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    wanted = np.array([truth(frame) for frame in range(FRAMES)])
    wanted[9, 30, 40] = 2
    wanted[7, 12:18] = 0  # this object is absent from the nearer drawn frame
    for out in (tmp_path / "data-annotated", None):
        case, found = masks(out or annotate(tmp_path / "data"))
        assert np.array_equal(found, wanted)
        assert (case.group_id, case.split) == ("patient-a", "train")
        assert set(range(FRAMES)) - set(case.model_labelled) == {4, 9}
    assert not stand_in.seen


def test_a_folder_of_a_later_version_is_refused(data, stand_in):
    head = annotate(data, *SETTINGS) / "annotated.json"
    head.write_text(json.dumps(json.loads(head.read_text("utf-8")) | {"format": 99}))
    with pytest.raises(DataError, match="later version of medvid: its format is 99"):
        medvid.open_dataset(head.parent)


def test_only_the_table_of_paths_names_the_patient_of_a_cine(stand_in, tmp_path):
    (data := tmp_path / "data").mkdir()
    cine = pydicom.Dataset()
    cine.set_pixel_data(np.array([truth(frame) > 0 for frame in range(FRAMES)], np.uint8) * 200, "MONOCHROME2", 8)
    cine.SOPClassUID, cine.Modality = pydicom.uid.UltrasoundMultiFrameImageStorage, "US"
    cine.PatientName, cine.PatientID = "Quillfeather^Ada", "90817263"
    cine.save_as(data / "Quillfeather.dcm", enforce_file_format=True)
    prompts = tmp_path / "prompts.json"
    prompts.write_text(json.dumps({"prompts": [{"frame": 0, "class": "cyst", "box": [2, 2, 8, 8]}]}))
    written = contents(annotate(data, "--prompts", str(prompts)))
    assert sum(path.suffix == ".png" and path.parts[0] == "masks" for path in written) == FRAMES
    telling = [path for path, held in written.items() if re.search(b"Quillfeather|90817263", bytes(path) + held)]
    assert telling == [Path("paths.csv")]


def test_a_project_holds_record_numbers_only_in_its_private_table(tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    Image.fromarray(255 * np.tri(16, dtype=np.uint8)).save(data / "mask.png")
    Image.fromarray(np.random.default_rng(0).integers(0, 255, (16, 16), np.uint8)).save(data / "884001_a.png")
    (data / "manifest.csv").write_text("file,mask,MRN\n884001_a.png,mask.png,884001")
    project = open_project(data, tmp_path / "drawn", settings=["dataset.group_column=MRN"])
    assert len(project.videos) == 1
    files = [file for file in project.out.rglob("*") if file.is_file()]
    assert [file.name for file in files if b"884001" in file.read_bytes()] == ["paths.csv"]
