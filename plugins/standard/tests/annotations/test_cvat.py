"""CVAT's exports as data sets, and predictions that go through CVAT and back."""

import json
import pickle
import re
import shutil
import zipfile
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import av
import numpy as np
import pytest
from PIL import Image

from medvid.cohort.fingerprints import fingerprint
from medvid.prediction.videos import find_videos
from medvid.settings.datasets import detect_dataset, find_matching_datasets
from medvid_core import OutputSpec, create_model, save_model
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.readers import read_masks
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_standard.annotations import Clicks, RotatedBox
from medvid_standard.annotations.cvat_writer import write_masks
from medvid_standard.annotations.dataset import AnnotationsConfig, index, index_class_folders
from medvid_standard.annotations.videos import read_annotated_videos
from medvid_standard.datasets.layouts import class_folders
from medvid_standard.datasets.layouts.class_folders import ClassFoldersConfig
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.listing import Listing
from medvid_standard.formats import nrrd_storage

HEIGHT, WIDTH = 32, 48


def annotated_videos(root):
    return read_annotated_videos(Listing(root, ""), AnnotationsConfig())


def video(path, frames=12):
    path.parent.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(list(path.as_posix().encode()[-12:]))
    with av.open(str(path), "w") as container:
        stream = container.add_stream("mpeg4", rate=12)
        stream.width, stream.height, stream.pix_fmt = WIDTH, HEIGHT, "yuv420p"
        for _ in range(frames):
            pixels = rng.integers(0, 255, (HEIGHT, WIDTH, 3), np.uint8)
            container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, "rgb24")))
        container.mux(stream.encode())


def images(folder, names):
    folder.mkdir(parents=True, exist_ok=True)
    for number, name in enumerate(names):
        Image.fromarray(np.full((HEIGHT, WIDTH), number, np.uint8)).save(folder / name)


def task(
    source="a.mp4", size=12, start=0, step=1, number=1, name="task", mode="interpolation", width=WIDTH, tag="task"
):
    return (
        f"<{tag}><id>{number}</id><name>{name}</name><size>{size}</size><mode>{mode}</mode><subset>default</subset>"
        f"<start_frame>{start}</start_frame><stop_frame>{start + (size - 1) * step}</stop_frame>"
        f"<frame_filter>{f'step={step}' * (step > 1)}</frame_filter>"
        f"<original_size><width>{width}</width><height>{HEIGHT}</height></original_size>"
        f"{f'<source>{source}</source>' * bool(source)}</{tag}>"
    )


def square(frame=None, x=4, keyframe=1, outside=0, z=0, more=""):
    where = "" if frame is None else f'frame="{frame}" keyframe="{keyframe}" outside="{outside}"'
    return f'<polygon {where} {more} occluded="0" points="{x},4;{x + 8},4;{x + 8},12;{x},12" z_order="{z}"></polygon>'


def track(*shapes, label="nodule", source="manual", task_id=1, number=0):
    return f'<track id="{number}" label="{label}" source="{source}" task_id="{task_id}">{"".join(shapes)}</track>'


def single(frame, x=4, z=0, **about):
    return track(square(frame, x, z=z), square(frame + 1, x, outside=1), **about)


def image(name, *shapes, number=0):
    return f'<image id="{number}" name="{name}" width="{WIDTH}" height="{HEIGHT}">{"".join(shapes)}</image>'


def export(path, *body, meta=None):
    meta = task() if meta is None else meta
    text = (
        f'<?xml version="1.0"?>\n<annotations>\n<version>1.1</version><meta>{meta}</meta>{"".join(body)}</annotations>'
    )
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".zip":
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr("annotations.xml", text)
    else:
        path.write_text(text, "utf-8")
    return path


def cases(root, **settings):
    return {case.case_id: case for case in index(root, AnnotationsConfig(**settings)).cases}


def masks(case):
    return read_masks(case.streams["mask"], range(case.frames), (HEIGHT, WIDTH))


