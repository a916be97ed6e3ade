"""MediaPipe's process, with a stand-in that answers with the first value of each frame."""

import pickle

import numpy as np
import pytest

from medvid_two_stream.preprocess.pose_process import PoseProcess

STAND_IN = """
import sys
from types import SimpleNamespace as Of

def detect(image):
    landmarks, mask = [Of(x=int(image[0, 0, 0]), y=0, visibility=1)], Of(numpy_view=lambda: image[..., 0])
    return Of(pose_landmarks=[landmarks], segmentation_masks=[mask])

ImageFormat, Image = Of(SRGB=1), lambda image_format, data: data
vision = Of(PoseLandmarkerOptions=Of, PoseLandmarker=Of(create_from_options=lambda _: Of(detect=detect)))
sys.modules["mediapipe.tasks.python"] = Of(BaseOptions=Of, vision=vision)
"""


def test_an_interrupted_process_gives_no_frame_the_pose_of_another(tmp_path, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    (tmp_path / "mediapipe.py").write_text(STAND_IN)
    monkeypatch.syspath_prepend(tmp_path)
    process, frame = PoseProcess("weights"), np.full((4, 4, 3), 7, np.uint8)
    assert process.detect(frame)[0][0] == [(7, 0, 1)]
    monkeypatch.setattr(pickle, "load", interrupt)
    with pytest.raises(KeyboardInterrupt):
        process.detect(frame)
    assert not process.is_alive


def test_a_library_that_is_missing_is_named(tmp_path, monkeypatch):
    (tmp_path / "mediapipe.py").write_text("import no_such_library")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(OSError, match="no_such_library"):
        PoseProcess("weights")
