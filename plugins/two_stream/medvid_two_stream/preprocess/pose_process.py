"""MediaPipe in a subprocess, so that its usage metrics cannot leave the machine.

MediaPipe sends them to Google, and has no switch for that. But it respects the proxy environment variables, so its
process gets a local proxy address that accepts no connections. Run as a script, this file is that subprocess.
"""

import atexit
import itertools
import os
import pickle
import subprocess
import sys
import threading
from collections import defaultdict
from typing import Any

_UNREACHABLE_PROXY = "http://127.0.0.1:9"
_MAX_POSES = 4
"""The largest number of people that are detected in a frame."""

_MIN_TRACKER_CONFIDENCE = 0.25
"""A tracker's window lies where a person is expected, so its detector need not reach the default of 0.5."""

_FAKE_FRAME_INTERVAL_MS = 100_000
"""MediaPipe smooths joints with a delay that would shift the steps. Time stamps this far apart turn that off."""


class PoseProcess:
    """MediaPipe's pose landmarker, with the weights in a file.

    Raises:
        OSError: MediaPipe cannot start. RuntimeError, ValueError: it cannot read the file.
    """

    def __init__(self, file: str) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        environment |= dict.fromkeys(("https_proxy", "http_proxy"), _UNREACHABLE_PROXY)
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, sys.path))
        command = [sys.executable, "-P", __file__, file]
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, env=environment)
        self._lock = threading.Lock()
        atexit.register(self._process.kill)
        self._receive()

    @property
    def is_alive(self) -> bool:
        """Whether it still runs; Ctrl-C in a notebook ends it too."""
        return self._process.poll() is None

    def detect(self, image: Any, tracker: int | None = None) -> list[tuple[Any, Any]]:
        """Return for each person in a frame [H,W,3] the x, y and visibility of 33 landmarks, and a mask [H,W].

        With the index of a ``tracker``, only the person that this tracker found in its previous frame is returned. If
        there was none, or the person is lost, the tracker takes the most confident detection.
        """
        assert self._process.stdin is not None
        with self._lock:
            try:
                pickle.dump((image, tracker), self._process.stdin)
                self._process.stdin.flush()
                return list(self._receive())
            except BaseException:  # after Ctrl-C, the next frame would get this frame's response
                self._process.kill()
                self._process.wait()
                raise

    def _receive(self) -> Any:
        assert self._process.stdout is not None
        try:
            response = pickle.load(self._process.stdout)
        except EOFError:
            raise OSError(f"its process has ended with exit code {self._process.wait()}") from None
        if isinstance(response, Exception):
            raise response
        return response


def _serve_requests(file: str) -> None:
    """Read frames from standard input and write the people in them to standard output, until the input ends."""
    response_pipe = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # libraries print to standard output, which would corrupt the responses

    def send(response: object) -> None:
        pickle.dump(response, response_pipe)
        response_pipe.flush()

    try:
        import mediapipe
        from mediapipe.tasks.python import BaseOptions, vision

        def start(**options: object) -> Any:
            common_options = {"base_options": BaseOptions(model_asset_path=file), "output_segmentation_masks": True}
            return vision.PoseLandmarker.create_from_options(vision.PoseLandmarkerOptions(**common_options, **options))

        def start_tracker() -> Any:
            return start(running_mode=vision.RunningMode.VIDEO, min_pose_detection_confidence=_MIN_TRACKER_CONFIDENCE)

        detector = start(num_poses=_MAX_POSES)
        trackers = defaultdict[int, Any](start_tracker)
        send(None)
        for time_ms in itertools.count(step=_FAKE_FRAME_INTERVAL_MS):
            image, tracker = pickle.load(sys.stdin.buffer)
            frame = mediapipe.Image(image_format=mediapipe.ImageFormat.SRGB, data=image)
            result = detector.detect(frame) if tracker is None else trackers[tracker].detect_for_video(frame, time_ms)
            poses = [
                [(landmark.x, landmark.y, landmark.visibility or 0.0) for landmark in pose]
                for pose in result.pose_landmarks
            ]
            masks = [mask.numpy_view().reshape(image.shape[:2]).copy() for mask in result.segmentation_masks or ()]
            send(list(zip(poses, masks, strict=True)))
    except ImportError as error:
        send(OSError(str(error)))
    except Exception as error:
        send(error)
    finally:
        os._exit(0)


if __name__ == "__main__":
    _serve_requests(sys.argv[1])
