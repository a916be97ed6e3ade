"""Text outside the sector is blacked out; tissue, other modalities and older models' input are not."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageDraw
from pydicom import uid

import medvid_core
from medvid.media.fan_estimate import choose_sample_frames
from medvid.media.text import read_redacted_frame
from medvid.prediction.videos import plan_clips
from medvid.testing.parity import load_module
from medvid_core.data.loader import load_sample
from medvid_core.data.readers import read_images
from medvid_core.data.sampling import get_window_indices
from medvid_core.errors import DataError
from medvid_core.models.build import make_model_info
from medvid_core.models.info import ModelInfo
from medvid_standard.datasets.media import locate
from medvid_standard.formats import dicom
from medvid_standard.formats.dicom_notes import notes
from medvid_standard.formats.joined import join
from medvid_standard.formats.marks import BurnedInMarks

files = load_module(Path(__file__).with_name("test_dicom.py"))
Y, X = np.mgrid[:240, :320]
SECTOR = (np.hypot(Y - 30, X - 160) < 200) & (abs(np.arctan2(X - 160, Y - 30)) < 0.7)


def letters(place=(4, 40), size=SECTOR.shape):
    canvas = Image.new("1", size[::-1])
    ImageDraw.Draw(canvas).text(place, "DOE JOHN", fill=1, font_size=13)
    return np.asarray(canvas)


def cine(frames=4, place=(4, 40)):
    video = np.random.default_rng(0).integers(40, 120, (frames, *SECTOR.shape), np.uint8) * SECTOR
    video[:, letters(place)] = 230
    return video


def case_of(path, video, **tags):
    return locate(path.parent, files.write(path, video, **tags).name).case("a")


def read(case):
    return read_images(case.streams["video"], range(case.frames))[..., 0]


def test_text_goes_tissue_stays_and_the_share_is_told(tmp_path):
    case = case_of(tmp_path / "a", cine(), BurnedInAnnotation="NO")
    assert np.array_equal(read(case), cine() * SECTOR)
    share = 1 - dicom.find_marks(case.streams["video"].paths).black_out(np.ones((1, 240, 320, 3))).mean()
    (note,) = notes([case], True)
    assert note.endswith(f"They cover {100 * share:.1f} % of the image, and include text.")
    assert "clip.black_out=false" in notes([case], False)[1]


@pytest.mark.parametrize(("paper", "ink"), [(90, 255), (220, 0), (0, 50)])
def test_a_banner_that_touches_the_apex_keeps_no_outline_of_its_letters(tmp_path, paper, ink):
    video = cine()
    video[:, :30] = np.where(letters((90, 6)), ink, paper)[:30]
    found = read(case_of(tmp_path / "a", video))
    assert not found[:, 8:21, 90:150].any()
    assert np.array_equal(found * SECTOR, video * SECTOR)


def test_a_frozen_sector_beside_a_live_one_stays(tmp_path):
    video = np.concatenate([cine(), cine(1).repeat(4, 0)], 2)
    found = read(case_of(tmp_path / "a", video))
    assert np.array_equal(found[:, 40:], (video * np.tile(SECTOR, 2))[:, 40:])  # but for the very tip


def test_a_still_wall_above_fluid_stays(tmp_path):
    video = cine()
    video[:, :110] = 0
    video[:, 10:34] = ((120 + 80 * np.sin(Y + X / 8)) * np.exp(-(((X - 160) / 60) ** 2)))[10:34]  # in layers
    assert np.array_equal(read(case_of(tmp_path / "a", video)), video)


def test_a_shaded_banner_is_not_taken_for_a_wall(tmp_path):
    video = cine()
    video[:, :24] = (30 + 3 * Y + 80 * (letters((90, 4)) | letters((160, 4))))[:24]
    assert not read(case_of(tmp_path / "a", video))[:, letters((90, 4)) | letters((160, 4))].any()


@pytest.mark.parametrize("frames", [1, 4])
def test_still_tissue_stays_if_the_header_lists_only_the_colour_box(tmp_path, frames):
    video = cine(1).repeat(frames, 0)
    video[:, 120:170, 130:190] = cine(frames)[:, 120:170, 130:190]
    case = case_of(tmp_path / "a", video, SequenceOfUltrasoundRegions=[files.region((130, 120, 189, 169))])
    assert np.array_equal(read(case)[:, 40:], (video * SECTOR)[:, 40:])


def test_dim_text_in_a_still_is_hidden_in_pictures(tmp_path):
    video = np.where(letters(), 100, cine(1))
    case = case_of(tmp_path / "a", video, SequenceOfUltrasoundRegions=[files.region((0, 0, 319, 239))])
    assert np.array_equal(read_redacted_frame(case, 0)[None, ..., 0], video * SECTOR)


def test_text_over_the_sector_is_hidden_in_pictures_but_not_from_the_network(tmp_path):
    case = case_of(tmp_path / "a", video := cine(place=(130, 150)))
    assert not any(read_redacted_frame(case, frame)[letters((130, 150))].any() for frame in range(4))
    assert np.array_equal(read(case), video)


@pytest.mark.parametrize("modality", ["XA", "MR", "ES"])
@pytest.mark.parametrize("kind", [uid.XRayAngiographicImageStorage, uid.UltrasoundMultiFrameImageStorage])
def test_other_modalities_are_untouched(tmp_path, modality, kind):
    case = case_of(tmp_path / "a", cine(), Modality=modality, SOPClassUID=kind)
    assert np.array_equal(read(case), cine())
    assert notes([case], True) == []


def test_stills_need_regions_and_screenshots_are_refused(tmp_path):
    regions = {"SequenceOfUltrasoundRegions": [files.region((0, 0, 319, 239))]}
    assert np.array_equal(read(case_of(tmp_path / "a", cine(1), **regions)), cine(1) * SECTOR)
    with pytest.raises(DataError, match="Nothing moves"):
        read(case_of(tmp_path / "b", cine(1)))
    with pytest.raises(DataError, match=r"screenshot.*save it as PNG"):
        read(case_of(tmp_path / "c", cine(1), Modality="OT", SOPClassUID=uid.SecondaryCaptureImageStorage, **regions))
    Image.fromarray(cine(1)[0]).save(tmp_path / "c.png")
    assert np.array_equal(read(locate(tmp_path, "c.png").case("c")), cine(1))


def test_a_file_per_frame_within_joined_visits(tmp_path):
    for number, frame in enumerate(cine()):
        files.write(tmp_path / f"{number}.dcm", frame[None], InstanceNumber=number)
    source = join([locate(tmp_path, ".").source()], [4])
    assert np.array_equal(read_images(source, [2])[0, ..., 0], cine()[2] * SECTOR)
    assert np.array_equal(read_images(replace(source, as_recorded=True), [2])[0, ..., 0], cine()[2])


def test_older_models_and_echoprime_read_what_they_always_did(tmp_path):
    def sees_the_recording(info):
        clips, _ = plan_clips(info, info.clip_config(), [])
        one, other = (
            load_sample(case, *get_window_indices(0, 4, clips.config), clips)["video"] for case in (ultrasound, plain)
        )
        return one.equal(other)

    ultrasound = case_of(tmp_path / "a", cine())
    plain = case_of(tmp_path / "b", cine(), SOPClassUID=uid.XRayAngiographicImageStorage)
    outputs = [medvid_core.OutputSpec(name="label", task="classification", classes=("a", "b"))]
    new = make_model_info("cnn", outputs, "tiny", {})
    assert not sees_the_recording(new)
    assert sees_the_recording(ModelInfo.from_dict({k: v for k, v in new.to_dict().items() if k != "black_out"}))
    echoprime = make_model_info("probe", outputs, "full", {"encoder": "echoprime"})
    assert not echoprime.black_out
    assert sees_the_recording(echoprime)
    assert make_model_info("probe", outputs, "full", {"encoder": "echoprime", "crop": "whole"}).black_out


OUTLINES = {  # of the sectors, x and y as fractions, model-labelled
    "dicom_cine/I_00000[13].dcm": [(0.5, 0.02), (0.24, 0.38), (0.24, 0.73), (0.5, 0.81), (0.75, 0.74), (0.89, 0.59)],
    "dicom_cine/examples_ybr_color.dcm": [(0.52, 0.1), (0.14, 0.62), (0.3, 0.77), (0.53, 0.83), (0.9, 0.62)],
    "cls_stress_echo_dicom/*.dcm": [(0.5, 0.15), (0, 0.8), (0, 0.93), (1, 0.93), (1, 0.8)],  # common to all zooms
    "cls_pocus_lung/*/*": [(0, 0), (0, 1), (1, 1), (1, 0)],
}


@pytest.mark.slow
@files.needs_shared
@pytest.mark.parametrize("pattern", OUTLINES)
def test_no_pixel_of_a_real_sector_is_changed(pattern):
    paths = sorted(files.SHARED.glob(pattern))
    assert paths
    for path in paths:
        case = locate(path.parent, path.name).case("a")
        source, frames = case.streams["video"], choose_sample_frames(case.frames)
        before = read_images(replace(source, as_recorded=True), frames)
        after = (
            read_images(source, frames)
            if path.suffix == ".dcm"
            else BurnedInMarks.find(before).black_out(before.copy())
        )
        inside = Image.new("1", before.shape[2:0:-1])
        ImageDraw.Draw(inside).polygon([(x * inside.width, y * inside.height) for x, y in OUTLINES[pattern]], fill=1)
        assert not (before != after)[:, np.asarray(inside)].any(), path
        if "stress" in pattern:  # ticks and lines reach into dark corners: nothing that moves may go with them
            assert np.ptp(before, axis=0)[(before != after).any(0)].max(initial=0) <= 32, path
        if "dicom_cine" in pattern:
            name = letters((4, 30), before.shape[1:3])
            before[:, name] = 200
            assert not BurnedInMarks.find(before).black_out(before)[:, name].any()