def lefts(case):
    """Return for each labelled frame the first column of its objects; None if it is empty."""
    found = {frame: mask for frame, mask in enumerate(masks(case)) if (mask != UNLABELLED).all()}
    assert tuple(found) == (case.labelled or tuple(range(case.frames)))
    return {frame: int(mask.any(0).argmax()) if mask.any() else None for frame, mask in found.items()}


NODULE = square(more='label="nodule"')


@pytest.fixture
def root(tmp_path):
    video(tmp_path / "data" / "a.mp4")
    return tmp_path / "data"


@pytest.mark.parametrize("between", [False, True])
def test_a_track_is_interpolated_until_it_is_outside(root, between):
    listed = [square(3, 6, keyframe=0), square(4, 8, keyframe=0)] * between
    export(root / "x.xml", track(square(2, 4), *listed, square(5, 10), square(6, 10, outside=1)))
    assert lefts(cases(root)["a"]) == {2: 4, 3: 6, 4: 8, 5: 10, 6: None}
    assert lefts(cases(root, interpolated=False)["a"]) == {2: 4, 5: 10, 6: None}
    assert lefts(cases(root, mask_empty="unlabelled")["a"]) == {2: 4, 3: 6, 4: 8, 5: 10}
    assert lefts(cases(root, mask_empty="absent")["a"]) == dict.fromkeys(range(12)) | {2: 4, 3: 6, 4: 8, 5: 10}


def test_the_outside_that_cvat_adds_to_a_single_shape_is_no_empty_frame(root):
    export(root / "x.zip", single(2), single(7, 20, number=1), track(square(10, 30), number=2))
    assert lefts(cases(root)["a"]) == {2: 4, 7: 20, 10: 30}
    assert {s.track for shapes in annotated_videos(root)[0].annotation.frames.values() for s in shapes} == {""}


@pytest.mark.parametrize("between", [False, True])
def test_a_track_that_runs_on_counts_only_where_somebody_drew(root, between):
    after = [square(frame, 6, keyframe=0) for frame in range(2, 12)] * between
    export(root / "x.xml", track(square(0, 4), square(1, 6), *after), single(8, 30, label="cyst"))
    case = cases(root)["a"]
    assert lefts(case) == {0: 4, 1: 6, 8: 6}
    assert any("runs on" in note for note in map(str, case.notes))


def box(frame, outside=0):
    return f'<box frame="{frame}" keyframe="1" outside="{outside}" xtl="20" ytl="2" xbr="29" ybr="8"/>'


def test_a_track_of_boxes_of_another_label_labels_no_frame(root):
    probe = track(box(0), box(5), box(6, outside=1), label="probe", number=1)
    export(root / "x.xml", single(2), probe)
    assert lefts(cases(root)["a"]) == {2: 4}
    export(root / "x.xml", track(square(1, 4), square(2, 6)), track(box(0), box(11), label="probe", number=1))
    assert lefts(cases(root)["a"]) == {1: 4, 2: 6, 11: 6}


def test_interpolated_outlines_of_an_unused_label_are_left_out_when_asked(root):
    export(root / "x.xml", single(0), track(square(8, 20), square(11, 20), label="cyst", number=1))
    assert lefts(cases(root, classes=("nodule",), interpolated=False)["a"]) == {0: 4, 8: None, 11: None}


def test_merging_labels_does_not_turn_a_boxed_object_into_background(root):
    boxed = track(box(2), box(3, outside=1), label="cyst", number=1)
    export(root / "x.xml", single(2), boxed, single(7, 20, label="cyst", number=2))
    assert lefts(cases(root, mask_nonzero=True)["a"]) == {7: 20}


def test_numbers_of_images_count_as_those_of_the_other_videos(root):
    video(root / "b.mp4")
    body = [image(name, NODULE) for name in ("a_12.png", "b_5.png")]
    export(root / "x.xml", *body, meta=task("", mode="annotation"))
    assert {name: case.labelled for name, case in cases(root).items()} == {"a": (11,), "b": (4,)}


