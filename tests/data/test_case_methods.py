"""What a case, and a plan of clips, tell about a video."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source, TimeStamps
from medvid_core.data.loader import ClipPlan
from medvid_core.data.readers import read_stream
from medvid_core.specs import ClipSpec

FILES = Source(reader="frames")
CASE = Case(case_id="a", group_id="a", frames=3, streams={"video": FILES})


@pytest.mark.parametrize(
    ("fields", "times"),
    [({}, [np.nan, np.nan]), ({"fps": 4.0}, [0.5, 0.0]), ({"fps": 4.0, "times_s": (1.0, 2.0, 7.0)}, [7.0, 1.0])],
)
def test_times_of_frames(fields, times):
    np.testing.assert_array_equal(replace(CASE, **fields).times_of(np.array([2, 0])), times)


def test_times_are_divided_as_pytorch_divides_them():
    frames = np.arange(5000)
    assert replace(CASE, fps=29.97).times_of(frames).tolist() == (torch.from_numpy(frames).double() / 29.97).tolist()


def test_the_stated_timing_leaves_out_the_stamps_of_a_video():
    timed = replace(CASE, fps=2.0, times_s=(0.0, 0.25, 1.0))
    assert timed.stated_timing == (2.0, (0.0, 0.25, 1.0))
    assert replace(timed, times_s=TimeStamps(timed.times_s, 25.0)).stated_timing == (25.0, ())
    assert replace(timed, header_timing=(30.0, ())).stated_timing == (30.0, ())


def test_masks_are_counted():
    drawn = replace(CASE, streams={"video": FILES, "mask": FILES})
    assert [case.mask_count for case in (CASE, drawn, replace(drawn, labelled=(1,)))] == [0, 3, 1]


def test_numbers_are_read_like_any_other_stream():
    found = read_stream(Source(reader="", kind="numbers", options=(61, 1.5)), [0])
    assert (found.dtype, found.tolist()) == (np.float32, [61, 1.5])


def test_a_plan_reads_the_window_that_begins_at_a_frame():
    plan = ClipPlan(ClipConfig(frames=4, size=(8, 8)), ClipSpec(), pixels=False)
    sample = plan.read(CASE, *plan.window(CASE, 1))
    assert sample["frame_index"].tolist() == [1, 2, 2, 2]
    assert sample["frame_real"].tolist() == [True, True, False, False]
