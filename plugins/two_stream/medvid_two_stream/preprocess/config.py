"""Settings of the preprocessor ``gait``. Imports no torch."""

from dataclasses import dataclass

from medvid_core.config.settings import check_setting, require_choice

BACKGROUND = "background"
"""The value that selects background subtraction, which needs no weights."""

WHOLE_FRAME = "none"
"""The value of ``preprocess.person`` that turns person detection off, and keeps the whole frame."""

DETECTORS = ("fasterrcnn_resnet50_fpn_v2", "fasterrcnn_resnet50_fpn", "fasterrcnn_mobilenet_v3_large_fpn")
SEGMENTERS = (
    "maskrcnn_resnet50_fpn_v2",
    "maskrcnn_resnet50_fpn",
    "deeplabv3_resnet50",
    "deeplabv3_mobilenet_v3_large",
    "lraspp_mobilenet_v3_large",
)
POSE_MODELS = ("pose_landmarker_full", "pose_landmarker_lite", "pose_landmarker_heavy")
"""MediaPipe's pose landmarkers, each of which detects people and gives their masks and joints."""

DATASET_JOINTS = "data"
"""The value of ``preprocess.joints`` that takes the joints from the data set."""

FLOW_NETWORKS = ("raft_large", "raft_small")
FLOW_METHODS = ("dis", "farneback")
PATIENT_RULES = ("walker", "shorter")


@dataclass
class GaitConfig:
    """How a person is cut out of a video, and which streams are made.

    Attributes:
        person: how people are found. torchvision's detectors (``fasterrcnn_resnet50_fpn_v2``,
            ``fasterrcnn_resnet50_fpn``, ``fasterrcnn_mobilenet_v3_large_fpn``) need their published weights.
            ``background`` uses differences from the median frame, and needs a fixed camera. MediaPipe's
            ``pose_landmarker_full``, ``pose_landmarker_lite`` and ``pose_landmarker_heavy`` need their model file.
            ``none`` keeps the whole frame, so the video need not show a person.
        score: smallest confidence of a person detected by torchvision's networks, 0 to 1.
        who: whom to follow among the people who are seen longest and walk farthest. ``walker``: the person nearest to
            the camera, whose feet are lowest in the frame; if two are equally near, the shorter one. ``shorter``: the
            shorter person at any distance, because the original code assumes that the assistant is taller.
        size: height and width of the prepared video in pixels.
        stride: take every n-th frame of the recording; this is the distance between neighbouring frames in the prepared
            video and its flow.
        rate: frames a second of the prepared video, whatever the rate of the recording. It replaces ``stride``, unless
            it is 0.
        needs_walk: whether a video that shows no walk is excluded from training, and gets the reason in place of a
            predicted class. Otherwise, it gets a warning. Only MediaPipe and ``background`` can detect this.
        mask: how the person is separated from the background: by a network of torchvision
            (``maskrcnn_resnet50_fpn_v2``, ``maskrcnn_resnet50_fpn``, ``deeplabv3_resnet50``,
            ``deeplabv3_mobilenet_v3_large``, ``lraspp_mobilenet_v3_large``), by a ``pose_landmarker_…`` of MediaPipe,
            or by ``background``.
        flow: method for optical flow: ``raft_large`` or ``raft_small`` of torchvision; or ``dis`` or ``farneback`` of
            OpenCV, which need no weights.
        joints: what finds the joints, for networks that look at the skeleton: a ``pose_landmarker_…`` of MediaPipe; or
            ``data``, if the data set has the stream ``joints``.
    """

    person: str = "fasterrcnn_resnet50_fpn_v2"
    score: float = 0.8
    who: str = "walker"
    size: int = 256
    stride: int = 2
    mask: str = "maskrcnn_resnet50_fpn_v2"
    flow: str = "raft_large"
    joints: str = POSE_MODELS[0]
    rate: float = 0.0
    needs_walk: bool = False

    def __post_init__(self) -> None:
        require_choice("preprocess.person", self.person, (*DETECTORS, *POSE_MODELS, BACKGROUND, WHOLE_FRAME))
        require_choice("preprocess.who", self.who, PATIENT_RULES)
        require_choice("preprocess.mask", self.mask, (*SEGMENTERS, *POSE_MODELS, BACKGROUND))
        require_choice("preprocess.flow", self.flow, (*FLOW_NETWORKS, *FLOW_METHODS))
        require_choice("preprocess.joints", self.joints, (*POSE_MODELS, DATASET_JOINTS))
        check_setting(0 <= self.score <= 1, "preprocess.score", self.score, "from 0 to 1")
        check_setting(self.size >= 16, "preprocess.size", self.size, "at least 16 pixels")
        check_setting(self.rate >= 0, "preprocess.rate", self.rate, "0 or more")
        check_setting(self.stride >= 1, "preprocess.stride", self.stride, "at least 1")
