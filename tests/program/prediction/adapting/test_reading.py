"""One cine in every format, orientation and number type, shown to a network that depends on place and brightness."""

import csv
import itertools
from dataclasses import replace

import cv2
import nibabel as nib
import nrrd
import numpy as np
import pydicom
import pytest
import torch

import medvid as api
from medvid.prediction.adapting.levels import measure_intensity_range, scale_video
from medvid.prediction.adapting.reading import fit_storage_statistics, harmonise_all
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import read_images, read_masks
from medvid_core.specs import OutputSpec
from medvid_standard.tools.stream.stream import predict_stream

SIDES = OutputSpec(name="mask", task="segmentation", classes=("background", "right", "left"))
KIND = OutputSpec(name="kind", task="classification", classes=("a", "b"))
LPS = np.array([[-1.5, 0, 0, 40], [0, -1.25, 0, 30], [0, 0, 8, 5], [0, 0, 0, 1]])
ORIENTATIONS = [[[a, x], [b, y], [2, 1]] for a, b in ((0, 1), (1, 0)) for x, y in itertools.product((1, -1), repeat=2)]
BYTES = [("uint8", 1, 0), ("int16", 1, 0), ("uint16", 257, 0), ("float32", 1, 0), ("float32", 1 / 255, 0)]
DEEP = [("int16", 7, -300), ("uint16", 4, 0), ("float64", 3e-5, 0)]


def draw(seed, frames=4):
    """Return a cine [T,H,W] with a bright disc on each side, and its masks."""
    random, (y, x) = np.random.default_rng(seed), np.indices((32, 48))
    masks = sum(n * (np.hypot(x - 24 * n + 12, y - random.uniform(8, 14)) < 4 + n) for n in (1, 2))
    return np.where(masks, 170, 40) + random.integers(0, 50, (frames, 32, 48)), np.stack([masks] * frames)


def to_image(frames, kind=BYTES[0], orientation=ORIENTATIONS[0], affine=LPS):
    dtype, factor, offset = kind
    return nib.Nifti1Image((frames * factor + offset).astype(dtype).T[:, :, None], affine).as_reoriented(
        np.array(orientation)
    )


def save(image, path):
    values, affine = np.asarray(image.dataobj)[:, :, 0], np.diag([-1, -1, 1, 1]) @ image.affine
    if path.suffix == ".nrrd":
        header = {"space": "LPS", "space directions": affine[:3, :3].T, "space origin": affine[:3, 3]}
        nrrd.write(str(path), values, header)
    elif path.suffix == ".dcm":
        file, lengths = pydicom.Dataset(), np.linalg.norm(affine[:3, :2], axis=0)
        file.set_pixel_data(np.ascontiguousarray(values.T), "MONOCHROME2", 8 * values.itemsize)
        file.SOPClassUID, file.Modality, file.FrameTime = pydicom.uid.MRImageStorage, "MR", 40
        file.ImageOrientationPatient = (affine[:3, :2] / lengths).T.ravel().tolist()
        file.ImagePositionPatient, file.PixelSpacing = affine[:3, 3].tolist(), lengths[::-1].tolist()
        file.WindowCenter, file.WindowWidth = 100, 150
        file.save_as(path, enforce_file_format=True)
    else:
        nib.save(image, path)
    return path


def write_data(folder, kind, orientations=ORIENTATIONS[:1] * 3, affine=LPS):
    for seed, orientation in enumerate(orientations):
        frames, masks = draw(seed)
        save(to_image(frames, kind, orientation, affine), folder / f"c{seed}.nii")
        save(to_image(masks, orientation=orientation, affine=affine), folder / f"m{seed}.nii")
    rows = (f"c{seed}.nii,m{seed}.nii" for seed in range(len(orientations)))
    (folder / "manifest.csv").write_text("\n".join(["file,mask", *rows]))
    return api.open_dataset(folder, classes=list(SIDES.classes)).cases


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight, self.seen = torch.nn.Parameter(torch.ones(())), torch.zeros(4, 32, 48)

    def forward(self, batch):
        video = batch["video"].mean(2)
        self.seen.copy_(video[0])
        classes = (video > 0.55) * (1 + (torch.arange(48) >= 24))
        kind = video.mean((1, 2, 3))[:, None] * torch.tensor([0, 5])
        return {"mask": 9.0 * torch.nn.functional.one_hot(classes, 3).movedim(-1, 2), "kind": kind}


