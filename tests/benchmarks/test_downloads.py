"""The scripts, splits and rivals behind the README's results work on imitations of the public downloads."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import av
import nibabel
import numpy as np
import pytest
from PIL import Image

import medvid
from medvid_core.data.readers import read_case_masks
from medvid_core.io.tables import read_rows, write_rows

SPLITS = Path(__file__).parents[2] / "benchmarks" / "splits"

Importer = Callable[[str], ModuleType]


def test_the_splits_have_the_stated_sizes_and_keep_patients_apart() -> None:
    busi, kth = (list(read_rows(SPLITS / name)) for name in ("busi.csv", "kth.csv"))
    camus = [(name, file.stem) for file in SPLITS.glob("camus/*") for name in file.read_text("utf-8").split()]
    for members, sizes in (
        ([(row["group_id"], row["split"]) for row in busi], [194, 586]),
        ([(row["video"].partition("_")[0], row["split"]) for row in kth], [64, 192]),
        (camus, [30, 70, 249]),
    ):
        assert sorted(Counter(part for _, part in members).values()) == sizes
        assert len(set(members)) == len(dict(members))
    assert set(Counter((row["video"], row["label"]) for row in kth).values()) == {2}


def test_a_busi_picture_gets_all_of_its_masks(benchmark_named: Importer, tmp_path: Path) -> None:
    row = next(iter(read_rows(SPLITS / "busi.csv")))
    write_rows(tmp_path / "manifest.csv", [row])
    (tmp_path / "benign").mkdir()
    for line, (name, mode) in enumerate(
        {"(1)_mask": "1", "(1)_mask_1": "RGBA", "(10)_mask": "1", "(1)": "RGB"}.items()
    ):
        Image.fromarray(np.indices((8, 8))[0] == line).convert(mode).save(tmp_path / f"benign/benign {name}.png")
    (case,) = medvid.open_dataset(tmp_path).cases
    ((_, masks),) = benchmark_named("rivals.lesion_finder").read_cases(tmp_path / "manifest.csv", row["split"])
    assert masks.sum() == read_case_masks(case, [0], (8, 8))[0].sum() == 16


def test_camus_keeps_its_areas_when_it_is_reduced(benchmark_named: Importer, tmp_path: Path) -> None:
    (patient := tmp_path / "patient0001").mkdir()
    for end, width in (("ED", 200), ("ES", 100)):
        mask = np.zeros((512, 400), np.float32)
        mask[:width, :80] = 3
        for suffix, pixels in (("", 50 * mask), ("_gt", mask)):
            image = nibabel.Nifti1Image(pixels, np.diag([-0.3, -0.3, 1, 1]))
            nibabel.save(image, patient / f"patient0001_4CH_{end}{suffix}.nii.gz")
    benchmark_named("camus_ends").write_ends(patient, tmp_path / "out" / patient.name)
    (listed := tmp_path / "out" / "subgroup_testing.txt").write_text(patient.name)
    (case,) = medvid.open_dataset(tmp_path / "out").cases
    ((_, masks),) = benchmark_named("rivals.varied_unet").read_cases(listed, "L")
    assert case.spacing == pytest.approx((0.6, 0.6))
    assert masks.shape == (2, 200, 256)
    assert (masks == 3).sum((1, 2)).tolist() == [4000, 2000]


def test_camus_keeps_both_views_and_the_stated_ejection_fraction(benchmark_named, tmp_path):
    patient = tmp_path / "patient0001"
    patient.mkdir()
    image = nibabel.Nifti1Image(np.ones((64, 48), np.float32), np.eye(4))
    for view in ("2CH", "4CH"):
        (patient / f"Info_{view}.cfg").write_text("ED: 1\nES: 18\nNbFrame: 18\nEF: 54\nFrameRate: 48.4")
        for ending in ("ED", "ED_gt", "ES", "ES_gt"):
            nibabel.save(image, patient / f"patient0001_{view}_{ending}.nii.gz")
    benchmark_named("camus_ends").write_both_views(patient, tmp_path / "out" / patient.name)
    listed = tmp_path / "out" / "subgroup_testing.txt"
    listed.write_text(patient.name)
    cases = medvid.open_dataset(tmp_path / "out").cases
    assert [(case.frames, case.targets["ejection_fraction"]) for case in cases] == [(2, 54), (2, 54)]
    assert len(list(benchmark_named("rivals.varied_unet").read_cases(listed, "L"))) == 2


def test_kth_clips_are_the_middles_of_passes(benchmark_named: Importer, tmp_path: Path) -> None:
    kth, video = benchmark_named("kth_backwards"), "person11_walking_d4"
    kth.write_video(tmp_path / f"{video}_uncomp.avi", [np.full((16, 16), 20 * n, np.uint8) for n in range(1, 13)])
    (tmp_path / "00sequences.txt").write_text(f"person13_handclapping_d3\t*missing*\n{video}  \t\tframes\t1-5, 8-12\n")
    (split := tmp_path / "split.csv").write_text(
        f"video,pass,frames,label,split\n{video},1,3,forward,train\n{video},2,3,backward,test\n"
    )
    rows = list(kth.cut_clips(tmp_path, split, tmp_path))
    for row, numbers in zip(rows, ([2, 3, 4], [11, 10, 9]), strict=True):
        with av.open(tmp_path / row["file"]) as clip:
            assert [round(frame.to_ndarray(format="gray").mean() / 20) for frame in clip.decode()] == numbers
    write_rows(tmp_path / "manifest.csv", rows)
    assert benchmark_named("rivals.small_3d").read_folder(tmp_path, "test")[1] == ["backward"]


@pytest.mark.slow
def test_the_rival_tests_each_operation_once(benchmark_named: Importer, tmp_path: Path) -> None:
    for folder in ("videos", "phase_annotations"):
        (tmp_path / folder).mkdir()
    for name, lines in (("video01", "0\ta\n1\ta\n"), ("video02", "0\tb\n1\tb\n2\tb\n3\tb\n")):
        (tmp_path / f"videos/{name}.mp4").touch()
        (tmp_path / f"phase_annotations/{name}-phase.txt").write_text(f"Frame\tPhase\n{lines}")
    folds = benchmark_named("rivals.whole_sequences").list_folds(tmp_path, lambda _: (np.zeros((3, 1)), 3))
    first, second = ["a", "a", ""], ["b", "b", "b"]
    assert [[labels.tolist() for ((_, labels),) in fold] for fold in folds] == [[second, first], [first, second]]