def test_the_shapes_of_a_missing_folder_do_not_go_to_its_sibling(tmp_path):
    images(tmp_path / "p", ["1.png", "2.png"])
    export(tmp_path / "x.xml", image("p/1.png", NODULE), image("q/2.png", NODULE), meta=task("", mode="annotation"))
    found = index(tmp_path, AnnotationsConfig())
    assert (found.cases[0].labelled, list(found.skipped)) == ((0,), ["q/2.png in x.xml"])


def test_files_that_are_left_out_beside_dicom_are_not_named(tmp_path):
    pydicom = pytest.importorskip("pydicom")
    cine = pydicom.Dataset()
    cine.SOPClassUID, cine.SOPInstanceUID = "1.2.840.10008.5.1.4.1.1.3.1", "1.2.3"
    cine.set_pixel_data(np.zeros((12, HEIGHT, WIDTH), np.uint8), "MONOCHROME2", 8)
    cine.save_as(tmp_path / "Doe.dcm", enforce_file_format=True)
    for name in ("Doe", "Roe"):
        export(tmp_path / f"{name}.xml", single(2), meta=task(f"{name}.mp4"))
    (tmp_path / "Poe.zip").write_bytes(b"cut short")
    found = index(tmp_path, AnnotationsConfig())
    assert not re.search("[DRP]oe", str([found.skipped, found.notes]))
    assert sorted(Path(found.paths[name]).name for name in found.skipped) == ["Poe.zip", "Roe.xml (Roe.mp4)"]


def test_an_unknown_layout_points_to_annotations_elsewhere(root):
    with pytest.raises(ConfigError, match=r"dataset=annotations dataset\.annotations=FILE"):
        detect_dataset(registry(), root)


def test_frames_are_those_of_the_video_whatever_the_task_leaves_out(root):
    export(root / "x.xml", track(square(3, 4), square(9, 16)), meta=task(size=4, start=3, step=2))
    assert lefts(cases(root, mask_empty="absent")["a"]) == {3: 4, 5: 8, 7: 12, 9: 16}


@pytest.mark.parametrize("for_images", [False, True])
def test_a_project_counts_frames_on_from_task_to_task(root, for_images):
    video(root / "more" / "b.mp4")
    meta = f"<project><tasks>{task(size=5, start=1, step=2)}{task('b.mp4', number=2)}</tasks></project>"
    body = [track(square(3)), track(square(11 + 2, 20), task_id=2)]
    if for_images:
        body = [image(f"frame_{n:06d}", square(x=x, more='label="nodule"'), number=n) for n, x in ((3, 4), (13, 20))]
        body = [each.replace("<image", f'<image task_id="{number}"') for number, each in enumerate(body, 1)]
    export(root / "x.xml", *body, meta=meta)
    assert {name: lefts(case) for name, case in cases(root).items()} == {"a": {3: 4}, "more/b": {2: 20}}


def test_a_project_whose_tasks_all_count_from_zero_is_read_if_nothing_else_fits(root):
    video(root / "b.mp4")
    meta = f"<project><tasks>{task()}{task('b.mp4', number=2)}</tasks></project>"
    export(root / "x.xml", single(2, task_id=2), meta=meta)
    assert lefts(cases(root)["b"]) == {2: 4}
    export(root / "x.xml", single(2, task_id=2), single(15, task_id=2), meta=meta)
    with pytest.raises(DataError, match="frame 2 lies before"):
        cases(root)


def test_labels_of_tags_lines_and_boxes_are_no_classes(root):
    kinds = {"view": "any", "roi": "rectangle", "probe": "any", "rare": "polygon", "nodule": "any"}
    labels = "".join(f"<label><name>{name}</name><type>{kind}</type></label>" for name, kind in kinds.items())
    others = ('<tag label="view"/>', '<box label="probe" xtl="1" ytl="2" xbr="9" ybr="8"/>')
    meta = task().replace("</task>", f"<labels>{labels}</labels></task>")
    export(root / "x.xml", image("frame_000000", NODULE, *others), image("frame_000001", *others, number=1), meta=meta)
    found = index(root, AnnotationsConfig())
    assert (found.outputs[0].classes, found.cases[0].labelled) == (("background", "rare", "nodule"), (0,))


