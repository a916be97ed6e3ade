"""The preprocessor ``gait``: it tracks and crops a walking person, and computes the mask, optical flow and joints.

It is a pipeline of cached steps, each a `Stage`. With MediaPipe, ``poses`` tracks everybody, and ``walk`` chooses the
patient and measures the gait. ``person`` crops a square around the walker from the sampled frames, ``mask`` segments
the person, ``flow`` is the motion of each pixel to the next frame, and ``joints`` are the points of the skeleton. Only
the steps whose outputs a network reads are run.

A step's cache key includes its ``settings``, its ``version``, and the result of ``ready``, which checks that the
weights exist and returns their hash. ``details_of`` names the earlier steps whose stored results it reads.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from types import ModuleType

import av
import cv2
import PIL
import torch
import torchvision

from medvid_standard.prepare import Stage, Staged, in_stages, to_plain_data
from medvid_two_stream.preprocess.assessment import assess_walk, find_poses
from medvid_two_stream.preprocess.config import (
    BACKGROUND,
    DATASET_JOINTS,
    FLOW_METHODS,
    POSE_MODELS,
    WHOLE_FRAME,
    GaitConfig,
)
from medvid_two_stream.preprocess.flow import make_flow
from medvid_two_stream.preprocess.joints import make_joints
from medvid_two_stream.preprocess.landmarker import Landmarker
from medvid_two_stream.preprocess.mask import make_masks
from medvid_two_stream.preprocess.person import crop_person
from medvid_two_stream.preprocess.weights import TorchvisionModel

_PERSON_SETTING_KEYS = ("person", "score", "who", "size", "stride", "rate", "needs_walk")


def list_steps(config: GaitConfig) -> Sequence[Stage]:
    """Return the pipeline steps that compute ``video``, ``person_mask``, ``flow`` and ``joints``."""
    detector = _make_detector("person", config.person)
    assessment_steps = _list_assessment_steps(config, detector) if isinstance(detector, Landmarker) else ()
    return (
        *assessment_steps,
        _make_person_step(config, detector),
        _make_mask_step(config),
        _make_flow_step(config),
        _make_joints_step(config),
    )


def _tracks_poses(config: GaitConfig) -> bool:
    """Return whether the pipeline has the steps ``poses`` and ``walk``, whose results later steps can reuse."""
    return config.person in POSE_MODELS


def _make_person_step(config: GaitConfig, detector: TorchvisionModel | Landmarker) -> Stage:
    changed_settings = to_plain_data(config)  # so future options do not invalidate videos prepared without them
    settings = {key: changed_settings[key] for key in _PERSON_SETTING_KEYS if key in changed_settings}
    reuses_poses = _tracks_poses(config)
    return Stage(
        name="person",
        provides=("video",),
        requires=("video",),
        run=partial(crop_person, config, detector),
        settings={**settings, "libraries": _get_library_versions(detector, av, PIL)},
        ready=None if reuses_poses else detector.settings,
        version="4",
        details_of=("walk",) if reuses_poses else (),
    )


def _make_mask_step(config: GaitConfig) -> Stage:
    segmenter = _make_detector("mask", config.mask)
    reuses_poses = _tracks_poses(config) and config.mask == config.person
    return Stage(
        name="mask",
        provides=("person_mask",),
        requires=("video",),
        run=partial(make_masks, config, segmenter),
        settings={"mask": config.mask, "libraries": _get_library_versions(segmenter, av, PIL)},
        ready=None if reuses_poses else segmenter.settings,
        version="3",
        details_of=("person", "walk") if _tracks_poses(config) else ("person",),
    )


def _make_flow_step(config: GaitConfig) -> Stage:
    flow_estimator = TorchvisionModel("flow", config.flow, weightless_methods=FLOW_METHODS)
    return Stage(
        name="flow",
        provides=("flow",),
        requires=("video",),
        run=partial(make_flow, config, flow_estimator),
        settings={"flow": config.flow, "libraries": _get_library_versions(flow_estimator)},
        ready=flow_estimator.settings,
        details_of=("person",) if config.rate else (),
    )


def _make_joints_step(config: GaitConfig) -> Stage:
    advice = f"If the data have joints, use them: preprocess.joints={DATASET_JOINTS}."
    landmarker = Landmarker("joints", config.joints, alternative_advice=advice)
    uses_dataset_joints = config.joints == DATASET_JOINTS
    reuses_poses = config.joints == config.person
    return Stage(
        name="joints",
        provides=("joints",),
        requires=("video", "joints") if uses_dataset_joints else ("video",),
        run=partial(make_joints, config, landmarker),
        settings={"joints": config.joints},
        ready=None if uses_dataset_joints or reuses_poses else landmarker.settings,
        version="2",
        details_of=("person", "walk") if _tracks_poses(config) else ("person",),
    )


def _list_assessment_steps(config: GaitConfig, landmarker: Landmarker) -> tuple[Stage, ...]:
    """Return the steps ``poses`` and ``walk``. No network setting affects them, so all models share their cache."""
    return (
        Stage(
            name="poses",
            provides=(),
            requires=("video",),
            run=partial(find_poses, landmarker),
            settings={"libraries": _get_library_versions(landmarker, av, PIL, cv2)},
            ready=landmarker.settings,
            version="2",
            details_of=(),
        ),
        Stage(
            name="walk",
            provides=(),
            requires=("video",),
            run=partial(assess_walk, config),
            settings={"who": config.who, "needs_walk": config.needs_walk},
            version="6",
            details_of=("poses",),
        ),
    )


def prepare(name: str, config: GaitConfig, streams: Sequence[str]) -> Staged:
    """Return the preprocessing pipeline for a model that reads these streams."""
    return replace(in_stages(name, config, list_steps(config), streams), advice=_advise_without_person(config, streams))


def _advise_without_person(config: GaitConfig, streams: Sequence[str]) -> str:
    """Return advice on how to train on videos without a walking person; empty if the settings already allow that."""
    advice = f"To train on videos that show no walking person, set preprocess.person={WHOLE_FRAME}"
    if {"person_mask", "joints"}.intersection(streams):
        return (
            f"{advice} and take a network that reads only frames and flow, such as --model two-stream "
            "(in Python: model='two-stream')."
        )
    return "" if config.person == WHOLE_FRAME else f"{advice}."


def _make_detector(key: str, name: str) -> TorchvisionModel | Landmarker:
    """Return the person detector or segmenter that the setting ``preprocess.KEY`` selects."""
    if name in POSE_MODELS:
        return Landmarker(key, name, f"Without it: preprocess.{key}={BACKGROUND}.")
    return TorchvisionModel(key, name, (BACKGROUND, WHOLE_FRAME) if key == "person" else (BACKGROUND,))


def _get_library_versions(model: TorchvisionModel | Landmarker, *other_libraries: ModuleType) -> dict[str, str]:
    """Return the versions of the libraries that a step uses, because other versions may give other results."""
    if isinstance(model, Landmarker):  # its settings contain MediaPipe's version
        model_libraries: tuple[ModuleType, ...] = ()
    else:
        model_libraries = (torch, torchvision) if model.needs_weights else (cv2,)
    return {library.__name__: library.__version__.partition("+")[0] for library in (*model_libraries, *other_libraries)}
