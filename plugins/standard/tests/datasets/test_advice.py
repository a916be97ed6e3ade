"""What error texts tell people to do: each is done here, word for word, and then works."""

import ast
import contextlib
import dataclasses
import re
from pathlib import Path

import av
import nibabel
import numpy as np
import pytest
from PIL import Image
from pydicom import dcmread, uid
from pydicom.dataset import FileDataset, FileMetaDataset
from pydicom.encaps import encapsulate, generate_frames

import medvid
import medvid_standard
from medvid.media import video
from medvid.media.fan import check_fans, fan_box
from medvid.settings.parsing import parse_overrides
from medvid.settings.run import SECTIONS
from medvid_core.data.cases import Index, Source
from medvid_core.data.readers import read_images, read_masks
from medvid_core.errors import MedvidError
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.layouts import class_folders
from medvid_standard.datasets.layouts.unlabelled import list_videos_at

CODE = [Path(package.__file__).parent for package in (medvid, medvid_standard)]
INSIDE = np.zeros((24, 32), np.uint8)
INSIDE[5:15, 8:20] = 1


def save(path: Path, picture: np.ndarray) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(picture).save(path)
    return path


def clip(path: Path, frames: list[np.ndarray], codec: str = "ffv1", pixels: str = "gray") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=25)
        stream.height, stream.width, stream.pix_fmt = *frames[0].shape, pixels
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
        container.mux(stream.encode())
    return path


def opened(path: Path, *words: str) -> Index:
    """Open a data set with settings as they are typed, and read the first mask where there are any."""
    settings = {key.removeprefix("dataset."): value for key, value in parse_overrides(words).items()}
    index = medvid.open_dataset(path, **settings)
    for case in index.cases[:1]:
        size = read_images(case.streams["video"], [0]).shape[1:3]
        if "mask" in case.streams:
            read_masks(case.streams["mask"], [0], size)
    return index


def refusal(path: Path, *words: str) -> str:
    with pytest.raises(MedvidError) as caught:
        opened(path, *words)
    return str(caught.value)


def settings_in(text: str) -> list[str]:
    """What a text says to set, such as dataset.mask_values=[0,1]."""
    return re.findall(r"dataset\.[a-z_]+=(?:\[[^\]]*\]|[\w-]+)", text)


def vtus(root: Path, *masks: np.ndarray) -> Path:
    for number, mask in enumerate(masks):
        save(root / f"Train/a/{number}.png", INSIDE * 99)
        save(root / f"Train_GT/a/{number}.png", mask)
    return root


# --- masks ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("value", [1, 7, 200])
def test_values_and_every_value(tmp_path, value):
    case = opened(vtus(tmp_path, INSIDE * value)).cases[0]
    np.testing.assert_array_equal(read_masks(case.streams["mask"], [0])[0], INSIDE)
    text = refusal(vtus(tmp_path, INSIDE * value, INSIDE * 3))
    values, nonzero = settings_in(text)
    for word in (values.replace("…", f"0,{value}"), nonzero):
        case = opened(tmp_path, word).cases[0]
        np.testing.assert_array_equal(read_masks(case.streams["mask"], [0])[0], INSIDE)


def test_masks_of_another_size(tmp_path):
    text = refusal(vtus(tmp_path, INSIDE.repeat(2, 0).repeat(2, 1) * 255))
    case = opened(tmp_path, *settings_in(text)).cases[0]
    np.testing.assert_array_equal(read_masks(case.streams["mask"], [0], INSIDE.shape)[0], INSIDE)


def test_masks_in_colour(tmp_path):
    text = refusal(vtus(tmp_path, np.dstack([INSIDE * 90, INSIDE * 0, INSIDE * 30])))
    case = opened(tmp_path, *settings_in(text)).cases[0]
    np.testing.assert_array_equal(read_masks(case.streams["mask"], [0])[0], INSIDE)