@pytest.mark.parametrize("name", ["a/{:05d}.png", "shots/a_frame_{}.jpg", "a.mp4_{}.png", "frame_{:06d}.png"])
def test_images_that_were_saved_from_a_video_are_its_frames(root, name):
    def labelled(numbers, **settings):
        body = [image(name.format(number), NODULE) for number in numbers]
        export(root / "x.xml", *body, meta=task("", mode="annotation"))
        case = cases(root, **settings)["a"]
        return case.labelled, any("from 0 or from 1" in note for note in map(str, case.notes))

    assert labelled([0, 5]) == ((0, 5), False)
    assert labelled([5, 12]) == ((4, 11), False)
    assert labelled([5]) == ((5,), True)
    assert labelled([5], mask_first_frame=1) == ((4,), False)


def test_shapes_lie_in_z_order_and_background_cuts_holes(root):
    shapes = (
        '<mask label="cyst" rle="1, 2, 2, 1" left="10" top="5" width="3" height="2" z_order="2"/>',
        square(z=1, more='label="nodule"'),
        '<ellipse label="cyst" cx="30" cy="20" rx="6" ry="2" rotation="90"/>',
        '<polygon label="Background" points="5,5;7,5;7,7;5,7" z_order="3"/>',
        '<polyline label="line" points="0,0;9,9"/>',
    )
    export(root / "x.xml", image("frame_000001", *shapes, number=1), image("frame_000002", number=2))
    case = cases(root, classes=("nodule", "cyst"))["a"]
    mask = masks(case)[1]
    assert case.labelled == (1,)
    assert mask[5:7, 4:13].tolist() == [[1, 0, 0, 1, 1, 1, 1, 2, 2], [1, 0, 0, 1, 1, 1, 1, 1, 2]]
    assert (mask[15, 30], mask[20, 35]) == (2, 0)
    assert np.array_equal(masks(cases(root, classes=("nodule",))["a"])[1], mask == 1)
    assert np.array_equal(masks(cases(root, mask_nonzero=True)["a"])[1], mask > 0)
    with pytest.raises(ConfigError, match="no label 'nodul'"):
        cases(root, classes=("nodul",))


def test_boxes_and_clicks_are_prompts_and_no_masks(root):
    box = '<box label="nodule" xtl="1" ytl="2" xbr="9" ybr="8" rotation="30"/>'
    click = '<points label="nodule" points="3,4"><attribute name="negative">true</attribute></points>'
    export(root / "x.xml", image("frame_000004", box, click, number=4))
    assert [s.geometry for s in annotated_videos(root)[0].annotation.frames[4]] == [
        RotatedBox(1, 2, 9, 8, 30),
        Clicks((), ((3, 4),)),
    ]
    with pytest.raises(DataError, match="medvid-run annotate"):
        cases(root)
    export(root / "y.xml", single(6))
    assert cases(root)["a"].labelled == (6,)


def test_images_are_found_by_the_end_of_their_path_and_never_by_chance(tmp_path):
    for name in "pq":
        images(tmp_path / name, ["1.png", "2.png", "10.png"])
    meta = task("", 3, mode="annotation")
    file = export(tmp_path / "x.xml", image(r"C:\work\q\10.PNG", NODULE), image("p/1.png"), meta=meta)
    assert {name: case.labelled for name, case in cases(tmp_path).items()} == {"q": (2,)}
    export(file, image("2.png", NODULE), meta=meta)
    with pytest.raises(DataError, match=r"x\.xml: the image 2\.png may belong to any of p, q"):
        cases(tmp_path)
    for place in ("p.xml", "p/x.xml"):
        file = file.rename(tmp_path / place)
        assert cases(tmp_path)["p"].labelled == (1,)
    assert cases(tmp_path / "p")["p"].labelled == (1,)
    export(file, single(1), meta=meta)
    with pytest.raises(DataError, match="CVAT for images"):
        cases(tmp_path)


