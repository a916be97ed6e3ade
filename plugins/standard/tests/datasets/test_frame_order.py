"""Folders of frames are put in the order that their names say."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from medvid.system.file_names import natural_key
from medvid_core.errors import DataError
from medvid_standard.datasets.frame_order import check_frame_order, sort_frame_names
from medvid_standard.datasets.frame_series import group_series
from medvid_standard.datasets.media import locate
from medvid_standard.tools.stream.live import iterate_live_frames


def files(stems):
    return [f"{stem}.png" for stem in (stems.split("|") if isinstance(stems, str) else stems)]


def ordered(names):
    return sort_frame_names(sorted(names, key=natural_key))


@pytest.mark.parametrize(
    "stems",
    [
        [round(0.04 * n, 2) for n in range(60)],
        [n / 30 for n in range(70)],
        [f"t={n / 4:g}s" for n in range(12)],
        [f"clip7_{n / 8}".replace(".", ",") for n in range(12)],
        [round(1700000000.9 + n / 20, 2) for n in range(9)],
        [f"{n / 25:.3f}" for n in range(40)],
        [f"1.{n}" for n in range(1, 25)],
        [f"1.2.840.5.{n}" for n in range(7, 13)],
        "0.25|0.5|0.75",
        "0.0|5e-05|0.0001|0.00015",
        [f"t{n}" for n in range(-11, 4)],
        [n / 2 for n in range(-5, 4)],
        [f"frame-{n}" for n in range(12)],
        "8|09|010|11",
        "10-15-59.9|10-15-59.95|10-16-00.0|10-16-00.05",
        "23-59-58|23-59-59|00-00-00|00-00-01",
        "2024-01-31 23-59-59|2024-02-01 00-00-00|2024-02-01 00-00-01",
        "at 11.59.59 AM|at 12.00.00 PM|at 12.59.59 PM|at 1.00.00 PM",
        "101557|101558|101559|101600|101601",
        "00m58s|00m59s|01m00s|01m58s",
        "0|33|67|100|133",
        "scan|scan (1)|scan (2)|scan (10)",
        "frame (1)|frame (2)|frame (3)",
        "01_ED|02|03_ES|04",
        "a|b|c",
    ],
    ids=lambda stems: files(stems)[1],
)
def test_order_without_doubt(stems):
    names = files(stems)
    assert ordered(names) == names
    assert check_frame_order(names) == ()


@pytest.mark.parametrize(
    ("stems", "note"),
    [
        ([1, 2, 3, 4, 5, 9, 10, 11], "gaps"),
        ("cam1_0|cam1_1|cam2_0|cam2_1", "start again"),
        ("img_5|img_6|frame_7|frame_8", "more than one order"),
        ("t_-3|t_-2|t_-1", "more than one order"),
    ],
)
def test_doubt_is_said(stems, note):
    (found,) = check_frame_order(ordered(files(stems)))
    assert note in found


@pytest.mark.parametrize(
    ("other", "cause"),
    [
        ("frame_2 (1).png", "is named like a copy of frame_2.png"),
        ("frame_2 - Copy.png", "is named like a copy of frame_2.png"),
        ("frame_02.png", "have the same number"),
        ("frame_2.jpg", "have the same number"),
        ("left_2.png", "have the same number"),
        ("thumbnail.jpg", "is not numbered like the other images"),
    ],
)
def test_a_file_that_is_no_frame_of_the_sequence(other, cause):
    with pytest.raises(DataError, match=cause):
        check_frame_order(ordered([*files(f"frame_{n}" for n in range(5)), other]))


@pytest.mark.parametrize(
    "clips",
    [
        {"": [round(0.04 * n, 2) for n in range(60)]},
        {name: [f"{name}_{n / 30:.3f}" for n in range(70)] for name in "ab"},
        {str(clip): [f"{clip}.{n}" for n in range(10)] for clip in (1, 2)},
        {str(clip): [f"{clip}.{n:03}" for n in range(0, 200, 10)] for clip in (1, 2)},
    ],
)
def test_clips_in_one_folder(clips):
    names = ordered([name for stems in clips.values() for name in files(stems)])
    found = group_series([Path(name) for name in names])
    assert {clip: list(map(str, paths)) for clip, paths in found.items()} == {k: files(v) for k, v in clips.items()}


def test_folders_patterns_and_streams_agree(tmp_path):
    names = files([0.0, 0.05, 0.1, 0.15, 0.2])
    for grey, name in enumerate(names):
        Image.fromarray(np.full((4, 4), grey, np.uint8)).save(tmp_path / name)
    for text in (".", "*.png"):
        assert [path.name for path in locate(tmp_path, text).paths] == names
    assert [frame.image[0, 0, 0] for frame in iterate_live_frames(str(tmp_path), idle_s=0.01)] == list(range(5))