def test_settings_that_contradict_each_other(tmp_path):
    save(tmp_path / "a/Frame/1.png", INSIDE)
    save(tmp_path / "a/GT/1.png", 255 - INSIDE * 255)
    inverted = "dataset.mask_values=[255,0]"
    text = refusal(tmp_path, inverted)  # what is not black is a polyp, by default
    (word,) = (word for word in settings_in(text) if word.endswith("false"))
    case = opened(tmp_path, inverted, word).cases[0]
    np.testing.assert_array_equal(read_masks(case.streams["mask"], [0])[0], INSIDE)
    vtus(tmp_path / "b", INSIDE * 255)
    words = ["dataset.mask_values=[0,255]", "dataset.mask_ignore=255"]
    (word,) = (word for word in settings_in(refusal(tmp_path / "b", *words)) if word.endswith("-1"))
    assert opened(tmp_path / "b", *words, word)


def test_some_frames_without_a_mask(tmp_path):
    vtus(tmp_path, INSIDE, INSIDE)
    (tmp_path / "Train_GT/a/1.png").unlink()
    (tmp_path / "table.csv").write_text("file,mask\nTrain/a,Train_GT/a\n")
    text = refusal(tmp_path / "table.csv", "dataset.mask_values=[0,1]")
    assert opened(tmp_path / "table.csv", "dataset.mask_values=[0,1]", *settings_in(text)).cases[0].labelled == (0,)
    assert "or remove the frames" in refusal(tmp_path, "dataset.mask_values=[0,1]")
    (tmp_path / "Train/a/1.png").unlink()
    assert opened(tmp_path, "dataset.mask_values=[0,1]").cases[0].frames == 1


def test_masks_of_some_frames_of_a_video(tmp_path):
    clip(tmp_path / "a.mkv", [INSIDE * 90] * 4)
    save(tmp_path / "a_mask/2.png", INSIDE * 255)
    assert "set dataset.mask_sparse=true if only some frames are annotated" in refusal(tmp_path)
    advice = settings_in(refusal(tmp_path, "dataset.mask_sparse=true"))[0]
    assert opened(tmp_path, "dataset.mask_sparse=true", advice).cases[0].labelled == (2,)


def test_classes_by_file_name(tmp_path):
    for kind in ("frame", "solid", "septum"):
        save(tmp_path / f"a/1_{kind}.png", INSIDE * 255)
    text = refusal(tmp_path)
    assert settings_in(text) == ["dataset.classes=[background,solid,non-solid,septum]"]
    save(tmp_path / "b/1_non-solid.png", INSIDE * 255)
    save(tmp_path / "b/1_frame.png", INSIDE * 255)
    assert opened(tmp_path, *settings_in(text)).outputs[0].classes == ("background", "solid", "non-solid", "septum")


def test_data_sets_without_settings_of_masks_name_none(tmp_path):
    """A plugin's own data set, say, or CAMUS: there dataset.mask_values would be an unknown key."""
    grey, colour = (
        save(tmp_path / "a.png", INSIDE * 9),
        save(tmp_path / "b.png", np.dstack([INSIDE] * 2 + [INSIDE * 9])),
    )
    for path, values, size in (
        (grey, (0, 1), None),
        (grey, (0, 9), (12, 16)),
        (grey, (), None),
        (colour, (0, 1), None),
    ):
        with pytest.raises(MedvidError) as caught:
            read_masks(Source(reader="frames", paths=(str(path),), values=values), [0], size)
        assert "dataset." not in str(caught.value)


# --- labels and layouts --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("column", "cell", "names"), [("label", "{}", "labels"), ("frame_labels", "0:{}", "frame_classes")]
)
def test_classes_that_no_row_has(tmp_path, column, cell, names):
    clip(tmp_path / "a.mkv", [INSIDE])
    (tmp_path / "manifest.csv").write_text(f"file,{column}\na.mkv,{cell.format('ill')}\n")
    (word,) = settings_in(refusal(tmp_path))
    assert word == f"dataset.{names}=[…]"
    assert opened(tmp_path, word.replace("…", "well,ill")).outputs[0].classes == ("well", "ill")