def build(cases=(), output=SIDES, **changes):
    network, info = Network(), api.create_model("unet", outputs=[SIDES], preset="tiny").medvid
    clip, form = replace(info.clip, mean=(0.0,) * 3, std=(1.0,) * 3), fit_storage_statistics(info, cases)
    network.medvid = replace(info, outputs=(output,), clip=clip, size=(32, 48), frames=4, form=form, **changes)
    return api.Predictor.load(network)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["nii.gz", "nrrd", "dcm"])
@pytest.mark.parametrize(("learnt", "kinds"), [(BYTES[3], BYTES), (DEEP[1], BYTES + DEEP)], ids=["bytes", "deep"])
def test_one_cine_gives_the_same_pictures_and_masks_however_it_is_saved(tmp_path, ending, learnt, kinds):
    predictor = build(write_data(tmp_path, learnt))
    kinds = [kind for kind in kinds if ending != "dcm" or "float" not in kind[0]]
    for seed, (kind, orientation) in enumerate(itertools.product(kinds, ORIENTATIONS), 10):
        frames, masks = draw(seed)
        predictor(frames.astype(np.uint8))
        wanted = predictor.model.seen.clone()
        found = predictor(save(to_image(frames, kind, orientation), tmp_path / f"{seed}.{ending}"))
        assert torch.equal(predictor.model.seen, wanted), (kind, orientation)
        assert np.array_equal(found.masks.T, to_image(masks, orientation=orientation).dataobj[:, :, 0])
        assert not found.cautions


@pytest.mark.parametrize("order", itertools.permutations(range(3)))
def test_written_masks_match_the_file_whichever_axis_holds_its_slice(tmp_path, order):
    predictor, (frames, masks) = build(write_data(tmp_path, DEEP[1])), draw(9)
    orientation = [[axis, -1] for axis in order]
    path = save(to_image(frames, DEEP[0], orientation), tmp_path / "new.nii.gz")
    (folder,) = api.predict(predictor.model, path, tmp_path / "out", format="nifti", video=False, progress=False)
    written, wanted = nib.load(folder / "masks.nii.gz"), to_image(masks, orientation=orientation)
    assert np.array_equal(written.dataobj, wanted.dataobj)
    assert np.allclose(written.affine, wanted.affine)


@pytest.mark.parametrize("extreme", [1000, -2000, 1e9])
def test_an_extreme_voxel_changes_nothing_else_and_an_earlier_model_is_cautioned(tmp_path, extreme):
    frames, masks = draw(9)
    frames[3, 31, 0] = extreme
    path = save(to_image(frames, ("float32", 4, 0)), tmp_path / "new.nii")
    assert np.array_equal(build(write_data(tmp_path, DEEP[1]))(path).masks[:3], masks[:3])
    earlier = build()
    assert "extreme value" in earlier(path).cautions[0]
    assert np.allclose(earlier.model.seen, (frames - frames.min()) / np.ptp(frames), atol=1 / 255)


def test_a_small_bright_lesion_stays_brighter_than_all_tissue():
    tissue = np.repeat(np.arange(300.0, 401), 200)
    assert measure_intensity_range(np.append(tissue, [4000] * 3)).high == 400
    assert measure_intensity_range(np.append(tissue, [4000] * 30)).high == pytest.approx(425, abs=0.1)


def test_a_rare_structure_on_an_empty_background_is_no_outlier():
    assert measure_intensity_range(np.append(np.zeros(10_000), [300, 900])) == (0, 900, 0)


def test_an_earlier_model_reads_a_file_as_stored_and_names_the_risk(tmp_path):
    frames, masks = draw(9)
    found = build()(save(to_image(frames, orientation=ORIENTATIONS[2]), tmp_path / "new.nii"))
    assert np.array_equal(found.masks == 1, masks[..., ::-1] == 2)
    assert "left and right may be exchanged" in found.cautions[0]


