"""What replaces MediaPipe's pose network while gait is stored and checked. The real one needs a download."""

import contextlib
from pathlib import Path
from unittest import mock

import numpy as np

from medvid_two_stream.preprocess import assessment, landmarker, planning
from medvid_two_stream.preprocess.pose_tracking import PoseTrack
from medvid_two_stream.preprocess.poses import BodyPose

FPS = 30
JOINTS = Path("data/joints.npy")
"""The joints [V,T,17,2] of each stored video, in pixels."""
GREY_STEP = 20
"""The grey level of a video is its number in `JOINTS` times this step."""


def outline_joints(joints):
    left, top = joints.min(0)
    right, bottom = joints.max(0)
    return np.array([[left, top], [right, top], [right, bottom], [left, bottom]])


def follow_stored_joints(detect, read, times_s):
    video = np.load(JOINTS)[round(read(0).mean() / GREY_STEP)].astype(float)
    poses = {}
    for time_s in times_s:
        joints = video[round(time_s * FPS)]
        poses[time_s] = BodyPose(joints, np.ones(len(joints)), [outline_joints(joints)], 0)
    return [PoseTrack(poses)]


@contextlib.contextmanager
def replace_pose_network():
    """Find the stored joints in every video, and download nothing."""
    with (
        mock.patch.object(planning, "_obtain", return_value="", create=True),  # up to 0.8.0
        mock.patch.object(planning, "_explain_unavailability", return_value="", create=True),
        mock.patch.object(planning, "find_missing_network", return_value=None, create=True),
        mock.patch.object(landmarker.Landmarker, "settings", return_value={"weights": "stored joints"}),
        mock.patch.object(assessment, "track_poses", follow_stored_joints),
    ):
        yield
