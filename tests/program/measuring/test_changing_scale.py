"""Values that need one scale or the true frame rate are withheld unless the headers of a cine state them."""

from dataclasses import replace

import numpy as np
import pytest
from pydicom import uid
from pydicom.dataset import Dataset

from medvid.cohort.index import find_loose_videos
from medvid.measuring.reasons import Reason
from medvid.prediction.measures import measure_builtin
from medvid_core import OutputSpec, PredictedMasks

OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("lv",))
ROWS, COLUMNS = np.indices((64, 96))
SHARES = 1 - 0.4 * (1 - np.cos(2 * np.pi * (np.arange(16) - 3) / 12)) / 2


def make_item(**elements):
    made = Dataset()
    made.update(elements)
    return made


def draw(share, mm):
    is_inside = np.hypot((56 - ROWS) * mm / 80, (COLUMNS - 24) * mm / (26 * share**0.5)) < 1
    return np.uint8(is_inside & (ROWS < 56))


def write(path, pixels, **elements):
    made = make_item(SOPClassUID=uid.UltrasoundImageStorage, Modality="US", ViewName="A4C", SeriesInstanceUID="1.2")
    made.set_pixel_data(pixels, "MONOCHROME2", 8)
    made.update(elements)
    made.save_as(path, enforce_file_format=True)


def make_region(left, mm):
    return make_item(
        RegionSpatialFormat=1,
        RegionDataType=1,
        RegionLocationMinX0=left,
        RegionLocationMaxX1=left + 47,
        RegionLocationMinY0=0,
        RegionLocationMaxY1=63,
        PhysicalUnitsXDirection=3,
        PhysicalUnitsYDirection=3,
        PhysicalDeltaX=mm / 10,
        PhysicalDeltaY=mm / 10,
    )


def write_cine(folder, layout, frames, scales):
    if layout == "one file":
        groups = [make_item(PixelMeasuresSequence=[make_item(PixelSpacing=[mm, mm])]) for mm in scales]
        write(folder / "cine.dcm", frames, FrameTime=66, PerFrameFunctionalGroupsSequence=groups)
        return
    for number, (frame, mm) in enumerate(zip(frames, scales, strict=True)):
        stated = {
            "spacing": {"PixelSpacing": [mm, mm]},
            "region": {"SequenceOfUltrasoundRegions": [make_region(0, mm)]},
            "two panes": {"SequenceOfUltrasoundRegions": [make_region(0, mm), make_region(48, 0.5)]},
        }
        write(folder / f"{number}.dcm", frame, InstanceNumber=number + 1, TriggerTime=66 * number, **stated[layout])


def measure(folder, layout, scales, **stated):
    masks = np.array(list(map(draw, SHARES, scales, strict=False)))
    speckle = np.random.default_rng(0).integers(20, 60, masks.shape, np.uint8)
    write_cine(folder, layout, 180 * masks + speckle, scales)
    (case,) = find_loose_videos(folder).cases
    return measure_builtin(PredictedMasks(case=replace(case, **stated), output=OUTPUT, read=masks.__getitem__))


@pytest.mark.parametrize("layout", ["spacing", "region", "two panes", "one file"])
def test_a_cine_of_one_scale_is_measured(tmp_path, layout):
    found = measure(tmp_path, layout, [1.6] * 16).columns
    assert found["ejection_fraction_percent"] == pytest.approx(40, abs=3)
    assert found["edv_ml"] == pytest.approx(2 / 3 * np.pi * 80 * 26**2 / 1000, rel=0.05)


@pytest.mark.parametrize("layout", ["spacing", "region", "two panes", "one file"])
def test_a_scale_that_changes_withholds_every_value(tmp_path, layout):
    found = measure(tmp_path, layout, [1.6] * 6 + [1.75] * 10)
    assert {value.withheld for value in found.values} == {Reason.RESCALED}
    assert not found.events


def test_one_stated_spacing_does_not_mend_a_scale_that_changes(tmp_path):
    found = measure(tmp_path, "region", [1.6] * 6 + [1.75] * 10, spacing=(1.6, 1.6))
    assert {value.withheld for value in found.values} == {Reason.RESCALED}


@pytest.mark.parametrize(("keyword", "rate"), [("CineRate", 75), ("RecommendedDisplayFrameRate", None)])
def test_a_rate_for_playback_gives_no_heart_rate(tmp_path, keyword, rate):
    masks = np.array([draw(share, 1.6) for share in np.resize(SHARES[:12], 28)])
    write(tmp_path / "cine.dcm", 200 * masks, SequenceOfUltrasoundRegions=[make_region(0, 1.6)], **{keyword: 15})
    (case,) = find_loose_videos(tmp_path).cases
    found = measure_builtin(PredictedMasks(case=case, output=OUTPUT, read=masks.__getitem__)).columns
    assert (found["beats"], found.get("heart_rate_bpm")) == (2, pytest.approx(rate, abs=0.1))
