"""Keypoints of COCO, and points and skeletons of CVAT, as landmarks."""

import json

import numpy as np
import pytest
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid_core import DataError
from medvid_standard.annotations import Clicks
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.videos import read_annotated_videos
from medvid_standard.datasets.listing import Listing

NAN = [np.nan, np.nan]


def annotated_videos(root):
    return read_annotated_videos(Listing(root, ""), AnnotationsConfig())


@pytest.fixture
def root(tmp_path):
    (tmp_path / "a").mkdir()
    for frame in range(4):
        Image.new("L", (32, 32), frame).save(tmp_path / "a" / f"{frame}.png")
    return tmp_path


def open_coco(root, *entries, **settings):
    content = {
        "images": [{"id": 0, "file_name": "a/1.png"}],
        "categories": [{"id": 1, "name": "arm", "keypoints": ["wrist", "elbow", "hand"]}],
        "annotations": [{"image_id": 0, "category_id": 1} | entry for entry in entries],
    }
    (root / "a.json").write_text(json.dumps(content))
    return medvid.open_dataset(root, **settings)


def open_cvat(root, body, **settings):
    (root / "a.xml").write_text(f"<annotations><version>1.1</version>{body}</annotations>")
    return medvid.open_dataset(root, **settings)


def point(label, x=5, outside=0, keyframe=1):
    return f'<points label="{label}" points="{x + 0.5},6.5" outside="{outside}" occluded="1" keyframe="{keyframe}"/>'


@pytest.mark.parametrize("values", [[5, 6, 2, 7, 8, 1, 0, 0, 0], [5.5, 6.5, 2, 7.5, 8.5, 1, 9.0, 9.0, 0]])
def test_keypoints_are_landmarks_and_remain_prompts(root, values):
    index = open_coco(root, {"keypoints": values})
    assert index.outputs[0].classes == ("wrist", "elbow")
    assert index.cases[0].points == {"points": {1: ((5, 6), (7, 8))}}
    (shape,) = annotated_videos(root)[0].annotation.frames[1]
    assert (shape.label, shape.geometry) == ("arm", Clicks((tuple(values[:2]), tuple(values[3:5]))))


def test_masks_come_first_unless_landmarks_are_asked_for(root, capsys):
    entry = {"keypoints": [5, 6, 2] * 3, "segmentation": [[1, 1, 9, 1, 9, 9]]}
    assert not open_coco(root, entry).cases[0].points
    assert open_coco(root, entry, landmarks=True).cases[0].points
    main(["--model", "unet-points", "--data", str(root), "preset=tiny", "--print-config"])
    assert "dataset.landmarks=true" in capsys.readouterr().out


def test_several_individuals_and_too_few_keypoints_are_refused(root):
    with pytest.raises(DataError, match=r"frame 1 .* several individuals"):
        open_coco(root, {"keypoints": [5, 6, 2] * 3}, {"keypoints": [7, 8, 2] * 3})
    with pytest.raises(DataError, match="for 3 keypoints"):
        open_coco(root, {"keypoints": [5, 6, 2]})


def test_each_point_of_a_skeleton_follows_its_own_keyframes(root):
    frames = [point("w") + point("e"), point("w", 6, keyframe=0) + point("e", outside=1), point("w", 7)]
    frames.append(point("w", 7, keyframe=0))
    skeletons = "".join(f'<skeleton frame="{n}" keyframe="1">{points}</skeleton>' for n, points in enumerate(frames))
    track = f'<track id="0" label="arm">{skeletons}</track>'
    found = open_cvat(root, track).cases[0].positions("points")
    np.testing.assert_array_equal(found, [[[5, 6], [5, 6]], [[6, 6], NAN], [[7, 6], NAN], [NAN, NAN]])
    assert list(open_cvat(root, track, interpolated=False).cases[0].points["points"]) == [0, 2]


def test_skeletons_that_share_names_stay_apart(root):
    hands = "".join(f'<skeleton label="{side}">{point(1)}{point(2, outside=1)}</skeleton>' for side in "LR")
    index = open_cvat(root, f'<image id="0" name="a/0.png">{point("nose")}{hands}</image>')
    assert index.outputs[0].classes == ("nose", "L-1", "R-1")


def test_clicks_of_one_label_are_prompts_unless_landmarks_are_asked_for(root):
    image = f'<image id="0" name="a/0.png">{point("tip")}</image>'
    with pytest.raises(DataError, match="medvid-run annotate"):
        open_cvat(root, image)
    assert open_cvat(root, image, landmarks=True).cases[0].points == {"points": {0: ((5, 6),)}}
    with pytest.raises(DataError, match="single points with a label each"):
        open_cvat(root, image.replace("6.5", "6.5;7,8"), landmarks=True)


def test_one_folder_of_pictures_is_divided_into_blocks(root):
    for frame in range(20):
        Image.new("L", (32, 32), frame).save(root / "a" / f"{frame}.png")
    images = (f'<image id="{n}" name="a/{n}.png">{point("tip", n)}</image>' for n in range(20))
    index = open_cvat(root, "".join(images), landmarks=True)
    assert len({case.group_id for case in index.cases}) == 10
    assert index.cases[5].points["points"] == {0: ((10, 6),), 1: ((11, 6),)}
    assert "nothing about other subjects" in " ".join(map(str, index.notes))


def test_a_skeleton_that_is_outside_has_no_points(root):
    skeletons = "".join(f'<skeleton frame="{n}" outside="{n}">{point("w")}{point("e")}</skeleton>' for n in (0, 1))
    assert list(open_cvat(root, f'<track id="0" label="arm">{skeletons}</track>').cases[0].points["points"]) == [0]


@pytest.mark.parametrize("landmarks", [False, True])
def test_a_group_of_points_does_not_hide_a_skeleton(root, landmarks):
    shapes = f'<skeleton label="arm">{point("w")}{point("e")}</skeleton><points label="scale" points="1,2;9,2"/>'
    index = open_cvat(root, f'<image id="0" name="a/0.png">{shapes}</image>', landmarks=landmarks, untagged="x")
    assert set(index.outputs[0].classes) == {"w", "e"}
    assert "scale is no landmark" in " ".join(map(str, index.notes))
    assert "dataset.untagged has no effect" in " ".join(map(str, index.notes))