def test_label_values_of_other_views(tmp_path):
    for name, frames in (("image", INSIDE * 50), ("label", INSIDE)):
        path = tmp_path / f"Site_A/patient-1-2_{name}.nii"
        path.parent.mkdir(exist_ok=True)
        nibabel.save(nibabel.Nifti1Image(frames.T[..., None], np.eye(4)), path)
    view = "dataset.views=[2]"
    _, classes, masks = settings_in(refusal(tmp_path, view))
    assert opened(tmp_path, view, classes.replace("…", "lv")).outputs[0].classes == ("background", "lv")
    assert "there is nothing to learn" in refusal(tmp_path, view, masks)  # of this one patient, without the labels


def test_parts_of_a_split_beside_each_other(tmp_path):
    for part in ("train", "test"):
        for name in ("ill", "well"):
            for number in range(2):
                clip(tmp_path / part / name / f"{number}.mkv", [INSIDE])
    with pytest.raises(MedvidError, match=r"a split, not a class.*manifest"):
        class_folders.index(tmp_path, class_folders.ClassFoldersConfig())
    assert len(opened(tmp_path / "train").cases) == 4
    rows = [f"{path.relative_to(tmp_path)},{path.parent.name},{path.parts[-3]}" for path in tmp_path.rglob("*.mkv")]
    (tmp_path / "manifest.csv").write_text("\n".join(["file,label,split", *rows]))
    assert {case.split for case in opened(tmp_path).cases} == {"train", "test"}


# --- files ---------------------------------------------------------------------------------------------------------


def test_a_damaged_video_encoded_anew(tmp_path):
    """What can be decoded of it, as FFmpeg does, is a video that is read."""
    noise = list(np.random.default_rng(0).integers(0, 255, (20, 64, 64), np.uint8))
    path = clip(tmp_path / "a.avi", noise, "mjpeg", "yuvj420p")
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
    with pytest.raises(MedvidError, match=r"re-encode what is left of it: ffmpeg -i .*a\.avi fixed\.mp4"):
        video.read(str(path), range(20))
    left: list[np.ndarray] = []
    with av.open(str(path)) as container, contextlib.suppress(av.error.FFmpegError):
        left.extend(frame.to_ndarray(format="gray") for frame in container.decode(video=0))
    assert video.read(str(clip(tmp_path / "fixed.mp4", left, "mpeg4", "yuv420p")), [5]).shape == (1, 64, 64, 3)


def test_dicom_files_that_hold_a_film(tmp_path):
    """Its stream, taken out as .mp4, is read; so are its pixels without compression."""
    film = clip(
        tmp_path / "a.mp4", [np.full((64, 64), 10 * number, np.uint8) for number in range(5)], "mpeg4", "yuv420p"
    )
    film_file = dcmread(write_dicom(tmp_path / "plain.dcm"))
    film_file.file_meta.TransferSyntaxUID = uid.MPEG4HP41
    film_file.PixelData = encapsulate([film.read_bytes()])
    film_file["PixelData"].is_undefined_length = True
    film_file.save_as(tmp_path / "film.dcm")
    with pytest.raises(
        MedvidError, match=r"which is not supported\. Convert it to \.mp4, or to DICOM without compression\."
    ):
        read_images(Source(reader="dicom", paths=(str(tmp_path / "film.dcm"),)), [0])
    (stream,) = generate_frames(dcmread(tmp_path / "film.dcm").PixelData, number_of_frames=1)
    (tmp_path / "film.mp4").write_bytes(stream)
    assert read_images(Source(reader="video", paths=(str(tmp_path / "film.mp4"),)), [4])[0].mean() == pytest.approx(
        40, abs=3
    )
    assert read_images(Source(reader="dicom", paths=(str(tmp_path / "plain.dcm"),)), [0])[0].max() == 200