def test_training_videos_are_turned_like_the_majority_with_their_masks(tmp_path):
    cases = write_data(tmp_path, BYTES[4], [ORIENTATIONS[n] for n in (5, 0, 3, 0)])
    for seed, case in enumerate(harmonise_all(build(cases).info, cases)):
        assert np.array_equal(read_images(case.streams["video"], range(4))[..., 0], draw(seed)[0])
        assert np.array_equal(read_masks(case.streams["mask"], range(4)), draw(seed)[1])
        assert case.spacing == (1.25, 1.5)


@pytest.mark.slow
def test_a_run_learns_the_same_from_files_that_are_stored_in_different_ways(tmp_path):
    settings = {"preset": "tiny", "train.max_steps": 4, "dataset.classes": list(SIDES.classes), "clip.size": [32, 48]}
    runs = []
    for name, kind, numbers in (("alike", DEEP[1], [0] * 8), ("mixed", DEEP[2], [0, 3, 0, 5, 0, 2, 6, 1])):
        (tmp_path / name).mkdir()
        write_data(tmp_path / name, kind, [ORIENTATIONS[number] for number in numbers])
        runs.append(api.train("unet", tmp_path / name, settings, out=tmp_path / f"{name}-run"))
    torch.testing.assert_close(*(api.Predictor.load(run).model.state_dict() for run in runs), rtol=0, atol=0)
    assert runs[0].summary[0]["value"] == pytest.approx(runs[1].summary[0]["value"], abs=1e-3)
    assert any("another orientation" in note for note in runs[1].notes)
    frames = draw(20, frames=8)[0]
    files = [save(to_image(frames, DEEP[0], ORIENTATIONS[n]), tmp_path / f"{n}.nii") for n in (0, 3)]
    upright, turned = map(api.Predictor.load(runs[1]), files)
    assert np.mean(upright.masks == turned.masks[:, ::-1, ::-1]) > 0.999
    write_data(tmp_path, DEEP[1], [ORIENTATIONS[3]] * 8)
    tuned = api.train("unet", tmp_path, settings, weights=runs[0], out=tmp_path / "tuned")
    assert api.Predictor.load(tuned).info.form.reading.planes == (((1, 0, 0), (0, 1, 0)),)


@pytest.mark.parametrize("ending", ["nii", "nrrd"])
@pytest.mark.parametrize("placeholder", [np.eye(4), np.diag([0.3, 0.3, 1, 1])])
def test_a_placeholder_is_compared_only_with_its_reoriented_copies(tmp_path, placeholder, ending):
    frames, masks = draw(9)
    for name, learnt, given in (("header", LPS, placeholder), ("model", placeholder, LPS)):
        (folder := tmp_path / name).mkdir()
        predictor = build(write_data(folder, BYTES[0], affine=learnt))
        found = predictor(save(to_image(frames, affine=given), folder / f"new.{ending}"))
        assert np.array_equal(found.masks, masks)
        assert found.cautions[0].startswith(f"The {name} records no position")
    for number, orientation in enumerate(ORIENTATIONS):
        found = predictor(save(to_image(frames, BYTES[0], orientation, placeholder), tmp_path / f"{number}.{ending}"))
        assert np.array_equal(found.masks.T, to_image(masks, orientation=orientation).dataobj[:, :, 0])
        assert not found.cautions


def test_a_plane_that_training_lacked_is_shown_as_scanners_store_it(tmp_path):
    predictor, (frames, masks) = build(write_data(tmp_path, BYTES[0])), draw(9)
    for number, orientation in enumerate(ORIENTATIONS):
        found = predictor(save(to_image(frames, BYTES[0], orientation, LPS[[0, 2, 1, 3]]), tmp_path / f"{number}.nii"))
        assert np.array_equal(found.masks.T, to_image(masks, orientation=orientation).dataobj[:, :, 0])


