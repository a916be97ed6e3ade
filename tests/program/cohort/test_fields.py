"""A plugin's cases may hold what tables and NumPy give; other types are refused by name."""

import math
from pathlib import Path

import numpy as np
import pytest

from medvid.cohort.fields import convert_fields
from medvid_core import Case, Index, OutputSpec, Source
from medvid_core.errors import PluginError

OUTPUTS = [
    OutputSpec(name="label", task="classification", classes=["normal", "ill"]),
    OutputSpec(name="grade", task="ordinal", classes=(1, 2, 3)),
    OutputSpec(name="signs", task="multilabel", classes=("a", "b", "c")),
    OutputSpec(name="size", task="regression", classes=("size",)),
    OutputSpec(name="phase", task="frame_classification", classes=("cut", "sew")),
]


def convert(**fields):
    usual = {"case_id": "x", "group_id": "p", "frames": 3, "streams": {}}
    return convert_fields(Index(cases=[Case(**usual | fields)], outputs=OUTPUTS)).cases[0]


@pytest.mark.parametrize(
    ("field", "given", "wanted"),
    [
        ("group_id", 7, "7"),
        ("group_id", np.float64(7), "7"),
        ("case_id", np.int64(12), "12"),
        ("frames", np.int32(3), 3),
        ("labelled", np.array([0, 2]), (0, 2)),
        ("spacing", [0.5, np.float32(0.25)], (0.5, 0.25)),
        ("stratum", math.nan, ""),
        ("metadata", {"age": 63}, {"age": "63"}),
        ("targets", {"label": "ill", "grade": "1", "size": "2.5"}, {"label": 1, "grade": 0, "size": 2.5}),
        ("targets", {"label": True, "size": None}, {"label": 1}),
        ("targets", {"signs": ["c", "a"]}, {"signs": (1, 0, 1)}),
        ("targets", {"signs": []}, {"signs": (0, 0, 0)}),
        ("targets", {"signs": np.array([True, False, True])}, {"signs": (1, 0, 1)}),
        ("frame_targets", {"phase": ["sew", None, "cut"]}, {"phase": (1, math.nan, 0)}),
        ("points", {"tip": {np.int64(1): np.array([[2, 3.5]])}}, {"tip": {1: ((2.0, 3.5),)}}),
        ("points", {"tip": {"1": [[2, 3], [None, None]]}}, {"tip": {1: ((2, 3), (math.nan, math.nan))}}),
        ("history", {"size": np.array([[0, 2.5], [60, 3]])}, {"size": ((0.0, 2.5), (60.0, 3.0))}),
        ("regions", np.array([[0, 1, 8, 9, 0.5, 0.25]]), ((0, 1, 8, 9, 0.5, 0.25),)),
        ("source_frames", np.arange(3), (0, 1, 2)),
        ("is_still", np.True_, True),
        ("streams", {"v": Source(reader="video", paths=Path("a"))}, {"v": Source(reader="video", paths=("a",))}),
    ],
)
def test_ordinary_values_get_the_declared_type(field, given, wanted):
    assert repr(getattr(convert(**{field: given}), field)) == repr(wanted)


@pytest.mark.parametrize(
    ("field", "given", "said"),
    [
        ("group_id", None, "a text or a whole number, but it has None"),
        ("group_id", math.nan, "but it has nan"),
        ("study_uid", "1.2.3".strip, "a text"),
        ("frames", 2.5, "a whole number, but it has 2.5"),
        ("labelled", np.array([True, False, True]), "each a whole number"),
        ("spacing", 0.3, "a tuple of 2 items"),
        ("streams", {"video": "a.mp4"}, "medvid_core.Source"),
        (
            "targets",
            {"label": "sick"},
            "'label'.*class .normal, ill.*'sick'",
        ),
        ("targets", {"grade": "0"}, "'grade' must be"),
        ("points", {"tip": np.zeros((3, 1, 2))}, "from the number of a frame .* type ndarray"),
        ("points", {"tip": {0: (2, 3)}}, r"each a pair of numbers \(x, y\), but it has 2"),
        ("points", {"tip": {0: [(2, 3, 1)]}}, "its length is 3"),
        ("history", {"size": [("2020-01-31", 2)]}, r"\(seconds, value\), but it has '2020-01-31'"),
        ("regions", [(0, 0, 8, 8)], "mm per row and column, but its length is 4"),
        ("is_still", "False", "True or False"),
        ("targets", 1, "a dict of labels"),
    ],
)
def test_other_values_are_refused_with_their_case_and_field(field, given, said):
    with pytest.raises(PluginError, match=f"Case 'x': {field} must be .*{said}"):
        convert(**{field: given})