def test_frames_that_cvat_exported_stand_in_for_the_video(tmp_path):
    images(tmp_path / "images", [f"frame_{n:06d}.PNG" for n in (4, 6, 8)])
    export(tmp_path / "annotations.xml", track(square(6)), meta=task(size=3, start=4, step=2))
    assert lefts(cases(tmp_path)["images"]) == {1: 4}


def test_a_job_names_no_video_and_needs_the_name_of_one(root):
    video(root / "b.mp4")
    file = export(root / "job_7.zip", single(2), meta=task("", name="", tag="job"))
    with pytest.raises(DataError, match="does not say to which video"):
        cases(root)
    file.rename(root / "b_annotations.zip")
    assert list(cases(root)) == ["b"]
    assert [bool(each.annotation.frames) for each in annotated_videos(root)] == [False, True]
    assert not annotated_videos(root / "a.mp4")[0].annotation.frames
    assert list(annotated_videos(root / "b.mp4")[0].annotation.frames) == [2]


def test_a_video_that_is_missing_is_named_and_no_other_takes_its_place(root):
    export(root / "x.xml", single(2), meta=task("gone.mp4"))
    with pytest.raises(DataError, match=r"x\.xml has shapes on the video gone\.mp4"):
        cases(root)
    export(root / "y.xml", single(3))
    assert list(index(root, AnnotationsConfig()).skipped) == ["gone.mp4 in x.xml"]


@pytest.mark.parametrize(
    ("body", "meta", "said"),
    [
        (single(12), task(size=20), "frame 12 is annotated"),
        (single(2), task(size=20), "ends with frame 19"),
        (single(2), task(width=96), "frame 2: .* 96 x 32 pixels"),
        (single(2).replace("4,4;", "4,nan;"), task(), "frame 2, the polygon of track 0"),
        (single(2).replace("points=", "p="), task(), "frame 2.*'points' is missing"),
        (track('<mask frame="3" rle="1, 9" left="0" top="0" width="2" height="2"/>'), task(), "frame 3.*10 pixels"),
        (single(2) + "<track", task(), "damaged near frame 3"),
    ],
)
def test_damaged_and_mismatched_files_are_named_with_the_frame(root, body, meta, said):
    export(root / "x.xml", body, meta=meta)
    with pytest.raises(DataError, match=rf"x\.xml.*{said}"):
        cases(root)


def test_entities_are_never_expanded(root):
    file = export(root / "x.xml", single(2, label="&e;"))
    file.write_text(file.read_text("utf-8").replace("<annotations>", '<!DOCTYPE a [<!ENTITY e "x">]><annotations>'))
    with pytest.raises(DataError, match="DOCTYPE"):
        cases(root)


def test_what_a_person_drew_replaces_a_models_mask_and_two_people_must_agree(root):
    export(root / "model.xml", single(2, 20, source="auto"), single(4, 20, source="auto"))
    for name in ("x.xml", "x.zip"):
        export(root / name, single(2))
    case = cases(root)["a"]
    assert (lefts(case), case.model_labelled) == ({2: 4, 4: 20}, (4,))
    export(root / "y.xml", single(2, 5))
    with pytest.raises(DataError, match=r"y\.xml say different things about 'nodule' on frame 2"):
        cases(root)
    assert lefts(cases(root, annotations="y.xml")["a"]) == {2: 5}


def test_the_fingerprint_follows_the_shapes_and_not_the_file(root):
    prints = []
    for body in (single(2), single(2) + "\n", single(2, 5)):
        export(root / "x.xml", body)
        prints.append(fingerprint(pickle.loads(pickle.dumps(index(root, AnnotationsConfig())))))
    assert prints[0] == prints[1] != prints[2]
    assert lefts(pickle.loads(pickle.dumps(cases(root)["a"]))) == {2: 5}


