"""Conformance tests of a data set. One that reads files is tested fully only if ``--medvid-data`` provides some."""

from pathlib import Path

import pytest
import torch
from torch import Tensor

from medvid.cohort.fields import convert_fields
from medvid.testing.subject import get_plugin_under_test
from medvid.testing.worker import RunInSubprocess
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import UNLABELLED, Case, Index, Sample
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import get_window_indices
from medvid_core.specs import ClipSpec, DatasetSpec, resolve

NUM_TESTED_CASES = 2


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Try every check on each data set."""
    specs = [entry.spec for entry in get_plugin_under_test(metafunc).of_kind("dataset")]
    metafunc.parametrize("spec", specs, ids=[spec.name for spec in specs])


def _load_index(spec: DatasetSpec, request: pytest.FixtureRequest) -> Index:
    """Return the index of a data set, or of the files given with ``--medvid-data`` if it reads files."""
    data_path = request.config.getoption("--medvid-data")
    if not spec.can_read:
        root = None
    elif data_path is None:
        pytest.skip("reads files: give it some with --medvid-data PATH")
    else:
        root = Path(data_path).resolve()
        if not resolve(spec.can_read)(root):
            pytest.skip(f"does not read {data_path}")
    raw_index: Index = resolve(spec.index)(root, resolve(spec.config)())
    return convert_fields(raw_index)


@pytest.fixture
def index(spec: DatasetSpec, request: pytest.FixtureRequest) -> Index:
    """Return the index of each data set."""
    return _load_index(spec, request)


def _load_first_clip(case: Case) -> Sample:
    clip = ClipConfig(frames=3, size=(32, 32))
    return load_sample(case, *get_window_indices(0, case.frames, clip), ClipPlan(clip, ClipSpec()))


def _list_differing_tensors(left: Sample, right: Sample) -> list[str]:
    return [
        name
        for name, value in left.items()
        if isinstance(value, Tensor) and not torch.equal(value.nan_to_num(), right[name].nan_to_num())
    ]


def test_can_read_says_no_to_an_empty_folder(spec: DatasetSpec, tmp_path: Path) -> None:
    """A data set that reads folders claims neither an empty one nor one with a text file."""
    if not spec.can_read:
        pytest.skip("reads no folder")
    can_read = resolve(spec.can_read)
    assert can_read(tmp_path) is False, f"{spec.name} says it can read an empty folder"
    (tmp_path / "notes.txt").write_text("nothing to see", encoding="utf-8")
    assert can_read(tmp_path) is False, f"{spec.name} says it can read a folder with a text file"


def test_index_is_sound(spec: DatasetSpec, index: Index) -> None:
    """Case ids are unique, every case has a group, a video and frames, and outputs are of the spec's tasks."""
    assert index.cases, f"{spec.name} has no case with its default configuration"
    ids = [case.case_id for case in index.cases]
    assert len(set(ids)) == len(ids), "case ids repeat"
    for case in index.cases:
        assert case.group_id, f"case {case.case_id!r} has no group_id"
        assert case.frames > 0, f"case {case.case_id!r} has {case.frames} frames"
        assert "video" in case.streams, f"case {case.case_id!r} has no video"
        outside = [frame for frame in case.labelled or () if not 0 <= frame < case.frames]
        assert not outside, f"case {case.case_id!r} says frame {outside} is labelled, of {case.frames}"
        without_mask = [
            frame for frame in case.model_labelled if not (0 <= frame < case.frames and case.is_labelled(frame))
        ]
        assert not without_mask, (
            f"case {case.case_id!r} says frame {without_mask} is model-labelled, but it has no mask"
        )
    assert index.outputs, "there is nothing to predict"
    undeclared_tasks = [output.task for output in index.outputs if output.task not in spec.tasks]
    assert not undeclared_tasks, f"outputs of {', '.join(undeclared_tasks)}, which the spec does not name"


def test_index_is_the_same_each_time(spec: DatasetSpec, index: Index, request: pytest.FixtureRequest) -> None:
    """Indexing twice gives the same cases in the same order."""
    assert repr(_load_index(spec, request)) == repr(index)  # unknown numbers are NaN, which equals nothing


def test_sample_is_the_same_each_time(index: Index) -> None:
    """Samples load as the contract says, and reading one twice gives the same, bit for bit."""
    for case in index.cases[:NUM_TESTED_CASES]:
        first = _load_first_clip(case)
        assert first["video"].shape == (3, 3, 32, 32)
        assert first["video"].isfinite().all()
        assert not _list_differing_tensors(first, _load_first_clip(case)), (
            f"case {case.case_id!r} differs when read twice"
        )


def test_masks_hold_its_classes(index: Index) -> None:
    """Masks hold the classes of the output, and 255."""
    outputs = [output for output in index.outputs if output.task == "segmentation"]
    if not outputs:
        pytest.skip("no segmentation")
    allowed = {*range(max(2, len(outputs[0].classes))), UNLABELLED}
    for case in index.cases[:NUM_TESTED_CASES]:
        mask_values = set(_load_first_clip(case)["mask"].unique().tolist())
        assert mask_values <= allowed, f"case {case.case_id!r} has the classes {sorted(mask_values - allowed)} besides"


def test_reaches_a_spawned_worker(index: Index, spawned: RunInSubprocess) -> None:
    """A spawned loading process makes the same sample, bit for bit."""
    case = index.cases[0]
    differing = _list_differing_tensors(_load_first_clip(case), spawned(_load_first_clip, case))
    assert not differing, f"{', '.join(differing)} differ in a spawned process"
