"""COCO, labelme and Label Studio, as their tools export them."""

import base64
import io
import json
import re

import av
import numpy as np
import pytest
from PIL import Image
from pycocotools import mask as rle
from pycocotools.coco import COCO

from medvid_core.errors import DataError
from medvid_standard.annotations import Clicks, RotatedBox, coco_writer, dataset
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.videos import read_annotated_videos
from medvid_standard.datasets.listing import Listing

SIZE, FRAMES = (20, 40), 6
SQUARE = [[4, 2], [12, 2], [12, 8], [4, 8]]


def annotated_videos(root):
    return read_annotated_videos(Listing(root, ""), AnnotationsConfig())


def area(top, bottom, left, right):
    mask = np.zeros(SIZE, np.uint8)
    mask[top:bottom, left:right] = 1
    return mask


def video(path, frames=FRAMES, rate=25):
    with av.open(str(path), "w") as file:
        stream = file.add_stream("ffv1", rate=rate)
        stream.height, stream.width, stream.pix_fmt = *SIZE, "gray"
        for frame in np.random.default_rng(0).integers(40, 200, (frames, *SIZE), np.uint8):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
        file.mux(stream.encode())


def images(folder, name="{}.png"):
    folder.mkdir()
    for frame, pixels in enumerate(np.random.default_rng(0).integers(40, 200, (FRAMES, *SIZE), np.uint8)):
        Image.fromarray(pixels).save(folder / name.format(frame))


def png(pixels):
    Image.fromarray(pixels).save(file := io.BytesIO(), "PNG")
    return base64.b64encode(file.getvalue()).decode()


def drawn(root, data=None, name="export.json"):
    if data is not None:
        (root / name).write_text(json.dumps(data))
    assert dataset.can_read(root)
    (found,) = annotated_videos(root)
    return found.annotation


def mask(annotation, frame):
    return annotation.mask(frame, SIZE, ("background", *annotation.classes))


def coco(names, annotations, **more):
    listed = [{"id": n, "file_name": name, "height": SIZE[0], "width": SIZE[1]} for n, name in enumerate(names)]
    entries = [{"id": n, "category_id": 1, **each} for n, each in enumerate(annotations)]
    return {"categories": [{"id": 1, "name": "cyst"}], "images": listed, "annotations": entries, **more}


def test_coco_of_a_cvat_video_task(tmp_path):
    video(tmp_path / "clip.avi")
    compressed = rle.encode(np.asfortranarray(area(3, 9, 0, 30)))
    annotations = [
        {"image_id": 0, "segmentation": [np.ravel(SQUARE).tolist(), [20, 2, 22, 2, 22, 4, 20, 4], [1, 1]]},
        {"image_id": 1, "segmentation": {"size": SIZE, "counts": [42, 3, 755]}, "attributes": {"keyframe": False}},
        {"image_id": 2, "segmentation": {"size": SIZE, "counts": compressed["counts"].decode()}},
        {"image_id": 3, "segmentation": [], "bbox": [1, 2, 3, 4], "attributes": {"track_id": 7, "rotation": 10}},
        {"image_id": 4, "keypoints": [3, 4, 2, 0, 0, 0], "bbox": [3, 4, 0, 0]},
    ]
    found = drawn(tmp_path, coco([f"frame_{n:06d}.PNG" for n in range(FRAMES)], annotations))
    assert (found.outlined_frames, list(found.frames), found.model_labelled) == ((0, 1, 2), [0, 1, 2, 3, 4], ())
    expected = [area(2, 8, 4, 12) + area(2, 4, 20, 22), area(2, 5, 2, 3), area(3, 9, 0, 30)]
    np.testing.assert_array_equal([mask(found, frame) for frame in range(3)], expected)
    assert found.frames[1][0].origin == "interpolated"
    assert (found.frames[3][0].geometry, found.frames[3][0].track) == (RotatedBox(1, 2, 4, 6, 10), "7")
    assert found.frames[4][0].geometry == Clicks(((3, 4),))


ROBOFLOW = {
    "categories": [{"id": 0, "name": "all", "supercategory": "none"}, {"id": 1, "name": "cyst", "supercategory": "all"}]
}


