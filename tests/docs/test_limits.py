"""The manual states the limits that are in force."""

import re
from pathlib import Path

from medvid_core import limits
from medvid_core.config.settings import MAX_CLIP_PIXELS
from medvid_deploy.serve.limits import Limits
from medvid_standard import limits as of_standard

PAGE = (Path(__file__).parents[2] / "docs/reference/file-formats.md").read_text("utf-8")


def test_every_limit_is_stated_with_its_value():
    stated = {name: value for value, name in re.findall(r"\| ([\d,]+) \| `(\w+)` \|", PAGE)}
    assert stated == {
        name: f"{value:,}" for name, value in (vars(limits) | vars(of_standard)).items() if name.isupper()
    }


def test_those_of_clips_and_of_the_page_too():
    assert f"`clip.size` | {MAX_CLIP_PIXELS:,} |" in PAGE
    for name, value in vars(Limits()).items():
        assert f"(`--max-{name}`) | {value:,} |" in PAGE
