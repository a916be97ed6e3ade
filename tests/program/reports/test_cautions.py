"""What a reader sees first: what the page is not, and the pictures before the counts of pixels."""

import pytest

from medvid.reports.html import rewrite_report
from medvid.system.environment import get_command_line

SYNTHETIC, DEVICE = "The data are synthetic", "not a medical device"


@pytest.mark.parametrize(
    ("data", "synthetic"),
    [
        ({"root": "", "synthetic": True}, True),
        ({"root": "shards", "synthetic": True}, True),
        ({"root": "", "synthetic": False}, False),
        ({"root": ""}, True),
        ({"root": "clips"}, False),
    ],
)
def test_the_header_says_what_the_data_are(run_files, data, synthetic):
    run_files.record["dataset"] |= data
    run_files.rows = run_files.log = []
    header = rewrite_report(run_files.write()).read_text("utf-8").partition("</header>")[0]
    assert DEVICE in header
    assert (SYNTHETIC in header) == synthetic


def test_overlays_come_before_the_confusion_of_pixels(tiny_run, medvid, tmp_path):
    medvid("evaluate", tiny_run, "--out", tmp_path)
    for page in (tiny_run / "report.html", tmp_path / "evaluation.html"):
        text = page.read_text("utf-8")
        assert text.index(DEVICE) < text.index("<video") < text.index("Confusion matrix of the pixels")


def test_a_phantom_stays_synthetic_when_it_is_packed(medvid, tmp_path):
    words = ("dataset.cases=2", "dataset.frames=2", "dataset.size=[32,32]")
    medvid("data", "pack", "echo-phantom", *words, "--out", tmp_path / "shards")
    medvid("data", "check", tmp_path / "shards", "--out", tmp_path / "check")
    text = (tmp_path / "check" / "check.html").read_text("utf-8")
    assert SYNTHETIC in text
    assert DEVICE in text


def test_the_command_can_be_typed_again(monkeypatch):
    monkeypatch.setattr("sys.argv", ["site/medvid/__main__.py", "--model", "unet"])
    assert get_command_line() == ["medvid-run", "--model", "unet"]
