"""The preprocessor ``gait``: a walking person, tracked and cut out, with mask and optical flow.

Cached stages: ``person`` finds and tracks the walker and cuts a square around the walker out of every n-th frame,
``mask`` separates the person from the background, ``flow`` is the motion of each pixel to the next frame, and
``joints`` are the points of the skeleton. A network has only those that it reads.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from types import ModuleType

import av
import cv2
import PIL
import torch
import torchvision

from medvid_standard.prepare import Stage, Staged, in_stages, plain
from medvid_two_stream.preprocess.config import BACKGROUND, FLOW_METHODS, GIVEN, POSES, WHOLE, GaitConfig
from medvid_two_stream.preprocess.flow import make_flow
from medvid_two_stream.preprocess.mask import make_masks
from medvid_two_stream.preprocess.person import cut_out
from medvid_two_stream.preprocess.pose import Landmarker, make_joints
from medvid_two_stream.preprocess.weights import Published


def stages(config: GaitConfig) -> Sequence[Stage]:
    """Return the stages that make ``video``, ``person_mask``, ``flow`` and ``joints``."""
    person, mask = (_finder(key, name) for key, name in (("person", config.person), ("mask", config.mask)))
    joints = Landmarker("joints", config.joints, f"If the data have joints, use them: preprocess.joints={GIVEN}.")
    flow = Published("flow", config.flow, FLOW_METHODS)
    changed = plain(config)  # so future options do not invalidate videos prepared without them
    return (
        Stage(
            name="person",
            provides=("video",),
            requires=("video",),
            run=partial(cut_out, config, person),
            settings={
                **{key: changed[key] for key in ("person", "score", "who", "size", "stride") if key in changed},
                "libraries": _libraries(person, av, PIL),
            },
            ready=person.settings,
            version="3" if config.person == BACKGROUND else "2",
            details_of=(),
        ),
        Stage(
            name="mask",
            provides=("person_mask",),
            requires=("video",),
            run=partial(make_masks, config, mask),
            settings={"mask": config.mask, "libraries": _libraries(mask, av, PIL)},
            ready=mask.settings,
            version="2",
            details_of=("person",),
        ),
        Stage(
            name="flow",
            provides=("flow",),
            requires=("video",),
            run=partial(make_flow, config, flow),
            settings={"flow": config.flow, "libraries": _libraries(flow)},
            ready=flow.settings,
            details_of=(),
        ),
        Stage(
            name="joints",
            provides=("joints",),
            requires=("video", "joints") if config.joints == GIVEN else ("video",),
            run=partial(make_joints, config, joints),
            settings={"joints": config.joints},
            ready=None if config.joints == GIVEN else joints.settings,
            details_of=("person",),
        ),
    )


def prepare(name: str, config: GaitConfig, streams: Sequence[str]) -> Staged:
    """Return the preparation of videos for a model that reads these streams."""
    return in_stages(name, config, stages(config), streams)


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
