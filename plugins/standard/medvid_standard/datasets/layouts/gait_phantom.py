"""A synthetic data set of people who walk across a room, rendered on demand by `medvid_standard.phantoms.gait`."""

from collections.abc import Sequence
from pathlib import Path

from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Source
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import reject_folder
from medvid_standard.phantoms.gait import CLASSES, FPS, GaitPhantomConfig, Walk, sample_patient_walks
from medvid_standard.phantoms.gait_scene import compute_joint_stream, render


def index(root: Path | None, config: GaitPhantomConfig) -> Index:
    """Sample the parameters of every video; frames are rendered when they are read. Cases are grouped by patient.

    Target of a case: ``diagnosis``, 0 control, 1 deformity.

    Raises:
        DataError: if a folder was named: there is nothing to read.
    """
    reject_folder(root, "gait-phantom")
    config.validate()
    cases = tuple(
        _make_case(f"walker-{number:05d}", video, walk)
        for number in range(config.patients)
        for video, walk in enumerate(sample_patient_walks(config, number), start=1)
    )
    output = OutputSpec(name="diagnosis", task="classification", classes=CLASSES)
    return Index(cases=cases, outputs=(output,), synthetic=True)


def _make_case(patient: str, video: int, walk: Walk) -> Case:
    """Return the case for one video of one patient."""
    if walk.assistant is None:
        assistant = "no"
    elif walk.assistant.stands:
        assistant = "stands"
    else:
        assistant = "walks"
    return Case(
        case_id=f"{patient}-{video}",
        group_id=patient,
        frames=walk.frames,
        fps=FPS,
        stratum=CLASSES[walk.label],
        view="lateral",
        streams={
            "video": Source(reader=f"{__name__}:read_gait", options=walk),
            "joints": Source(reader=f"{__name__}:read_gait_joints", options=walk, kind="points"),
        },
        targets={"diagnosis": walk.label},
        metadata={
            "direction": "right" if walk.direction > 0 else "left",
            "assistant": assistant,
            "lean_deg": f"{walk.patient.style.lean_deg:.1f}",
            "cadence_steps_min": f"{120.0 / walk.cycle_s:.1f}",
            "speed_m_s": f"{walk.speed_m_s:.2f}",
        },
    )


def read_gait_joints(source: Source, frames: Sequence[int]) -> Array:
    """Return the patient's joints in the requested frames, float32 [T,17,2], in pixels."""
    return compute_joint_stream(source.options)[list(frames)]


def read_gait(source: Source, frames: Sequence[int]) -> Array:
    """Render the requested frames, uint8 [T,H,W,3]."""
    return render(source.options, frames)
