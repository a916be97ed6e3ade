"""With weights at hand, nothing tries to reach another machine.

The work runs in a network namespace that has only loopback. The kernel counts what finds no route there, also for
compiled libraries, and what is sent to a name server on loopback. Run as a script, this file does the work.
"""

import importlib.util
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest

UNSHARE = ["unshare", "--map-root-user", "--net"]
POSE = Path(__file__).parents[3] / "shared" / "data" / "pose" / "pose_landmarker_full.task"
PAGE_TESTS = Path(__file__).parents[2] / "plugins" / "annotate" / "tests" / "test_page.py"
ANNOTATE_WITHOUT_WEIGHTS = """
import pathlib, sys, pytest
from medvid.cli.main import main
from medvid.testing.parity import load_module
load_module(pathlib.Path(sys.argv[1])).stand_in(pytest.MonkeyPatch(), pathlib.Path("hold"))
main(["annotate", "clips", "--page", *sys.argv[2:]])
"""
TRAIN_PREDICT_AND_EXPORT = """
import medvid
from PIL import Image
tiny = "preset=tiny dataset.cases=4 dataset.frames=6 train.max_steps=1".split()
medvid.train("vivim", settings=tiny, out="vivim")
medvid.train("unet", settings=tiny, out="run")
Image.effect_noise((48, 48), 30).save("clips/a.gif", save_all=True, append_images=[Image.new("L", (48, 48))])
medvid.predict("vivim", "clips")
medvid.export("run")
"""
FIND_POSES = """
import numpy, sys, time
from medvid_two_stream.preprocess.pose_process import PoseProcess
PoseProcess(sys.argv[1]).detect(numpy.zeros((64, 64, 3), numpy.uint8))
time.sleep(2)
"""


def count_attempts():
    names, values = zip(*[iter(Path("/proc/net/snmp").read_text().splitlines())] * 2, strict=True), {}
    for head, row in names:
        values |= {head.split()[0] + name: value for name, value in zip(head.split(), row.split(), strict=True)}
    with suppress(FileNotFoundError):
        values |= dict(map(str.split, Path("/proc/net/snmp6").read_text().splitlines()))
    return sum(int(values.get(name, 0)) for name in ("Ip:OutNoRoutes", "Udp:NoPorts", "Ip6OutNoRoutes", "Udp6NoPorts"))


def open_page(*words):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen([sys.executable, *words, "--port", "0"], **pipes) as server:
        try:
            url = next(found[0] for line in server.stdout if (found := re.search(r"http://127\.0\.0\.1:\S+", line)))
            assert b"<html" in urllib.request.urlopen(url).read()
        finally:
            server.send_signal(signal.SIGINT)
            server.communicate(timeout=120)


def work():
    import fcntl

    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, 0x8914, struct.pack("16sH14x", b"lo", 1))  # SIOCSIFFLAGS: bring loopback up
        assert any_socket.connect_ex(("192.0.2.1", 9))  # an address for documentation, to show that attempts count
    assert (counted := count_attempts()) > 0
    steps = [["-c", TRAIN_PREDICT_AND_EXPORT], ["export/predict.py", "--check"]]
    if POSE.is_file() and importlib.util.find_spec("mediapipe"):
        steps.append(["-c", FIND_POSES, str(POSE)])
    Path("clips").mkdir()
    for words in steps:
        subprocess.run([sys.executable, *words], check=True)
        assert count_attempts() == counted, words
    if importlib.util.find_spec("uvicorn") or os.environ.get("MEDVID_REQUIRE_BROWSER"):
        for words in (["-m", "medvid", "serve", "run"], ["-c", ANNOTATE_WITHOUT_WEIGHTS, str(PAGE_TESTS)]):
            open_page(*words)
            assert count_attempts() == counted, words


@pytest.mark.slow
@pytest.mark.exhaustive  # .ci/run has it among the tests of the pages, whose libraries it needs
def test_nothing_but_loopback_is_tried(tmp_path):
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("needs Linux, and the right to make a network namespace")
    ours = re.compile(r"(?i).*(_proxy|telemetry|offline|do_not_track)")  # medvid itself must switch things off
    environment = {name: value for name, value in os.environ.items() if not ours.match(name)}
    command = [*UNSHARE, sys.executable, "-P", __file__]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr[-3000:]


if __name__ == "__main__":
    work()
