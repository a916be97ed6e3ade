"""The page's script finds frames by their times; it runs in Node.js, with a video element that only has a clock."""

import json
import shutil
import subprocess
from importlib.resources import files

import pytest


@pytest.mark.skipif(not shutil.which("node"), reason="needs Node.js")
@pytest.mark.parametrize(
    ("times", "at_300_ms"), [("", 4), ("0 30 31 290 370", 3), ("0 301 302 303 9999", 0)], ids=["even", "uneven", "late"]
)
def test_the_frame_that_is_sought_is_the_frame_that_is_named(times, at_300_ms):
    script = f"""
        const node = {{dataset: {{times: "{times}", fps: "25", frames: "5"}}, pause() {{}}}};
        const element = {{querySelector: () => node, addEventListener() {{}}}}, requestAnimationFrame = () => {{}};
        const document = {{getElementById: () => element}};
        {files("medvid_deploy.serve").joinpath("scripts/viewer.js").read_text("utf-8")}
        const named = [0, 1, 2, 3, 4].map((number) => (show(number), frame()));
        node.currentTime = 0.3;
        console.log(JSON.stringify([named, frame()]));
    """
    done = subprocess.run(["node"], input=script, capture_output=True, encoding="utf-8", check=True)
    assert json.loads(done.stdout) == [[0, 1, 2, 3, 4], at_300_ms]
