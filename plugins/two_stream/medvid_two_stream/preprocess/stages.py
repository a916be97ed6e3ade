"""The preprocessor ``gait``: a walking person, tracked and cut out, with mask and optical flow.

Cached stages: with MediaPipe, ``poses`` follows everybody, and ``walk`` chooses the patient and measures the walk.
``person`` cuts a square around the walker out of some frames, ``mask`` separates the person from the background,
``flow`` is the motion of each pixel to the next frame, and ``joints`` are the points of the skeleton. A network has
only those that it reads.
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

from medvid_standard.prepare import Stage, Staged, in_stages, plain
from medvid_two_stream.preprocess.assessing import assess_walk, find_poses
from medvid_two_stream.preprocess.config import BACKGROUND, FLOW_METHODS, GIVEN, POSES, WHOLE, GaitConfig
from medvid_two_stream.preprocess.flow import make_flow
from medvid_two_stream.preprocess.mask import make_masks
from medvid_two_stream.preprocess.person import cut_out
from medvid_two_stream.preprocess.pose import Landmarker, make_joints
from medvid_two_stream.preprocess.weights import Published

_OF_PERSON = ("person", "score", "who", "size", "stride", "rate", "needs_walk")


def stages(config: GaitConfig) -> Sequence[Stage]:
    """Return the stages that make ``video``, ``person_mask``, ``flow`` and ``joints``."""
    person, mask = (_finder(key, name) for key, name in (("person", config.person), ("mask", config.mask)))
    joints = Landmarker("joints", config.joints, f"If the data have joints, use them: preprocess.joints={GIVEN}.")
    flow = Published("flow", config.flow, FLOW_METHODS)
    changed = plain(config)  # so future options do not invalidate videos prepared without them
    assessing = _list_assessing_stages(config, person) if isinstance(person, Landmarker) else ()
    of_walk = ("walk",) if assessing else ()
    return (
        *assessing,
        Stage(
            name="person",
            provides=("video",),
            requires=("video",),
            run=partial(cut_out, config, person),
            settings={
                **{key: changed[key] for key in _OF_PERSON if key in changed},
                "libraries": _libraries(person, av, PIL),
            },
            ready=None if assessing else person.settings,
            version="4",
            details_of=of_walk,
        ),
        Stage(
            name="mask",
            provides=("person_mask",),
            requires=("video",),
            run=partial(make_masks, config, mask),
            settings={"mask": config.mask, "libraries": _libraries(mask, av, PIL)},
            ready=None if assessing and config.mask == config.person else mask.settings,
            version="3",
            details_of=("person", *of_walk),
        ),
        Stage(
            name="flow",
            provides=("flow",),
            requires=("video",),
            run=partial(make_flow, config, flow),
            settings={"flow": config.flow, "libraries": _libraries(flow)},
            ready=flow.settings,
            details_of=("person",) if config.rate else (),
        ),
        Stage(
            name="joints",
            provides=("joints",),
            requires=("video", "joints") if config.joints == GIVEN else ("video",),
            run=partial(make_joints, config, joints),
            settings={"joints": config.joints},
            ready=None if config.joints in (GIVEN, config.person) else joints.settings,
            version="2",
            details_of=("person", *of_walk),
        ),
    )


def _list_assessing_stages(config: GaitConfig, landmarker: Landmarker) -> tuple[Stage, ...]:
    """Return the stages that no network's settings change, so that all models share the poses."""
    return (
        Stage(
            name="poses",
            provides=(),
            requires=("video",),
            run=partial(find_poses, landmarker),
            settings={"libraries": _libraries(landmarker, av, PIL, cv2)},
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
    """Return the preparation of videos for a model that reads these streams."""
    return replace(in_stages(name, config, stages(config), streams), advice=_advise_without_person(config, streams))


def _advise_without_person(config: GaitConfig, streams: Sequence[str]) -> str:
    """Say how to train on videos that show no walking person; empty if the settings need none."""
    advice = f"To train on videos that show no walking person, set preprocess.person={WHOLE}"
    if {"person_mask", "joints"}.intersection(streams):
        return f"{advice} and take a network that reads only frames and flow, such as --model two-stream."
    return "" if config.person == WHOLE else f"{advice}."


def _finder(key: str, name: str) -> Published | Landmarker:
    if name in POSES:
        return Landmarker(key, name, f"Without it: preprocess.{key}={BACKGROUND}.")
    return Published(key, name, (BACKGROUND, WHOLE) if key == "person" else (BACKGROUND,))


def _libraries(finder: Published | Landmarker, *others: ModuleType) -> dict[str, str]:
    """Return the versions of the libraries a stage uses, because other versions may give other results."""
    if isinstance(finder, Landmarker):  # its settings hold MediaPipe's
        own: tuple[ModuleType, ...] = ()
    else:
        own = (torch, torchvision) if finder.needed else (cv2,)
    return {library.__name__: library.__version__.partition("+")[0] for library in (*own, *others)}
