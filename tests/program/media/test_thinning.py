"""Which frames a rate of analysis keeps, and how labels and answers follow them."""

import math

import numpy as np
import pytest
import torch
from PIL import Image

from medvid.media.fan import fan_box
from medvid.media.subsampling import FrameSubsampling
from medvid.prediction.stages.restoring import _blend_passes
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import image_size, iterate_images, read_images, split_into_chunks
from medvid_core.errors import DataError


def read_numbered(source, frames):
    return np.stack([np.full((2, 2), frame, np.uint8) for frame in frames])


def make_video(frames, **more):
    streams = {"video": Source(reader=f"{__name__}:read_numbered")}
    return Case(case_id="a", group_id="a", frames=frames, **{"streams": streams, **more})


@pytest.mark.parametrize(
    ("fps", "rate", "kept"),
    [(25, 5, [0, 5, 10]), (30, 30 / 7, [0, 7]), (25, 10, [0, 3, 5, 8, 10]), (None, 2, [0, 4, 8]), (1, 5, range(12))],
)
def test_the_first_frame_of_each_tick_is_read(fps, rate, kept):
    video = make_video(12, fps=fps)
    thinned = FrameSubsampling.choose(video, rate, assumed_fps=8).apply(video)
    source, frames = thinned.streams["video"], range(thinned.frames)
    assert read_images(source, frames)[:, 0, 0, 0].tolist() == list(kept)
    assert [image[0, 0, 0] for _, image in iterate_images(source, frames)] == list(kept)
    assert list(thinned.source_frames or frames) == list(kept)


def test_a_folder_keeps_only_the_files_of_its_analysed_frames():
    video = make_video(5, fps=2, streams={"video": Source(reader="frames", paths=tuple("abcde"))})
    assert FrameSubsampling.choose(video, 1, 25).apply(video).streams["video"] == Source(
        reader="frames", paths=tuple("ace")
    )


@pytest.mark.parametrize("seed", range(5))
def test_answers_come_back_at_their_own_times_at_a_variable_rate(seed):
    times_s = np.random.default_rng(seed).choice([0.02, 0.1, 1.3], 200, p=[0.6, 0.35, 0.05]).cumsum()
    thinning = FrameSubsampling.choose(make_video(200, fps=10, times_s=tuple(times_s)), 2, 25)
    analysed, last = torch.from_numpy(times_s[thinning.kept_frames]), thinning.kept_frames[-1]
    assert len(analysed) <= 2 * np.ptp(times_s) + 2
    np.testing.assert_allclose(thinning.restore(analysed)[:last], times_s[:last])
    age_s = times_s - thinning.restore(analysed, looks_ahead=False).numpy()
    assert 0 <= age_s.min() <= age_s.max() < 0.5


def test_sampled_labels_reach_the_nearest_analysed_frame():
    labels = [math.nan] * 40
    labels[0], labels[1], labels[12], labels[27] = 0, 3, 1, 2
    video = make_video(40, fps=10, frame_targets={"phase": tuple(labels)})
    np.testing.assert_equal(
        FrameSubsampling.choose(video, 1, 25).apply(video).frame_targets["phase"], (0, 1, math.nan, 2)
    )


@pytest.mark.parametrize("stride", [4, 5])
def test_passes_that_change_class_at_different_times_give_one_change(stride):
    frames = torch.arange(100)
    late = (frames >= 30 + 8 * (frames % stride)).float()
    blended = _blend_passes(torch.stack([1 - late, late], 1), stride)
    assert late.diff().count_nonzero() > 5
    assert len(blended) == 100
    assert blended.argmax(1).diff().count_nonzero() == 1


def test_jitter_costs_no_frame_at_the_videos_own_rate():
    times_s = np.arange(3000) / 30 + np.random.default_rng(0).uniform(-0.005, 0.005, 3000)
    assert FrameSubsampling.choose(make_video(3000, fps=30, times_s=tuple(times_s)), 30, 25).keeps_all


def test_the_size_of_frames_comes_from_the_header_and_limits_a_portion(monkeypatch):
    monkeypatch.setattr("medvid.media.video.size", lambda path: (4000, 4000))
    monkeypatch.setattr("medvid.media.video.frame_pixels", lambda path: 4000 * 4000)
    video = make_video(8, fps=2, streams={"video": Source(reader="video", paths=("a.mp4",))})
    source = FrameSubsampling.choose(video, 1, 25).apply(video).streams["video"]
    assert image_size(source) == (4000, 4000)
    assert list(split_into_chunks(source, [0, 1, 2, 3])) == [[0, 1], [2, 3]]


def test_an_error_about_the_fan_mask_hides_the_name_of_a_dicom_file(tmp_path):
    Image.new("L", (2, 2)).save(tmp_path / "DOE_fan.png")
    video = make_video(8, fps=2, streams={"video": Source(reader="dicom", paths=(str(tmp_path / "DOE.dcm"),))})
    with pytest.raises(DataError, match=r"The fan mask <the file of a>_fan\.png is empty"):
        fan_box(FrameSubsampling.choose(video, 1, 25).apply(video), "auto")


@pytest.mark.parametrize("stride", [1, 2, 5])
def test_a_border_on_which_the_passes_agree_stays_in_place(stride):
    first = torch.tensor([0.99] * 20 + [0.4] * 20)
    probabilities = torch.stack([first, 1 - first], 1)
    assert torch.equal(_blend_passes(probabilities, stride), probabilities)
    assert torch.equal(_blend_passes(probabilities[:1], stride), probabilities[:1])
