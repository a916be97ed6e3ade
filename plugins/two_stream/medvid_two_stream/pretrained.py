"""Downloadable weights for the two-stream method: person detector, optical flow, pose and trunk. Imports no torch."""

from medvid_core.specs import Weights

POSE_URL_TEMPLATE = "https://storage.googleapis.com/mediapipe-models/pose_landmarker/{0}/float16/1/{0}.task"


def _describe_torchvision_file(name: str, stem: str, checksum: str, megabytes: int) -> Weights:
    """Describe the default weights of a network of torchvision, whose file names end in the start of their SHA-256."""
    file = f"{stem}-{checksum}.pth"
    return Weights(
        name=name,
        source="",
        file=file,
        url=f"https://download.pytorch.org/models/{file}",
        page="https://github.com/pytorch/vision",
        megabytes=megabytes,
        sha256=checksum,
        terms="BSD-3-Clause; the training data have terms of their own",
    )


DETECTOR = _describe_torchvision_file("fasterrcnn_resnet50_fpn", "fasterrcnn_resnet50_fpn_coco", "258fb6c6", 168)
RAFT = _describe_torchvision_file("raft_large", "raft_large_C_T_SKHT_V2", "ff5fadd5", 21)

POSE = Weights(
    name="pose_landmarker_full",
    source="",
    file="pose_landmarker_full.task",
    url=POSE_URL_TEMPLATE.format("pose_landmarker_full"),
    page="https://ai.google.dev/edge/mediapipe/solutions/vision/pose_landmarker",
    megabytes=9,
    sha256="5134a3aad27a58b93da0088d431f366da362b44e3ccfbe3462b3827a839011b1",
    terms="Apache-2.0",
)

KINETICS = Weights(
    name="slow-r50-kinetics",
    source="slow",
    file="SLOW_8x8_R50.pyth",
    url="https://dl.fbaipublicfiles.com/pytorchvideo/model_zoo/kinetics/SLOW_8x8_R50.pyth",
    page="https://github.com/facebookresearch/pytorchvideo",
    terms="Apache-2.0; the training data have terms of their own",
    trained_on="videos of human actions (Kinetics-400)",
    keys={
        r"blocks\.0\.conv\.weight": (64, 3, 1, 7, 7),
        r"blocks\.3\.res_blocks\.5\.branch2\.conv_a\.weight": (256, 1024, 3),
        r"blocks\.3\.res_blocks\.6\..*": None,
        r"blocks\.5\.proj\.weight": (400, 2048),
    },
    settings={"model.trunk": "slow_r50", "model.width": 64, "model.blocks": (), "model.scratch": False},
)