def test_other_layouts_keep_their_folders(root, vtus):
    def layouts(path):
        return [spec.name for spec in find_matching_datasets(registry(), path)]

    (root / "other.xml").write_text("<annotation><object/></annotation>")
    assert layouts(root) == []
    file = export(root / "x.zip", single(2))
    assert layouts(root) == layouts(file) == ["annotations"]
    assert layouts(Path(shutil.copy(file, vtus())).parent) == ["vtus"]
    for name in ("p/b.mp4", "p/c.mp4", "q/d.mp4"):
        video(root / name, 2)
    assert layouts(root) == ["class-folders"]
    assert "dataset=annotations" in str(index_class_folders(root, ClassFoldersConfig()).notes[-1])


def through_cvat(file, corrected=()):
    """Change a file as CVAT does between import and export, with the masks of some frames edited."""
    tree = ElementTree.parse(file)
    for frame in tree.iter("image"):
        for shape in frame:
            shape.set("source", "manual" if int(frame.get("id")) in corrected else "file")
    tree.write(file, "utf-8")


@pytest.mark.parametrize("seed", range(8))
def test_a_round_trip_loses_nothing(tmp_path, seed):
    rng = np.random.default_rng(seed)
    classes = [('Knötchen <a> & "b"',), ("background", "z", "never seen", "a b")][seed % 2]
    for name in ("p/clip", "q/clip"):
        video(tmp_path / "data" / f"{name}.mp4", 6) if seed % 4 < 2 else images(
            tmp_path / "data" / name, [f"{n}.png" for n in range(8, 14)]
        )
    case = list_videos_at(tmp_path / "data", nested=True).cases[1]
    values = [0, 1] if len(classes) == 1 else [0, 1, 3]
    truth = rng.choice(values, (6, HEIGHT // 2, WIDTH // 2)).repeat(2, 1).repeat(2, 2).astype(np.uint8)
    truth[0], truth[1], truth[2, rng.integers(1, HEIGHT) :] = 0, 1, 0
    write_masks(file := tmp_path / "cvat.xml", case, truth, classes)
    corrected = set(rng.choice(6, 2).tolist())
    for edited in ((), corrected):
        found = index(tmp_path / "data", AnnotationsConfig(annotations=str(file)))
        assert ([each.case_id for each in found.cases], found.outputs[0].classes) == (["q/clip"], classes)
        assert np.array_equal(masks(found.cases[0]), truth)
        assert set(found.cases[0].model_labelled) == set(range(6)) - set(edited)
        through_cvat(file, corrected)


def test_predictions_for_dicom_come_with_frames_and_find_their_cine_again(medvid, tmp_path):
    pydicom = pytest.importorskip("pydicom")
    cine = pydicom.Dataset()
    cine.SOPClassUID, cine.SOPInstanceUID, cine.PatientID = "1.2.840.10008.5.1.4.1.1.3.1", "1.2.3", "Doe"
    cine.set_pixel_data(np.random.default_rng(0).integers(0, 255, (3, HEIGHT, WIDTH), np.uint8), "MONOCHROME2", 8)
    (data := tmp_path / "data").mkdir()
    cine.save_as(data / "Doe.dcm", enforce_file_format=True)
    output = OutputSpec(name="mask", task="segmentation", classes=("background", "wall", "cavity"))
    save_model(create_model("unet", outputs=(output,), preset="tiny"), model := tmp_path / "m.safetensors")
    medvid("predict", model, data, "--format", "cvat", "--no-video", "--out", out := data / "predictions")
    (file,) = out.glob("*/cvat.xml")
    assert "Doe" not in file.read_text("utf-8") + str(file.relative_to(out))
    assert zipfile.ZipFile(file.with_name("cvat-frames.zip")).namelist() == re.findall(
        r'name="(.*?)"', file.read_text("utf-8")
    )
    assert [each["name"] for each in json.loads((out / "_cvat-labels.json").read_text("utf-8"))] == [
        "wall",
        "cavity",
        "no-object",
    ]
    assert find_matching_datasets(registry(), data) == []
    (case,) = cases(data, annotations="predictions").values()
    assert np.array_equal(masks(case), [np.asarray(Image.open(path)) for path in sorted(file.parent.glob("masks/*"))])


@pytest.mark.slow
@pytest.mark.exhaustive
def test_an_export_is_checked_packed_trained_on_and_cross_validated(medvid, root, tmp_path, capsys):
    rows = ["case_id,group_id"]
    for number, name in enumerate("abcdefgh"):
        video(root / f"{name}.mp4")
        export(
            root / f"{name}.zip",
            track(square(1, 4), square(6, 14 + number), square(7, outside=1)),
            meta=task(f"{name}.mp4"),
        )
        rows.append(f"{name},p{min(number, 6)}")
    (root / "cases.csv").write_text("\n".join(rows))
    assert cases(root)["g"].group_id == cases(root)["h"].group_id
    medvid("data", "check", root, "--out", tmp_path / "check")
    medvid("data", "pack", root, "--out", tmp_path / "shards")
    short = ("--model", "unet", "preset=tiny", "train.max_steps=2")
    for data in (root, tmp_path / "shards"):
        medvid(*short, "--data", data, "--out", tmp_path / "runs" / data.name)
        assert (tmp_path / "runs" / data.name / "report.html").is_file()
    medvid("cv", *short, "--data", root, "--folds", "2", "--out", tmp_path / "cv")
    assert "on 56 of the frames; the others are unlabelled" in capsys.readouterr().out


def test_undrawn_frames_among_a_models_masks_are_model_labelled(root):
    video(root / "b.mp4")
    export(root / "a.xml", single(2, source="auto"))
    export(root / "b.xml", single(2), meta=task("b.mp4"))
    found = cases(root, mask_empty="absent")
    assert found["a"].model_labelled == tuple(range(12))
    assert (found["b"].labelled, found["b"].model_labelled) == (None, ())


def test_a_class_that_interpolated_frames_lack_is_noted(root):
    def noted(**settings):
        return [
            note
            for note in map(str, index(root, AnnotationsConfig(**settings)).notes)
            if "interpolated outline" in note
        ]

    export(root / "a.xml", track(square(2), square(5), square(6, outside=1)), single(2, 20, label="vein", number=1))
    assert "(vein in a)" in noted()[0]
    assert noted(interpolated=False) == noted(classes=("nodule",)) == noted(mask_nonzero=True) == []


def test_annotation_files_do_not_change_what_predict_finds(root):
    def names(*settings):
        return [case.case_id for case in find_videos(info, root, settings, None).cases]

    info = SimpleNamespace(clip=SimpleNamespace(streams=()), name="vivim", spec=SimpleNamespace(implies=None))
    video(root / "old" / "b.mp4")
    export(root / "a.xml", single(2))
    assert (names(), names("dataset=annotations")) == (["a"], ["a", "old/b"])
    (root / "a.mp4").rename(root / "old" / "a.mp4")
    assert names() == ["old/a", "old/b"]


def test_nrrd_volumes_are_clips_only_where_there_are_no_others(tmp_path):
    def names(found):
        return [case.case_id for case in found.cases]

    volumes = ["ill/v", "ill/w", "scans/v", "well/v"]
    for number, name in enumerate([*volumes, "well/f/v"]):
        (path := tmp_path / f"{name}.nrrd").parent.mkdir(exist_ok=True)
        frames = np.random.default_rng(number).integers(0, 255, (6, HEIGHT, WIDTH), np.uint8)
        nrrd_storage.write(path, frames, frames.shape, (1, 1), {})
    assert class_folders.can_read(tmp_path)
    assert names(class_folders.index(tmp_path, ClassFoldersConfig())) == [*volumes, "well/f/v"]
    assert names(list_videos_at(tmp_path / "ill")) == ["v", "w"]
    video(tmp_path / "ill" / "a.mp4")
    images(tmp_path / "well" / "f", ["0.png", "1.png"])
    assert not class_folders.can_read(tmp_path)  # a clip in each folder
    assert names(class_folders.index(tmp_path, ClassFoldersConfig())) == ["ill/a", "well/f"]
    assert names(list_videos_at(tmp_path, nested=True)) == ["ill/a", "well/f"]
    assert names(list_videos_at(tmp_path / "ill", volumes=True)) == ["a", "v", "w"]
