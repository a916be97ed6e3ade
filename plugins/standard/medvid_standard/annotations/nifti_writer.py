"""``predict --format nifti``: masks that a viewer can overlay on their NIfTI cine."""

from typing import Any

import nibabel
import numpy as np

from medvid.prediction.results import Predicted, PredictRequest
from medvid.prediction.writing import read_mask
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, join_truncated
from medvid_standard.annotations.writing import mask_classes
from medvid_standard.datasets.masks.mask_provenance import NIFTI_MARK, checksum_frames
from medvid_standard.formats.nifti import SLICE_READER

FILE = "masks.nii.gz"


class NiftiWriter:
    """Writes NIfTI masks for ``predict``; implements `medvid.prediction.results.Writer`.

    Raises:
        ConfigError: if the model predicts no masks, or a video is not a NIfTI cine.
    """

    def __init__(self, request: PredictRequest) -> None:
        self.request = request
        mask_classes(request, "nifti")
        if other_case_ids := [case.case_id for case, _ in request.cases if not _is_nifti(case)]:
            raise ConfigError(
                "--format nifti takes its geometry from a NIfTI cine, and these videos are not NIfTI cines: "
                f"{join_truncated(other_case_ids)}. Use --format seg-nrrd, which also writes the frames as a volume."
            )

    def write(self, predicted: Predicted) -> None:
        """Write the masks with the cine's shape and position. The header is new, so it names no patient."""
        source = predicted.case.streams["video"]
        cine: Any = nibabel.load(source.paths[0])
        shape = list(cine.shape)
        slice_to_volume = np.eye(4)  # maps the voxel indices of the masks to those of the cine
        if source.reader == SLICE_READER:  # the video is one slice of a volume [X,Y,Z,T]
            slice_index = source.options[0]
            shape[2] = 1
            slice_to_volume[2, 3] = slice_index
        class_indices = np.stack([read_mask(path) for path in predicted.masks])  # [T,H,W]
        image_class = type(cine)  # NIfTI-1 or NIfTI-2
        masks = image_class(class_indices.T.reshape(shape), affine=None)
        for name in ("pixdim", "xyzt_units", "toffset"):
            masks.header[name] = cine.header[name]
        for get_affine, set_affine in ((cine.get_qform, masks.set_qform), (cine.get_sform, masks.set_sform)):
            affine, code = get_affine(coded=True)
            if code:  # 0 means that the cine does not have this affine
                set_affine(affine @ slice_to_volume, code)
        masks.header.set_intent("label")
        # Mark the masks as predicted. The checksums later reveal which frames a person has corrected.
        masks.header["descrip"] = NIFTI_MARK
        checksums = checksum_frames(masks.dataobj, predicted.case.frames)
        masks.header.extensions.append(nibabel.nifti1.Nifti1Extension("comment", b" ".join([NIFTI_MARK, *checksums])))
        nibabel.save(masks, predicted.folder / FILE)

    def finish(self) -> None:
        """Report how to open the files."""
        self.request.progress.say(f"nifti    open {FILE} as a segmentation of its cine; masks.json names the classes")


def _is_nifti(case: Case) -> bool:
    return case.streams["video"].reader in ("nifti", SLICE_READER)
