"""Android tags the rate at which it has taken a video."""

import av
import numpy as np
import pytest

from medvid.media import video


@pytest.mark.parametrize(
    ("tag", "stamps", "fps"),
    [
        ("120.000000", range(12), 120),
        ("2.000000", range(12), 2),
        ("30.000000", range(12), 30),
        ("30.000000", [0, 1, 2, 3, 5, 7, 9, 11, 13, 15, 17, 19], 30 * 11 / 19),
        ("nan", range(12), 30),
        ("fast", range(12), 30),
    ],
    ids=["slow motion", "time lapse", "ordinary", "dim light", "not a number", "a word"],
)
def test_times_are_those_at_which_the_frames_were_taken(tmp_path, tag, stamps, fps):
    path = str(tmp_path / "phone.mp4")
    with av.open(path, "w", options={"movflags": "use_metadata_tags"}) as file:
        file.metadata["com.android.capture.fps"] = tag
        stream = file.add_stream("mpeg4", 30, height=16, width=16)
        for stamp in stamps:
            frame = av.VideoFrame.from_ndarray(np.zeros((16, 16, 3), np.uint8))
            frame.pts = stamp
            file.mux(stream.encode(frame))
        file.mux(stream.encode())
    assert video.probe(path).fps == pytest.approx(fps, rel=0.01)
    last_s = video.frame_times(path)[-1], [time_s for _, time_s in video.iterate(path)][-1]
    assert last_s == pytest.approx((11 / fps, 11 / fps), rel=0.01)
    assert video.probe(path).times_s.header_fps == pytest.approx(30, rel=0.5)  # fingerprints hold this