@pytest.mark.parametrize(
    ("on_disk", "in_file", "more"),
    [
        ("a{}.png", "a{}_png.rf.0adff2cd.jpg", ROBOFLOW),
        ("a{}_png.rf.0adff2cd.jpg", "a{}_png.rf.0adff2cd.jpg", ROBOFLOW),
        ("a {}.png", "images\\8e1c3603-a_{}.png", {"info": {"contributor": "Label Studio"}}),
    ],
)
def test_coco_with_renamed_images(tmp_path, on_disk, in_file, more):
    images(tmp_path / "clip", on_disk)
    shape = {"image_id": 0, "segmentation": [np.ravel(SQUARE).tolist()]}
    found = drawn(tmp_path, coco([in_file.format(3)], [shape], **more))
    assert (found.outlined_frames, found.classes) == ((3,), ("cyst",))


@pytest.mark.parametrize("first", [0, 1])
def test_coco_of_videos(tmp_path, first):
    video(tmp_path / "clip.avi")
    data = coco("abcdef", [{"image_id": 2, "bbox": [1, 2, 3, 4]}], videos=[{"id": 9, "name": "clip"}])
    for frame, image in enumerate(data["images"]):
        image |= {"video_id": 9, "frame_id": frame + first}
    assert list(drawn(tmp_path, data).frames) == [2]


def test_coco_of_videos_tells_of_a_track_that_was_left_open(tmp_path):
    video(tmp_path / "clip.avi")
    outline = [[1, 1, 9, 1, 9, 9]]
    track = [{"image_id": n, "segmentation": outline, "attributes": {"keyframe": n == 2}} for n in (2, 3, 4)]
    data = coco("abcdef", track, videos=[{"id": 9, "name": "clip"}])
    for frame, image in enumerate(data["images"]):
        image |= {"video_id": 9, "frame_id": frame}
    found = drawn(tmp_path, data)
    assert list(found.frames) == [2]
    assert sum("stands still after its last keyframe" in str(note) for note in found.notes) == 1


def test_youtube_vis(tmp_path):
    images(tmp_path / "clip")
    listed = {"id": 1, "height": SIZE[0], "width": SIZE[1], "file_names": ["clip/0.png", "clip/5.png"]}
    shape = {"id": 4, "video_id": 1, "category_id": 1, "segmentations": [None, {"size": SIZE, "counts": [42, 3, 755]}]}
    found = drawn(tmp_path, {"videos": [listed], "annotations": [shape], "categories": [{"id": 1, "name": "cyst"}]})
    assert (found.outlined_frames, found.frames[5][0].track) == ((5,), "4")


@pytest.mark.parametrize(
    "fault",
    [
        {"segmentation": {"size": SIZE, "counts": "12"}},
        {"segmentation": {"size": SIZE, "counts": [900, -100]}},
        {"segmentation": {"size": SIZE[::-1], "counts": [800]}},
        {"segmentation": [[1, 2, 3, 4, 5]]},
        {"segmentation": [[1, 2, 3, 4, 5, None]]},
        {"bbox": [1, 2, 3, 4], "category_id": 5},
        {},
    ],
)
def test_damaged_coco_names_file_and_frame(tmp_path, fault):
    images(tmp_path / "clip")
    with pytest.raises(DataError, match=r"export\.json is damaged at the frame clip/3\.png"):
        drawn(tmp_path, coco(["clip/3.png"], [{"image_id": 0, **fault}]))


@pytest.mark.parametrize("seed", range(6))
def test_coco_round_trip(tmp_path, seed):
    rng = np.random.default_rng(seed)
    video(tmp_path / "clip.avi") if seed % 2 else images(tmp_path / "clip")
    classes = [("Läsion",), ("background", "b", 'a "1"', "unused")][seed % 3 > 0]
    masks = rng.integers(0, min(3, len(classes) + 1), (FRAMES, *SIZE), np.uint8) * (rng.random((FRAMES, *SIZE)) < 0.8)
    masks[rng.integers(3)], masks[rng.integers(3, FRAMES)] = 0, 1
    coco_writer.write_masks(tmp_path / "coco.json", annotated_videos(tmp_path)[0].case, masks, classes)
    found = drawn(tmp_path)
    assert found.classes == classes[-3:]
    assert found.outlined_frames == found.model_labelled == tuple(range(FRAMES))
    np.testing.assert_array_equal([mask(found, frame) for frame in range(FRAMES)], masks)
    theirs, decoded = COCO(str(tmp_path / "coco.json")), np.zeros_like(masks)
    for each in theirs.anns.values():
        decoded[theirs.imgs[each["image_id"]]["frame_id"]][theirs.annToMask(each) > 0] = each["category_id"]
    np.testing.assert_array_equal(decoded, masks)


