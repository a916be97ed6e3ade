"""A plan can be given the crop of a video, and a plugin's file format can be read a frame at a time."""

import sys

import numpy as np
import pytest

from medvid.media.fan import find_crop
from medvid.media.formats import get_reader_specs
from medvid.testing.installed import install
from medvid_core import limits, plugins
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan
from medvid_core.data.readers import iterate_images, split_into_chunks
from medvid_core.data.readers.formats import get_format_spec, load_format
from medvid_core.errors import ConfigError
from medvid_core.specs import ClipSpec

PLUGIN = """
from medvid_core.specs import ReaderSpec
from medvid_core.hookspecs import hookimpl

MEDVID_PLUGIN_API = (2, 4)

@hookimpl
def medvid_readers():
    return [ReaderSpec(name=name, suffixes=(f".{name}",), module=f"ramps.{name}") for name in ("whole", "lazy")]
"""
WHOLE = """
import numpy as np

def size(path):
    return 8, 8

def read(path, frames):
    return np.broadcast_to(np.arange(8, dtype=np.uint8)[:, None], (len(frames), 8, 8, 3)).copy()
"""
LAZY = """
import numpy as np
from ramps.whole import read, size

read_as_recorded = read

def read_each(path, frames):
    for place, frame in reversed(list(enumerate(frames))):
        yield [place], np.full((8, 8, 3), frame, np.uint8)

def frame_pixels(path):
    return 64
"""


@pytest.fixture(autouse=True)
def ramps(tmp_path, monkeypatch):
    def forget():
        for cached in (plugins.registry, get_reader_specs, get_format_spec, load_format):
            cached.cache_clear()
        for name in [name for name in sys.modules if name.partition(".")[0] == "ramps"]:
            del sys.modules[name]

    sources = {"ramps/__init__.py": PLUGIN, "ramps/whole.py": WHOLE, "ramps/lazy.py": LAZY}
    monkeypatch.syspath_prepend(install(tmp_path, "ramps", sources, {"ramps": "ramps"}))
    forget()
    yield
    forget()


def case_named(name):
    return Case(case_id=name, group_id=name, frames=2, streams={"video": Source(reader="whole", paths=("a.whole",))})


def test_the_loader_crops_to_the_box_that_its_plan_finds():
    case = case_named("known")
    plan = ClipPlan(
        ClipConfig(frames=2, size=(4, 4), fan_crop="auto"), ClipSpec(), find_crop=lambda *_: Box(2, 4, 4, 4)
    )
    decoded = plan.decode(case, *plan.window(case))
    assert decoded.box == Box(2, 4, 4, 4)
    assert decoded.video[0, 0].tolist() == [[4, 5, 6, 7]] * 4


def test_the_crop_is_the_whole_frame_if_there_is_no_sector():
    assert find_crop(case_named("other"), ClipConfig(fan_crop="auto")) == Box(0, 0, 8, 8)


def test_nothing_is_cropped_unless_the_settings_ask():
    assert find_crop(case_named("known"), ClipConfig()) is None


def test_a_plan_that_cannot_find_its_crop_is_refused():
    case = case_named("known")
    plan = ClipPlan(ClipConfig(frames=2, size=(4, 4), fan_crop="auto"), ClipSpec())
    with pytest.raises(ConfigError, match=r"clip.fan_crop=auto needs a ClipPlan with find_crop"):
        plan.decode(case, *plan.window(case))


def test_any_format_may_yield_single_frames(monkeypatch):
    source = Source(reader="lazy", paths=("a.lazy",))
    assert [(places, image.max()) for places, image in iterate_images(source, [30, 50])] == [([1], 50), ([0], 30)]
    monkeypatch.setattr(limits, "FRAME_PIXELS", 128)
    assert list(split_into_chunks(source, [0, 1, 2])) == [[0, 1], [2]]


@pytest.mark.parametrize(("reader", "as_recorded"), [("whole", False), ("lazy", True)])
def test_frames_are_read_together_if_the_format_has_no_such_function_for_them(reader, as_recorded):
    found = list(iterate_images(Source(reader=reader, paths=("a",), as_recorded=as_recorded), [30, 50]))
    assert [places for places, _ in found] == [[0], [1]]
    assert np.array_equal(found[0][1][0, :, 0], np.arange(8))
