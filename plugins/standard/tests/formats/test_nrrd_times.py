"""The frame times of NRRD files from the PLUS toolkit, 3D Slicer and others."""

import numpy as np
import pytest

import medvid

EVEN = [0, 0.1, 0.2, 0.3, 0.4]
UNEVEN = [0, 0.1, 0.15, 0.35, 0.4]


def open_case(folder, lines):
    header = ["NRRD0004", "type: uint8", "dimension: 3", "sizes: 8 6 5", "kinds: domain domain list", "encoding: raw"]
    (folder / "a.nrrd").write_bytes("\n".join([*header, *lines, "", ""]).encode() + bytes(range(240)))
    (folder / "manifest.csv").write_text("file,label\na.nrrd,a\n")
    (case,) = medvid.open_dataset(folder, labels=["a", "b"]).cases
    return case


def plus(values, key="Timestamp"):
    return [f"Seq_Frame{frame:04d}_{key}:={value}" for frame, value in enumerate(values) if value is not None]


def slicer(values, unit):
    return [f'units: "" "" "{unit}"', f"axis 2 index values:={' '.join(map(str, values))}"]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (plus(np.add(EVEN, 215.3)), EVEN),
        (plus(np.add(UNEVEN, 1.7e9)), UNEVEN),
        (plus(UNEVEN) + plus(EVEN, "UnfilteredTimestamp"), UNEVEN),
        (plus([0] * 5) + plus(UNEVEN, "UnfilteredTimestamp"), UNEVEN),
        (plus([None, 0.1, "nan", 0.3, 0.4]), EVEN),
        (plus([0, 0.1, 0.1, 0.3, 0.4]), EVEN),
        (slicer(UNEVEN, "s"), UNEVEN),
        (slicer(np.multiply(UNEVEN, 1000), "msec"), UNEVEN),
        (['units: "" "" "ms"', "spacings: 1 1 100"], EVEN),
    ],
)
def test_each_frame_gets_its_time(tmp_path, lines, expected):
    case = open_case(tmp_path, lines)
    assert case.fps == pytest.approx(10, rel=1e-4)
    np.testing.assert_allclose(case.times_of(np.arange(5)), expected, atol=1e-5)
    assert not case.notes


@pytest.mark.parametrize(
    "lines", [[], plus([0] * 5), plus("abcde"), slicer(range(5), ""), slicer(range(5), "mm"), slicer("abcde", "s")]
)
def test_numbers_that_are_no_times_give_no_rate(tmp_path, lines):
    assert not open_case(tmp_path, lines).is_timed


def test_a_clock_that_starts_again_and_invalid_images_are_said(tmp_path):
    case = open_case(tmp_path, plus([5, 5.1, 0, 0.1, 9]) + plus(["OK", "INVALID"], "ImageStatus"))
    assert not case.is_timed
    assert "no valid image" in case.notes[0]
    assert "run backwards" in case.notes[1]


@pytest.mark.parametrize(("lines", "hashed_fps"), [(plus(UNEVEN), None), (slicer(UNEVEN, "s"), 10)])
def test_the_fingerprints_of_stored_runs_stay(tmp_path, lines, hashed_fps):
    assert open_case(tmp_path, lines).stated_timing == (hashed_fps, ())