def labelme(*shapes, **more):
    entries = [{"label": "cyst", "shape_type": kind, "points": points, **rest} for kind, points, rest in shapes]
    about = {"imagePath": "..\\clip\\0.png", "imageData": None, "imageHeight": SIZE[0], "imageWidth": SIZE[1]}
    return {"version": "5.5.0", "flags": {}, "shapes": entries, **about, **more}


def test_frames_with_labelme_files_stay_a_video_beside_a_subfolder(tmp_path):
    images(root := tmp_path / "scan")
    images(root / "overlays")
    (root / "2.json").write_text(json.dumps({"shapes": [{"label": "cyst", "points": SQUARE}], "imagePath": "2.png"}))
    found = {each.case.case_id: list(each.annotation.frames) for each in annotated_videos(root)}
    assert found == {"scan": [2], "overlays": []}


def test_labelme(tmp_path):
    images(tmp_path / "clip")
    files = [
        labelme(
            ("polygon", SQUARE, {"group_id": 0}),
            ("polygon", [[4, 2], [6, 2], [6, 8], [4, 8]], {"label": "_background_"}),
        ),
        labelme(("mask", [[5, 3], [8, 4]], {"mask": png(np.uint8([[0, 1, 1, 0]] * 2))}), ("line", SQUARE[:2], {})),
        labelme(("circle", [[10, 10], [10, 11]], {})),
        labelme(("rectangle", [[12, 8], [4, 2]], {}), ("point", [[1, 2]], {}), ("oriented_rectangle", SQUARE, {})),
        labelme(),
        labelme(flags={"blurred": True}),
    ]
    for frame, data in enumerate(files):  # all name the first image, as after copying
        (tmp_path / f"clip/{frame}.json").write_text(json.dumps(data))
    found = drawn(tmp_path)
    assert (found.outlined_frames, found.classes, found.frames[0][0].track) == ((0, 1, 2, 4), ("cyst",), "0")
    expected = [area(2, 8, 6, 12), area(3, 5, 6, 8), area(9, 11, 9, 11), area(0, 0, 0, 0)]
    np.testing.assert_array_equal([mask(found, frame) for frame in found.outlined_frames], expected)
    assert [shape.geometry for shape in found.frames[3]] == [
        RotatedBox(4, 2, 12, 8),
        Clicks(((1, 2),)),
        RotatedBox(4, 2, 12, 8),
    ]
    assert any("lines" in note for note in map(str, found.notes))
    with pytest.raises(DataError, match=r"2\.json is damaged at shape 1 of the frame 2\.png"):
        drawn(tmp_path, labelme(("mask", SQUARE[:2], {"mask": "AAAA"})), "clip/2.json")


def result(kind, label="cyst", id=None, origin="manual", **value):
    about = {"id": id, "from_name": "tag", "to_name": "image", "original_height": SIZE[0], "original_width": SIZE[1]}
    return {**about, "type": kind, "origin": origin, "value": value | ({kind: [label]} if label else {})}


def task(frame, *annotations, **more):
    listed = [each if isinstance(each, dict) else {"result": each} for each in annotations]
    return {"id": frame, "annotations": listed, "data": {"img": f"/data/upload/3/8e1c3603-{frame}.png"}, **more}


BRUSH = list(bytes.fromhex("00000c80391bff014f00b7ffa4c02dfff0a83000"))
"""`area(2, 4, 4, 7)`, as label-studio-sdk's ``mask2rle`` packs it."""
OUTLINE = [[10, 10], [30, 10], [30, 40], [10, 40]]


