"""The plan does not take the leg of a walker who stays in place for a person."""

import cv2
import numpy as np
import pytest

from medvid_core.data.cases import Case, Source
from medvid_two_stream.preprocess import planning


def draw(hips, period_s=1.0, travel=lambda time_s: 0, seconds=4, swing=22):
    """Return frames, 12 a second, of a body with a pair of legs at each hip."""
    frames = np.full((12 * seconds, 120, 200, 3), 190, np.uint8)
    for number, frame in enumerate(frames):
        places = [round(hip + travel(number / 12)) for hip in hips]
        cv2.rectangle(frame, (places[0] - 8, 25), (places[-1] + 8, 65), (60, 50, 40), -1)
        for leg, hip in enumerate(places * 2):
            foot = hip + swing * np.sin(2 * np.pi * (number / 12 / period_s + leg / (2 * len(hips))))
            cv2.line(frame, (hip, 65), (round(foot), 100), (60, 50, 40), 5)
    return frames


def plan(frames, monkeypatch):
    monkeypatch.setattr(planning, "read_images", lambda source, numbers: frames[list(numbers)])
    monkeypatch.setattr(planning, "_explain_unavailability", lambda *_: "the pose network is missing")
    streams = {"video": Source(reader="frames", paths=())}
    return planning.choose_framing([Case(case_id="a", group_id="a", frames=len(frames), fps=12, streams=streams)], {})


@pytest.mark.parametrize("hips", [(100,), (70, 130), (85, 115)])
@pytest.mark.parametrize("period_s", [0.7, 1.6])
def test_a_walker_who_stays_in_place_keeps_whole_frames(hips, period_s, monkeypatch):
    choice = plan(draw(hips, period_s), monkeypatch)
    assert choice.settings["preprocess.person"] == "none"
    assert "in 1, what moves stays in place" in choice.reason


@pytest.mark.parametrize(
    "travel", [lambda s: 35 * s, lambda s: 15 * s, lambda s: 60 * abs(s - 2)], ids=["brisk", "slow", "there and back"]
)
def test_a_walker_who_crosses_is_followed(travel, monkeypatch):
    assert plan(draw((30,), travel=travel), monkeypatch).settings["preprocess.person"] == "background"
