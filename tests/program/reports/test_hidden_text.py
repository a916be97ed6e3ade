"""Text reaches neither a stream's overlay, nor a copy of the recording."""

import av
import numpy as np
import torch
from PIL import Image, ImageDraw

from medvid.prediction.stages.base import LiveFrame
from medvid.reports.playback import copy_recording
from medvid.reports.render.video import read_video_frame
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.media import locate
from medvid_standard.tools.stream.masks import OVERLAY_FILE, record_masks


def banner():
    picture = Image.new("RGB", (256, 256))
    ImageDraw.Draw(picture).text((20, 8), "Roe, Anna", fill="white", font_size=16)
    return np.asarray(picture)


def test_the_overlay_of_a_stream_shows_no_name(tmp_path):
    with record_masks(tmp_path, OutputSpec(name="mask", task="segmentation", classes=("lv",))) as record:
        for number in range(3):
            record(LiveFrame(number, banner(), number / 25, 25, predictions={"mask": torch.zeros(256, 256).byte()}))
    for number in range(3):
        assert np.asarray(read_video_frame(tmp_path / OVERLAY_FILE, number)).max() < 20


def test_a_recording_that_shows_a_name_is_not_copied(tmp_path):
    with av.open(str(tmp_path / "a.mp4"), "w") as file:
        stream = file.add_stream("libx264", rate=25, width=256, height=256)
        for _ in range(3):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(banner(), format="rgb24")))
        file.mux(stream.encode())
    assert copy_recording(tmp_path / "copy.mp4", locate(tmp_path, "a.mp4").case("a")) == {}
    assert not (tmp_path / "copy.mp4").exists()
