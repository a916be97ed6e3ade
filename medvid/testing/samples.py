"""Small synthetic cases with known content, and their samples, which are loaded through the real data loader.

A *case* is a video with its targets, and a *sample* is one clip of it. A *stream* is one kind of data of a case, such
as its images or masks; `medvid.testing.scenes` renders them.

The ONNX export checks its graphs on these clips when a user runs it, so this module must not import pytest.
"""

from collections.abc import Sequence
from dataclasses import replace

from medvid.cohort.steps import LOADED_STREAMS, PreprocessingStep
from medvid.testing.scenes import DiscScene, make_points
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Sample, Source, Target
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import get_window_indices
from medvid_core.plugins import Registry, registry
from medvid_core.specs import ClipSpec, OutputSpec, PreprocessorSpec

_SCENES = "medvid.testing.scenes"  # the module of the readers

SYNTHETIC_STREAMS = ("person_mask", "flow", "joints")
"""The streams that synthetic cases have besides video and annotation, so that models that read them can be tested."""


def make_walk() -> Case:
    """Return a synthetic video of a walking person, for preprocessors of whole videos."""
    streams = {
        "video": Source(reader=f"{_SCENES}:read_walk"),
        "joints": Source(reader=f"{_SCENES}:read_walking_joints", kind="points"),
    }
    return Case(case_id="walk", group_id="walk", frames=48, fps=30.0, streams=streams)


def make_case(case_index: int, num_frames: int, size: tuple[int, int], output: OutputSpec) -> Case:
    """Return a synthetic case of a moving disc, with targets for this output. ``case_index`` varies the content."""
    num_classes = max(2, len(output.classes)) if output.task == "segmentation" else 2
    scene = DiscScene(case_index, size, num_classes)
    targets, frame_targets = make_targets(output, case_index, num_frames)
    return Case(
        case_id=f"case {case_index}",
        group_id=f"patient {case_index}",
        frames=num_frames,
        fps=20.0,
        spacing=(0.5, 0.5),
        streams={
            "video": Source(reader=f"{_SCENES}:read_video", options=scene),
            "mask": Source(reader=f"{_SCENES}:read_mask", options=scene, values=tuple(range(num_classes))),
            "person_mask": Source(reader=f"{_SCENES}:read_person_mask", options=scene, kind="mask"),
            "flow": Source(reader=f"{_SCENES}:read_flow", options=scene, kind="vector"),
            "joints": Source(reader=f"{_SCENES}:read_joints", options=scene, kind="points"),
        },
        targets=targets,
        frame_targets=frame_targets,
        points={output.name: make_points(output, scene, num_frames)} if output.task == "points" else {},
    )


def make_targets(
    output: OutputSpec, case_index: int, num_frames: int
) -> tuple[dict[str, Target], dict[str, tuple[float, ...]]]:
    """Return the targets of the whole video, and those of its frames, each by the output's name."""
    num_classes = len(output.classes)
    frames = range(num_frames)
    name = output.name
    match output.task:
        case "segmentation" | "points":  # their targets are the case's masks and points
            return {}, {}
        case "multilabel":  # every other label is present
            return {name: tuple(float((case_index + label) % 2) for label in range(num_classes))}, {}
        case "regression":
            return {name: (0.5 + case_index,) * num_classes}, {}
        case "frame_classification":  # the class changes halfway through the video
            return {}, {name: tuple(float((2 * frame // num_frames + case_index) % num_classes) for frame in frames)}
        case "instants":  # an event in every fourth frame; class 0 means none
            return {}, {name: tuple(float(frame % 4 == 1) * (1 + case_index % (num_classes - 1)) for frame in frames)}
        case "anomaly" if case_index % 2:  # odd cases are normal, with one label for the whole video
            return {name: 0}, {}
        case "anomaly":  # even cases are abnormal in their second half
            return {}, {name: tuple(float(2 * frame >= num_frames) for frame in frames)}
        case _:
            return {name: case_index % num_classes}, {}


def list_tabular_streams(registry: Registry, streams: Sequence[str]) -> list[str]:
    """Return the streams that no plugin provides: each is taken to be one number per case, such as an age."""
    derived_streams = {stream for spec in registry.specs(PreprocessorSpec) for stream in spec.provides}
    return [stream for stream in streams if stream not in (*LOADED_STREAMS, *SYNTHETIC_STREAMS, *derived_streams)]


def make_sample(
    number: int,
    output: OutputSpec,
    frames: int,
    size: tuple[int, int],
    spec: ClipSpec | None = None,
    steps: Sequence[PreprocessingStep] = (),
    num_real_frames: int | None = None,
) -> Sample:
    """Make one sample through the loader.

    Args:
        number: which scene.
        output: what is to be predicted.
        frames: clip length T.
        size: height and width.
        spec: the input that the model is made for.
        steps: preprocessors that add streams.
        num_real_frames: the number of real frames; the rest of the clip is padding. None: all.
    """
    spec = spec or ClipSpec()
    case = make_case(number, frames if num_real_frames is None else num_real_frames, size, output)
    tabular_streams = {
        name: Source(reader="", kind="numbers", options=(0.5 + number,))
        for name in list_tabular_streams(registry(), spec.streams)
    }
    case = replace(case, streams={**case.streams, **tabular_streams})
    clip = ClipConfig(frames=frames, size=size)
    indices, real = get_window_indices(0, case.frames, clip)
    return load_sample(case, indices, real, ClipPlan(clip, spec, steps))