def test_label_studio_images(tmp_path):
    images(tmp_path / "clip")
    outline, brush = result("polygonlabels", points=OUTLINE), result("brushlabels", format="rle", rle=BRUSH)
    apart = [result("ellipse", "", "e", x=25, y=50, radiusX=5, radiusY=5, rotation=90), result("labels", id="e")]
    prompts = [
        result("rectanglelabels", x=50, y=10, width=20, height=20, rotation=90),
        result("keypointlabels", x=50, y=10, width=0.3),
    ]
    tasks = [
        task(0, [brush], [outline], {"result": [brush], "was_cancelled": True}, predictions=[{"result": [brush]}]),
        task(1, predictions=[{"result": [brush]}]),
        task(2, apart),
        task(3, prompts),
        task(4, []),
        task(5, {"result": [], "was_cancelled": True}),
    ]
    found = drawn(tmp_path, tasks)
    assert (found.outlined_frames, found.model_labelled, found.classes) == ((0, 1, 2, 4), (1,), ("cyst",))
    expected = [area(2, 8, 4, 12), area(2, 4, 4, 7), area(8, 12, 9, 11), area(0, 0, 0, 0)]
    np.testing.assert_array_equal([mask(found, frame) for frame in found.outlined_frames], expected)
    box, click = (shape.geometry for shape in found.frames[3])
    np.testing.assert_array_equal(box.rasterise(SIZE), area(2, 10, 16, 20))
    assert click == Clicks(((20, 2),))


def test_label_studio_bitmasks_and_accepted_predictions(tmp_path):
    images(tmp_path / "clip")
    url = "data:image/png;base64," + png(area(1, 5, 2, 9)[..., None] * np.uint8([0, 0, 0, 255]))
    origins = ("prediction", "prediction-changed")
    found = drawn(
        tmp_path, [task(n, [result("bitmasklabels", origin=each, imageDataURL=url)]) for n, each in enumerate(origins)]
    )
    assert (found.outlined_frames, found.model_labelled) == ((0, 1), (0,))
    np.testing.assert_array_equal(mask(found, 1), area(1, 5, 2, 9))
    with pytest.raises(DataError, match=r"export\.json is damaged at the frame 2\.png: a brush mask ends too early"):
        drawn(tmp_path, [task(2, [result("brushlabels", rle=BRUSH[:-4])])])
    with pytest.raises(DataError, match="JSON-MIN"):
        drawn(tmp_path, [{"label": [{"original_width": 40}], "annotator": 1, "annotation_id": 1}])


def tracked(keys, rate, duration):
    box = {"y": 10, "width": 10, "height": 10, "rotation": 0}
    sequence = [{"frame": frame, "time": frame / rate, "x": x, "enabled": on, **box} for frame, x, on in keys]
    value = {"framesCount": round(duration * rate), "duration": duration, "sequence": sequence, "labels": ["cyst"]}
    region = {"id": "r", "from_name": "box", "to_name": "video", "type": "videorectangle", "value": value}
    return [{"annotations": [{"result": [region]}], "data": {"video": "/data/local-files/?d=a%20b/my%20clip.avi"}}]


def test_label_studio_videos(tmp_path):
    video(tmp_path / "my clip.avi", 12, rate=48)
    found = drawn(tmp_path, tracked([(1, 0, True), (3, 50, False), (11, 25, True)], 48, 0.25))
    boxes = {frame: (shape.geometry.left, shape.origin) for frame, (shape,) in found.frames.items()}
    assert boxes == {
        0: (0, "drawn"),
        1: (10, "interpolated"),
        2: (20, "drawn"),
        10: (10, "drawn"),
        11: (10, "interpolated"),
    }
    assert list(drawn(tmp_path, tracked([(2, 0, True), (4, 50, False)], 24, 0.25)).frames) == [2, 3, 4, 5, 6]
    with pytest.raises(DataError, match=re.escape("export.json has a box on frame 20")):
        drawn(tmp_path, tracked([(20, 0, True)], 48, 0.25))
    with pytest.raises(DataError, match=re.escape("a video of 9.0 s")):
        drawn(tmp_path, tracked([(2, 0, True)], 48, 9))
