"""Conformance tests of a preprocessor, on the clips of `medvid.testing.samples`."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from medvid.cohort.preparation import Preparation, PreparedCases
from medvid.cohort.steps import plan_steps
from medvid.system.devices import create_accelerator
from medvid.system.progress import Progress
from medvid.testing.samples import make_sample, make_walk
from medvid.testing.subject import get_plugin_under_test, make_test_outputs
from medvid.testing.worker import RunInSubprocess
from medvid_core.config.sections import build_section
from medvid_core.data.cases import Case, Sample
from medvid_core.data.readers import read_images, read_stream
from medvid_core.plugins import registry
from medvid_core.specs import PreprocessorSpec, resolve


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Try every check on each preprocessor."""
    kind = "prepare" if "walk" in metafunc.fixturenames else "run"
    specs = [
        entry.spec for entry in get_plugin_under_test(metafunc).of_kind("preprocessor") if getattr(entry.spec, kind)
    ]
    metafunc.parametrize("spec", specs, ids=[spec.name for spec in specs])


def _make_input(spec: PreprocessorSpec, frames: int) -> Sample:
    steps = plan_steps(registry(), spec.requires)
    return make_sample(0, make_test_outputs("segmentation")[0], frames, (32, 40), steps=steps)


def _apply_preprocessor(spec: PreprocessorSpec, sample: Sample) -> Sample:
    derived: Sample = resolve(spec.run)(dict(sample), resolve(spec.config)())
    return derived


@pytest.mark.parametrize("frames", [1, 4])
def test_gives_what_it_promises(spec: PreprocessorSpec, frames: int) -> None:
    """Every stream it provides exists and is a finite tensor, even for a single frame."""
    derived = _apply_preprocessor(spec, _make_input(spec, frames))
    assert isinstance(derived, dict), f"{spec.name} returned a {type(derived).__name__}, expected the sample"
    for stream in spec.provides:
        assert stream in derived, f"{spec.name} promises the stream {stream!r} and gives {sorted(derived)}"
        value: Any = derived[stream]
        assert isinstance(value, Tensor), f"the stream {stream!r} is a {type(value).__name__}, not a tensor"
        assert value.isfinite().all(), f"the stream {stream!r} is not finite"


def test_leaves_the_rest_alone(spec: PreprocessorSpec) -> None:
    """Streams it does not provide stay as they were."""
    sample = _make_input(spec, 4)
    before = {name: value.clone() for name, value in sample.items() if isinstance(value, Tensor)}
    derived = _apply_preprocessor(spec, sample)
    for name, value in before.items():
        if name not in spec.provides:
            assert name in derived, f"{spec.name} drops {name!r}"
            assert torch.equal(derived[name].nan_to_num(), value.nan_to_num()), f"{spec.name} changes {name!r}"


def test_reaches_a_spawned_worker(spec: PreprocessorSpec, spawned: RunInSubprocess) -> None:
    """A spawned loading process can run it."""
    derived = spawned(_apply_preprocessor, spec, _make_input(spec, 4))
    assert set(spec.provides) <= set(derived)


@pytest.fixture
def walk() -> Case:
    """A bright figure that walks across a still scene."""
    return make_walk()


def _prepare_walk(spec: PreprocessorSpec, walk: Case, folder: Path) -> PreparedCases:
    config = build_section(spec.config, "preprocess", spec.trial)
    name = next(entry.full_name for entry in registry().provided["preprocessor"] if entry.spec is spec)
    preparation: Preparation = resolve(spec.prepare)(name, config, spec.provides)
    assert set(preparation.provides) == set(spec.provides), f"{spec.name} promises {spec.provides}"
    return preparation.prepare([walk], str(folder), create_accelerator(), Progress(enabled=False))


def test_prepared_streams_are_of_their_kind(spec: PreprocessorSpec, walk: Case, tmp_path: Path) -> None:
    """Streams cover every frame at its size and are finite, but for points; the original frames are known."""
    case = _prepare_walk(spec, walk, tmp_path).cases[walk.case_id]
    assert case.frames >= 1
    frames = range(case.frames)
    size = read_images(case.streams["video"], frames).shape[1:3]
    for stream in spec.provides:
        if stream != "video":
            values = read_stream(case.streams[stream], frames)
            if case.streams[stream].kind == "points":
                assert np.isfinite(values).any(), f"the stream {stream!r} has no known point"
                continue
            assert np.isfinite(values).all(), f"the stream {stream!r} is not finite"
            assert values.shape[2:] == size, f"the stream {stream!r} is {values.shape[2:]} pixels, the video {size}"
    source_frames = case.source_frames or tuple(frames)
    assert len(source_frames) == case.frames, f"{case.frames} frames show {len(source_frames)} of the recording"
    assert set(source_frames) <= set(range(walk.frames))
    assert list(source_frames) == sorted(source_frames), "time runs backwards"


def test_prepared_videos_are_kept(spec: PreprocessorSpec, walk: Case, tmp_path: Path) -> None:
    """The same video is not computed twice; if it is computed again, the result is the same, bit for bit."""
    first, second = (_prepare_walk(spec, walk, tmp_path / "a") for _ in range(2))
    assert second.record["computed"] == 0, "its settings are not the same the second time"
    assert second.cases == first.cases
    recomputed = _prepare_walk(spec, walk, tmp_path / "b")
    for stream in spec.provides:
        paths = [Path(prepared.cases[walk.case_id].streams[stream].paths[0]) for prepared in (first, recomputed)]
        assert paths[0].read_bytes() == paths[1].read_bytes(), f"the stream {stream!r} differs the second time"
