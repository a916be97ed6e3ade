"""The default data set: synthetic echocardiograms, rendered on demand by `medvid_standard.phantoms.echo`."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Point, Source, drop_masks
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import reject_folder
from medvid_standard.phantoms.echo import CLASSES, LANDMARKS, EchoCase, EchoPhantomConfig, sample_echo_case
from medvid_standard.phantoms.echo_scene import compute_landmarks, render_masks, render_video
from medvid_standard.phantoms.segments import CLASSES as SEGMENT_CLASSES
from medvid_standard.phantoms.segments import SegmentPhantomConfig


def index(root: Path | None, config: EchoPhantomConfig) -> Index:
    """Sample the parameters of every case; frames are rendered when they are read. Each case is its own group.

    Targets of a case: ``ejection_fraction`` in percent, ``wall_motion`` (1 = a wall moves abnormally).

    Raises:
        DataError: if a folder was named: there is nothing to read.
    """
    return _make_index(root, config, "echo-phantom", CLASSES)


def segments(root: Path | None, config: SegmentPhantomConfig) -> Index:
    """List hearts in which one wall segment may be akinetic. It is a separate class that only motion reveals.

    Raises:
        DataError: if a folder was named: there is nothing to read.
    """
    return _make_index(root, config, "segment-phantom", SEGMENT_CLASSES)


def _make_index(root: Path | None, config: EchoPhantomConfig, name: str, classes: tuple[str, ...]) -> Index:
    reject_folder(root, name)
    cases = tuple(_make_case(sample_echo_case(config, number), len(classes)) for number in range(config.cases))
    return Index(cases=cases, outputs=(OutputSpec(name="mask", task="segmentation", classes=classes),), synthetic=True)


def landmarks(root: Path | None, config: EchoPhantomConfig) -> Index:
    """List the same cases as `index`, with the left ventricle's apex and its two valve hinges in every frame.

    Raises:
        DataError: if a folder was named: there is nothing to read.
    """
    mask_index = index(root, config)
    cases = tuple(
        drop_masks(replace(case, points={"landmarks": dict(enumerate(_list_landmarks(case)))}))
        for case in mask_index.cases
    )
    return Index(cases=cases, outputs=(OutputSpec(name="landmarks", task="points", classes=LANDMARKS),), synthetic=True)


def _list_landmarks(case: Case) -> list[tuple[Point, ...]]:
    return [tuple((x, y) for x, y in frame) for frame in compute_landmarks(case.streams["video"].options).tolist()]


def _make_case(echo: EchoCase, num_classes: int) -> Case:
    """Return the case of one synthetic patient."""
    return Case(
        case_id=echo.case_id,
        group_id=echo.case_id,
        frames=echo.frames,
        fps=echo.fps,
        spacing=echo.spacing_mm,
        stratum="abnormal" if echo.abnormal else "normal",
        view="A4C",
        streams={
            "video": Source(reader=f"{__name__}:read_echo", options=echo),
            "mask": Source(reader=f"{__name__}:read_echo_mask", options=echo, values=tuple(range(num_classes))),
        },
        targets={"ejection_fraction": echo.ejection_fraction, "wall_motion": int(echo.abnormal)},
        metadata={
            "vendor": echo.vendor,
            "abnormal_wall": echo.abnormal_wall,
            "heart_rate_bpm": f"{echo.heart_rate_bpm:.1f}",
            "edv_ml": f"{echo.edv_ml:.1f}",
            "esv_ml": f"{echo.esv_ml:.1f}",
            "ed_frame": str(echo.ed_frame),
            "es_frame": str(echo.es_frame),
        },
    )


def read_echo(source: Source, frames: Sequence[int]) -> Array:
    """Render the requested frames, uint8 [T,H,W]."""
    return render_video(source.options)[list(frames)]


def read_echo_mask(source: Source, frames: Sequence[int]) -> Array:
    """Render the masks of the requested frames as class indices, uint8 [T,H,W]."""
    return render_masks(source.options)[list(frames)]