def write_dicom(path: Path) -> Path:
    data = FileDataset(str(path), {}, file_meta=FileMetaDataset(), preamble=b"\0" * 128)
    data.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    data.SOPClassUID = data.file_meta.MediaStorageSOPClassUID = uid.UltrasoundMultiFrameImageStorage
    data.SOPInstanceUID = data.file_meta.MediaStorageSOPInstanceUID = "1.2.3.4"
    data.NumberOfFrames, data.Rows, data.Columns = 1, 24, 32
    data.SamplesPerPixel, data.PhotometricInterpretation, data.PixelRepresentation = 1, "MONOCHROME2", 0
    data.BitsAllocated, data.BitsStored, data.HighBit = 8, 8, 7
    data.PixelData = (INSIDE * 200).tobytes()
    data.save_as(path)
    return path


def test_a_window_for_more_bits(tmp_path):
    data = dcmread(write_dicom(tmp_path / "a.dcm"))
    data.BitsAllocated, data.BitsStored, data.HighBit = 16, 12, 11
    data.PixelData = (INSIDE.astype("<u2") * 4000).tobytes()
    data.save_as(tmp_path / "a.dcm")
    source = Source(reader="dicom", paths=(str(tmp_path / "a.dcm"),))
    with pytest.raises(MedvidError, match=r"Give it a WindowCenter and WindowWidth, or convert it to 8 bits"):
        read_images(source, [0])
    data.WindowCenter, data.WindowWidth = 2000, 4000
    data.save_as(tmp_path / "a.dcm")
    np.testing.assert_array_equal(read_images(source, [0])[0, ..., 0], INSIDE * 255)


def test_slices_saved_each_as_a_file(tmp_path):
    volumes = np.random.default_rng(0).integers(0, 255, (8, 6, 3, 5), np.uint8)
    nibabel.save(nibabel.Nifti1Image(volumes, np.eye(4)), tmp_path / "all.nii")
    with pytest.raises(MedvidError, match=r"Save each slice as a file of axes \(x, y, time\)"):
        read_images(Source(reader="nifti", paths=(str(tmp_path / "all.nii"),)), [0])
    nibabel.save(nibabel.Nifti1Image(volumes[:, :, 1], np.eye(4)), tmp_path / "one.nii")
    found = read_images(Source(reader="nifti", paths=(str(tmp_path / "one.nii"),)), [4])
    np.testing.assert_array_equal(found[0, ..., 0], volumes[:, :, 1, 4].T)


def test_fan_masks_that_do_not_fit(tmp_path):
    frames = tmp_path / "a"
    save(frames / "1.png", INSIDE * 90)
    save(frames / "fan.png", np.ones((12, 16), np.uint8))
    (case,) = list_videos_at(frames).cases
    with pytest.raises(MedvidError, match=r"Draw it on a frame of the clip, or set clip\.fan_crop=estimate"):
        check_fans([case], "auto")
    assert fan_box(case, "estimate") is not None
    save(frames / "fan.png", INSIDE * 255)
    assert fan_box(case, "mask") == (5, 8, 10, 12)
    (frames / "fan.png").unlink()
    with pytest.raises(MedvidError, match=r"Add it, or set clip\.fan_crop=auto"):
        check_fans([case], "mask")
    assert fan_box(case, "auto") is not None


# --- all of them ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_every_setting_that_a_text_names_exists():
    """Those of data sets in some data set, all others in the configuration of every run."""
    known = {name: {field.name for field in dataclasses.fields(section)} for name, section in SECTIONS.items()}
    configs = [resolve(spec.config) for spec in registry().specs(DatasetSpec)]
    known["dataset"] = {"name", "root"} | {field.name for config in configs for field in dataclasses.fields(config)}
    named = set()
    for path in [path for folder in CODE for path in folder.rglob("*.py")]:
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                named |= {found for found in re.findall(r"\b([a-z]+)\.([a-z_]+)=", node.value) if found[0] in known}
    assert len(named) > 15
    assert not {f"{section}.{key}" for section, key in named if key not in known[section]}
