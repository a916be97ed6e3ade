"""Joints: from MediaPipe or from the data set, through the crop, to the maps that a network sees."""

import re
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from medvid import open_dataset
from medvid.media import video
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import read_stream
from medvid_core.errors import ConfigError
from medvid_standard.phantoms.gait_scene import STREAM_JOINTS
from medvid_standard.prepare.cache import Cache
from medvid_standard.prepare.runner import prepare_case
from medvid_standard.prepare.stages import resolve_stage_settings, select_needed_stages
from medvid_two_stream.config import JOINTS, PAIRED_JOINTS, TwoStreamConfig, list_two_stream_inputs
from medvid_two_stream.network.inputs import render_joint_heatmaps
from medvid_two_stream.preprocess.config import GaitConfig
from medvid_two_stream.preprocess.landmarker import Landmarker
from medvid_two_stream.preprocess.stages import list_steps

SHARED = Path(__file__).resolve().parents[3].parent / "shared" / "data"
POSE = SHARED / "pose" / "pose_landmarker_full.task"
FREE = {"person": "background", "mask": "background", "flow": "dis", "joints": "data"}


def prepared(case: Case, folder: Path, **settings) -> Case:
    chosen = select_needed_stages(list_steps(GaitConfig(**{**FREE, **settings})), ("video", "person_mask", "joints"))
    return prepare_case(case, resolve_stage_settings(chosen), Cache(folder), torch.device("cpu")).case


def inside(case: Case) -> np.ndarray:
    """The mask at each joint that is known, dilated by a few pixels, bool [N]."""
    frames = range(case.frames)
    masks = torch.from_numpy(read_stream(case.streams["person_mask"], frames) > 127).float()
    near = torch.nn.functional.max_pool2d(masks, 9, 1, 4)[:, 0].numpy() > 0
    joints = read_stream(case.streams["joints"], frames)
    frame, joint = np.nonzero(~np.isnan(joints[..., 0]))
    x, y = joints[frame, joint].round().astype(int).clip(0, near.shape[-1] - 1).T
    return near[frame, y, x]


@pytest.mark.slow
def test_joints_of_the_data_move_with_the_crop(tmp_path):
    case = open_dataset("gait-phantom", patients=1, assistants=0.0, videos_per_patient=[1, 1]).cases[0]
    found = prepared(case, tmp_path, size=128)
    assert read_stream(found.streams["joints"], [0]).shape == (1, len(JOINTS), 2)
    assert inside(found).mean() > 0.97


@pytest.fixture
def checkpoints(tmp_path, monkeypatch) -> Path:
    monkeypatch.setattr(torch.hub, "_hub_dir", str(tmp_path / "hub"))
    folder = tmp_path / "hub" / "checkpoints"
    folder.mkdir(parents=True)
    return folder


@pytest.mark.slow
@pytest.mark.skipif(not POSE.is_file(), reason="the published pose model is absent")
def test_mediapipe_finds_the_walker_mask_and_joints(checkpoints, tmp_path):
    pytest.importorskip("mediapipe")
    (checkpoints / POSE.name).symlink_to(POSE)
    path = SHARED / "gait_walking" / "sports2d_demo.mp4"
    info = video.probe(str(path))
    case = Case(
        case_id="walk",
        group_id="walk",
        frames=info.frames,
        fps=info.fps,
        streams={"video": Source(reader="video", paths=(str(path),))},
    )
    name = POSE.stem
    found = prepared(case, tmp_path, person=name, mask=name, joints=name, stride=7, size=192)
    assert found.frames >= 10
    assert inside(found).mean() > 0.95
    joints = dict(zip(JOINTS, np.nanmedian(read_stream(found.streams["joints"], range(found.frames)), 0), strict=True))
    heights = [joints[name][1] for name in ("nose", "left shoulder", "left hip", "left knee", "left ankle")]
    assert heights == sorted(heights), "from head to foot"
    assert heights[-1] - heights[0] > 0.6 * 192


def test_what_is_missing_is_named(checkpoints, monkeypatch):
    landmarker = Landmarker("joints", POSE.stem, "Otherwise: preprocess.joints=data.")
    monkeypatch.setitem(sys.modules, "mediapipe", None)
    with pytest.raises(ConfigError, match=r"medvid-two-stream\[pose\].*preprocess.joints=data"):
        landmarker.settings()
    monkeypatch.setitem(sys.modules, "mediapipe", torch)  # any module
    with pytest.raises(ConfigError, match=f"{POSE.name}.*{re.escape(str(checkpoints))}"):
        landmarker.settings()


def test_joints_become_round_spots():
    joints = torch.full((1, 1, len(JOINTS), 2), torch.nan)
    joints[0, 0, JOINTS.index("left knee")] = torch.tensor([0.25, 0.75])
    maps = render_joint_heatmaps(joints, 40, 80)
    assert maps.shape == (1, 1, 9, 40, 80)
    assert maps.isfinite().all()
    assert [int(channel) for channel in maps.amax((0, 1, 3, 4)).nonzero()] == [5]
    spot = maps[0, 0, 5]
    weights = spot / spot.sum()
    x, y = (weights.sum(axis) @ (torch.arange(side) + 0.5) for axis, side in ((0, 80), (1, 40)))
    torch.testing.assert_close(torch.stack([x, y]), torch.tensor([20.0, 30.0]), atol=1e-3, rtol=0)
    torch.testing.assert_close(spot[29, 18:22], spot[28:32, 19])


def test_left_and_right_share_a_map():
    joints = torch.rand(2, 3, len(JOINTS), 2)
    exchanged = joints.clone()
    exchanged[:, :, 1::2], exchanged[:, :, 2::2] = joints[:, :, 2::2], joints[:, :, 1::2]
    torch.testing.assert_close(render_joint_heatmaps(joints, 16, 16), render_joint_heatmaps(exchanged, 16, 16))


def test_the_phantom_gives_the_joints_that_networks_expect():
    assert STREAM_JOINTS == PAIRED_JOINTS


def test_the_skeleton_needs_joints_alone():
    assert list_two_stream_inputs(TwoStreamConfig(inputs=("skeleton",))) == ("video", "joints")
