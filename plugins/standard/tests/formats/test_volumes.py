"""A volume is no video: a file whose third axis is space is read with a warning, and a cine without one."""

import nibabel
import nrrd
import numpy as np
import pytest

import medvid
from medvid_core.data.readers.info import CineInfo
from medvid_core.remarks import has_code

VOXELS = np.random.default_rng(0).integers(0, 255, (8, 6, 5), np.uint8)


def write_nifti(folder, steps, origin, voxels=VOXELS):
    affine = np.diag([*steps, 1.0])
    affine[:3, 3] = origin
    nibabel.save(nibabel.Nifti1Image(voxels, affine), folder / "a.nii")
    return "a.nii"


def write_nrrd(folder, steps, origin):
    header = {"space": "left-posterior-superior", "space directions": np.diag(steps), "space origin": origin}
    nrrd.write(str(folder / "a.nrrd"), VOXELS, header)
    return "a.nrrd"


def is_called_a_volume(folder, file, fps=""):
    (folder / "manifest.csv").write_text(f"file,label,fps\n{file},a,{fps}\n")
    (case,) = medvid.open_dataset(folder, labels=["a", "b"]).cases
    return has_code(case.notes, CineInfo.VOLUME)


@pytest.mark.parametrize("write", [write_nifti, write_nrrd])
@pytest.mark.parametrize(
    ("steps", "origin", "is_volume"),
    [
        ((0.8, 0.8, 5.0), (0, 0, 0), True),
        ((1.0, 1.0, 1.0), (-90, -120, -70), True),
        ((0.3, 0.3, 1.0), (0, 0, 0), False),
        ((0.3, 0.3, 1.0), (12, 30, 0), False),  # a cine that was cropped
    ],
)
def test_a_third_axis_in_space_is_named(tmp_path, write, steps, origin, is_volume):
    assert is_called_a_volume(tmp_path, write(tmp_path, steps, origin)) == is_volume


def test_a_frame_rate_in_the_manifest_says_that_the_axis_is_time(tmp_path):
    assert not is_called_a_volume(tmp_path, write_nifti(tmp_path, (0.8, 0.8, 5.0), (0, 0, 0)), fps=25)


@pytest.mark.parametrize("voxels", [VOXELS[:, :, None], VOXELS[:, :, :1]], ids=["cine", "still"])
def test_one_slice_is_no_volume(tmp_path, voxels):
    assert not is_called_a_volume(tmp_path, write_nifti(tmp_path, (1.5, 1.5, 8.0), (40, 40, 40), voxels))
