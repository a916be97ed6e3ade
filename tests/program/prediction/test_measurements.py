"""``predict`` measures its masks, and a repeated call is right. The model outlines whatever is bright."""

import math
import os

import nibabel
import numpy as np
import pytest
import torch
from PIL import Image

from medvid import ClipSpec, ConfigError, DataError, ModelSpec, OutputSpec, Predictor, create_model, predict
from medvid.own.specs import register_temporarily
from medvid_core.io.tables import read_rows

Y, X = np.ogrid[-48:48, -40:40]
WIDTHS = 17 + 3 * np.sin(np.arange(20) * 2 * np.pi / 20)
BEAT = np.stack([255 * ((Y / 38) ** 2 + (X / width) ** 2 < 1) for width in WIDTHS]).astype(np.uint8)


class Bright(torch.nn.Module):
    def forward(self, batch):
        return {"mask": batch["video"][:, :, :1]}


@pytest.fixture(scope="module")
def model():
    spec = ModelSpec(name="bright", tasks=("segmentation",), build=lambda: Bright(), clip=ClipSpec(size=(96, 80)))
    with register_temporarily("model", "own-bright", spec) as name:
        return create_model(name, outputs=[OutputSpec(name="mask", task="segmentation", classes=("lv",))])


def test_areas_volumes_and_ejection_fraction_are_those_of_the_ellipsoid(model):
    found = Predictor.load(model)(BEAT, fps=20, spacing=1.2)
    assert found.areas["lv"] == pytest.approx(math.pi * 38 * WIDTHS * 1.44, rel=0.02)
    assert found.frame_rows[5] == {
        "case_id": "frames",
        "frame": 5,
        "time_s": 0.25,
        "area_mm2/lv": found.row["largest_area_mm2/lv"],
    }
    assert found.row["edv_ml"] == pytest.approx(4 / 3 * math.pi * 38 * 20**2 * 1.2**3 / 1000, rel=0.05)
    assert found.row["ejection_fraction_percent"] == pytest.approx(100 * (1 - (14 / 20) ** 2), abs=2)
    assert found.plot().axes[-1].get_ylabel() == "area (mm²)"


def test_what_cannot_be_measured_has_a_reason_and_no_number(assert_mentions, model):
    unscaled, short = (Predictor.load(model)(frames, fps=20).row for frames in (BEAT, BEAT[:4]))
    assert unscaled["smallest_area_pixels/lv"] == np.count_nonzero(BEAT[15])
    assert "edv_ml" not in unscaled
    assert "No volumes: the pixel spacing is unknown." in unscaled["findings"]
    assert "ejection_fraction_percent" not in short
    assert_mentions(short["findings"], "No ejection fraction", "too short")
    assert short["caveats"].endswith("so possibly biased: area of lv.")
    assert unscaled["caveats"].endswith("so possibly biased: ejection fraction, longitudinal strain, area of lv.")


@pytest.mark.parametrize("slices", [1, 2])
def test_nifti_masks_lie_on_their_cine(model, slices, tmp_path):
    affine = np.array([[0, 1.5, 0, 30], [-1.25, 0, 0, -20], [0, 0, 8, 5], [0, 0, 0, 1]])
    voxels = np.stack([np.roll(BEAT[:4].T, 5 + number, 0) for number in range(slices)], 2)
    cine = nibabel.Nifti1Image(voxels, affine)
    cine.header["db_name"] = "a patient"
    nibabel.save(cine, tmp_path / "cine.nii.gz")
    folder = predict(model, tmp_path / "cine.nii.gz", tmp_path / "out", format="nifti", video=False)[-1]
    masks, last = nibabel.load(folder / "masks.nii.gz"), cine.slicer[:, :, slices - 1 :]
    assert np.array_equal(masks.dataobj, last.get_fdata() > 0)
    assert np.allclose(masks.affine, last.affine)
    assert masks.header["db_name"] == b""
    first = next(iter(read_rows(folder / "frames.csv")))
    assert float(first["area_mm2/lv"]) == np.count_nonzero(BEAT[0]) * 1.5 * 1.25
    assert "area (mm²)" in (folder / "areas.svg").read_text("utf-8")


def test_a_still_has_one_area_and_no_chart_over_time(model, tmp_path):
    Image.fromarray(BEAT[0]).save(tmp_path / "still.png")
    (folder,) = predict(model, tmp_path / "still.png", tmp_path / "out", video=False)
    assert not (folder / "areas.svg").exists()
    assert f"<dd>{np.count_nonzero(BEAT[0]):,} pixels</dd>" in (tmp_path / "out/predictions.html").read_text("utf-8")


@pytest.fixture
def clip(tmp_path):
    (tmp_path / "clip").mkdir()
    for number, frame in enumerate(BEAT[:9]):
        Image.fromarray(frame).save(tmp_path / "clip" / f"{number}.png")
    return tmp_path / "clip"


def test_a_repeated_call_returns_the_same_and_notices_any_changed_frame(model, clip, tmp_path):
    first = predict(model, clip, tmp_path / "out", video=False)
    os.utime(clip / "2.png", (1, 1))  # as after a copy
    assert predict(model, clip, tmp_path / "out", video=False) == first == [tmp_path / "out" / "clip"]
    Image.fromarray(BEAT[15]).save(clip / "2.png")
    with pytest.raises(DataError, match="before the video's files were changed"):
        predict(model, clip, tmp_path / "out", video=False)
    with pytest.raises(ConfigError, match="--format seg-nrrd"):
        predict(model, clip, tmp_path / "other", format="nifti")


def test_the_sector_is_cropped_for_one_call_alone(model, clip):
    Image.fromarray((255 * (Y + 0 * X < 0)).astype(np.uint8)).save(clip.with_name("clip_fan.png"))
    predictor = Predictor.load(model)
    cropped = predictor(clip, settings={"clip.fan_crop": "auto"}).masks
    assert (cropped[:, :48].any(), cropped[:, 48:].any(), predictor(clip).masks[:, 48:].any()) == (True, False, True)


def test_an_animated_picture_is_a_video(model, tmp_path):
    first, *others = map(Image.fromarray, BEAT[:4])
    first.save(tmp_path / "cine.gif", save_all=True, append_images=others)
    with Image.open(tmp_path / "cine.gif") as cine:
        assert np.array_equal(Predictor.load(model)(cine).masks, BEAT[:4] > 0)