def test_a_blank_slice_of_a_stack_is_predicted(tmp_path):
    frames = draw(9)[0].astype(np.int16).T
    nib.save(nib.Nifti1Image(np.stack([4 * frames, 0 * frames], 2), LPS), tmp_path / "stack.nii")
    model = build(write_data(tmp_path, DEEP[1])).model
    assert len(api.predict(model, tmp_path / "stack.nii", tmp_path / "out", video=False, progress=False)) == 2


def test_deep_values_without_outliers_give_an_earlier_model_no_caution(tmp_path):
    assert not build(output=KIND)(save(to_image(draw(9)[0], DEEP[1]), tmp_path / "new.nii")).cautions


def test_deep_ultrasound_is_never_read_past_the_check_for_names(tmp_path):
    frames, still = np.zeros((4, 128, 192), int), np.zeros((128, 192), np.uint8)
    frames[:, 48:112, 48:144] = np.tile(draw(9)[0], (1, 2, 2))
    frames += cv2.putText(still, "DOE JANE", (4, 14), cv2.FONT_HERSHEY_PLAIN, 1, 200)
    file = pydicom.dcmread(path := save(to_image(frames, BYTES[1]), tmp_path / "new.dcm"))
    file.Modality = "IVUS"
    file.save_as(path)
    predictor = build(write_data(tmp_path, DEEP[1]))
    predictor(path)
    assert predictor.model.seen.any()
    assert not predictor.model.seen[:, :5].any()


def test_a_streamed_file_gets_the_answer_of_predict(tmp_path):
    model, frames = api.create_model("cnn-mamba", outputs=[KIND], preset="tiny"), draw(9, frames=12)[0]
    model.medvid = replace(
        model.medvid, frames=12, form=fit_storage_statistics(model.medvid, write_data(tmp_path, DEEP[1]))
    )
    api.save_model(model, file := tmp_path / "model.safetensors")
    frames[9:] *= 3  # a contrast agent arrives
    path = save(to_image(frames, DEEP[1], ORIENTATIONS[5]), tmp_path / "new.dcm")
    predict_stream(file, str(path), tmp_path / "out")
    *_, last = csv.DictReader((tmp_path / "out/stream.csv").read_text().splitlines())
    assert float(last["kind/b"]) == pytest.approx(api.Predictor.load(file)(path).probabilities["kind"]["b"], abs=1e-6)


def test_black_frames_are_named():
    predictor, frames = build(), draw(9, frames=20)[0] / 255
    assert not predictor(frames).cautions
    assert predictor(frames / 255).cautions[0].startswith("The frames are black")
    frames[8:12] = 0
    assert predictor(frames).cautions[0].startswith("Some frames are black")


def test_a_file_that_begins_with_its_time_axis_is_cautioned(tmp_path):
    nib.save(nib.Nifti1Image(draw(9, frames=10)[0].astype(np.uint8), np.eye(4)), tmp_path / "new.nii")
    assert "read as 48 frames of 10 x 32 pixels" in build()(tmp_path / "new.nii").cautions[0]


def test_a_long_video_is_cautioned_until_all_of_it_is_seen():
    predictor, frames = build(output=KIND, windows=2), draw(9, frames=60)[0].astype(np.uint8)
    frames[4:-4] = 255
    part, whole = predictor(frames), predictor(frames, settings={"clip.windows": 0})
    assert "2 windows, 8 frames in all" in part.cautions[0]
    assert whole.probabilities["kind"]["b"] > part.probabilities["kind"]["b"] + 0.1
    assert whole.cautions == predictor(frames[:12]).cautions == ()
    assert predictor.info.windows == 2


def test_a_folder_is_scaled_anew_if_a_later_frame_is_replaced(tmp_path):
    ramp = np.tile(np.arange(101, dtype=np.uint8), (8, 1))
    paths = tuple(str(tmp_path / f"{number}.png") for number in range(3))
    for path in paths:
        cv2.imwrite(path, ramp)
    video = Case(case_id="a", group_id="a", frames=3, streams={"video": Source(reader="frames", paths=paths)})
    assert read_images(scale_video(video, stretch_contrast=True).streams["video"], [0]).max() == 255
    cv2.imwrite(paths[2], 2 * ramp)
    assert read_images(scale_video(video, stretch_contrast=True).streams["video"], [0]).max() == 128
