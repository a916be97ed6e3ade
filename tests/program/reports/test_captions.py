import json

import numpy as np
import pytest
import torch
from PIL import Image

from medvid.evaluation.metric_choice import build_metrics
from medvid.evaluation.scored import Scored
from medvid.evaluation.scorer import Scorer
from medvid.prediction.colours import palette
from medvid.reports.html import rewrite_report
from medvid.reports.overlay import write_overlays
from medvid.reports.render.captionbox import Captions, truncate_text, wrap_text
from medvid.reports.render.captions import draw_captioned, draw_captioned_strip, list_caption_lines, list_tracks
from medvid.reports.render.draw import font
from medvid.settings.evaluation import EvaluateConfig
from medvid.system.progress import Progress
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.specs import ClipSpec

from .conftest import EVIL, make_case
from .tasks import case, output, write_run
from .test_html import checked
from .test_overlay import decoded, readers  # noqa: F401  the readers of the clip

BLUE, ORANGE = (tuple(int(part) for part in colour) for colour in palette(3)[1:])


def colours(image):
    return {tuple(pixel) for pixel in np.asarray(image).reshape(-1, 3).tolist()}


@pytest.mark.parametrize(
    ("spec", "found", "said"),
    [
        (output("classification"), case(0, [0.3, 0.7], 0), ["state: severe (0.70), truly mild"]),
        (output("classification"), case(0, [0.3, 0.7]), ["state: severe (0.70)"]),
        (output("ordinal"), case(0, [0.3], 1), ["state: mild, truly severe"]),
        (output("multilabel"), case(0, [0.3, 0.7], [1, 0]), ["state: mild 0.30, severe 0.70; truly mild"]),
        (output("regression", ("ef",)), case(0, [38.397], [42.42]), ["state: 38.4, truly 42.4"]),
        (
            output("regression", ("edv", "esv")),
            case(0, [0.5, 120], [np.nan, 90]),
            ["state/edv: 0.5", "state/esv: 120.0, truly 90.0"],
        ),
        (output("anomaly", ("stall",)), case(0, [0.1, 0.7], 0), ["state: score 0.7, truly normal"]),
        (
            output("frame_classification"),
            case(0, [[0.9, 0.1], [0.2, 0.8], [0.2, 0.8]], frames=[0, 0, np.nan]),
            ["state: 50% of 2 frames right"],
        ),
    ],
)
def test_words(spec, found, said):
    assert list_caption_lines(found, [spec]) == said


@pytest.mark.slow
def test_text_is_wrapped_to_the_width():
    text = "order: physiologic (0.55), truly " + "x" * 90 + "\n\tend"
    rows = wrap_text(text, 150)
    assert len(rows) > 2
    assert all(font(12).getlength(row) <= 150 for row in rows)
    assert rows[0].startswith("order:")
    assert rows[-1] == "end"
    assert truncate_text("é Ω Я" * 99, 60).endswith("…")


def test_letters_beyond_ascii_are_drawn():
    missing = font(12).getmask("\uffff")
    shapes = {bytes(font(12).getmask(letter)) for letter in "éüßΩЯ–≥…"}
    assert len(shapes) == 8
    assert bytes(missing) not in shapes


def test_bands_show_prediction_over_truth():
    predicted = np.array([[0.9, 0.1], [0.9, 0.1], [0.1, 0.9], [0.1, 0.9]])
    found = case(0, predicted, frames=[0, 1, 1, np.nan])
    (track,) = list_tracks(found, [output("frame_classification")])
    drawn = np.asarray(Captions([], [track], 300).image)
    rows = [row for row in drawn if (row == ORANGE).all(1).sum() > 60]  # those of the legend hold less
    above, below = rows[2], rows[-3]  # inside the frames
    assert [tuple(above[x].tolist()) for x in (60, 120, 190, 260)] == [BLUE, BLUE, ORANGE, ORANGE]
    assert [tuple(below[x].tolist()) for x in (60, 120, 190)] == [BLUE, ORANGE, ORANGE]
    assert tuple(below[260].tolist()) == (0, 0, 0)  # unknown


def make_grey_clip(folder, size, frames):
    Image.new("RGB", size[::-1], (60, 60, 60)).save(folder / "grey.png")
    source = Source(reader="frames", paths=(str(folder / "grey.png"),) * frames)
    return Case(case_id="grey", group_id="grey", frames=frames, streams={"video": source})


def test_a_cursor_goes_with_the_frame_and_nothing_else_moves(tmp_path):
    found = case(0, [0.1, 0.5, 0.2, 0.9], frames=[0, 0, 1, 1])
    clip = make_grey_clip(tmp_path, (90, 260), 4)
    first, last = draw_captioned(clip, found, [output("anomaly", ("stall",))], [0, 3], 260)
    assert first.shape[1] == 260
    assert (first[-90:] == 60).all()  # the picture comes last
    moved = np.unique(np.nonzero((first != last).any(2))[1])
    assert 1 <= len(moved) <= 4
    assert moved[0] > 46  # right of the gutter
    assert moved[-1] > 200


@pytest.mark.parametrize("scores", [[np.nan, 0.2, np.inf], [np.nan] * 3, [0.5] * 3, [0.4], np.linspace(0, 1, 3000)])
def test_any_curve_can_be_drawn(scores):
    (track,) = list_tracks(case(0, scores, frames=np.zeros(len(scores))), [output("anomaly", ("stall",))])
    assert Captions(["words"], [track], 256).image.size[0] == 256


def test_unknown_truth_has_no_band():
    known, unknown = ([case(0, [0.1, 0.9], frames=truth)] for truth in ([0, 1], None))
    spec = [output("anomaly", ("stall",))]
    heights = [Captions([], list_tracks(found, spec), 300).image.height for (found,) in (known, unknown)]
    assert heights[0] > heights[1]
    assert ORANGE not in colours(Captions([], list_tracks(unknown[0], spec), 300).image)


def test_many_classes_have_a_legend_of_several_rows():
    names = [f"class number {i}" for i in range(9)]
    (track,) = list_tracks(case(0, np.eye(9), frames=range(9)), [output("frame_classification", names)])
    narrow, wide = (Captions([], [track], width).image for width in (256, 1200))
    assert narrow.height > wide.height + 40
    assert len(colours(wide) & {tuple(map(int, c)) for c in palette(10)[1:]}) == 9


@pytest.mark.parametrize("size", [(1000, 12), (12, 1000), (40, 40)])
def test_narrow_videos_have_room_for_words(tmp_path, size):
    found, spec = case(0, [0.3, 0.7], 0), [output("classification")]
    clip = make_grey_clip(tmp_path, size, 2)
    (drawn,) = draw_captioned(clip, found, spec, [0], max(size))
    assert drawn.shape[1] >= 256
    assert draw_captioned_strip(clip, found, spec, [0, 1]).width >= 256


@pytest.mark.usefixtures("readers")
def test_captioned_frames_and_their_still():
    clip, found = make_case(frames=9), case(0, np.linspace(0, 1, 9), frames=np.arange(9) > 5)
    outputs = [output("anomaly", ("stall",))]
    assert len(list(draw_captioned(clip, found, outputs, range(9), 512))) == 9
    # five frames, seven times as large
    assert draw_captioned_strip(clip, found, outputs, range(9)).width == 5 * 287 + 4 * 4


@pytest.mark.usefixtures("readers")
def test_captions_of_a_run(tmp_path, record):
    spec = output("classification")
    cases = [case(i, [0.2 + 0.2 * i, 0.8 - 0.2 * i], 0, case_id=name) for i, name in enumerate((EVIL, "b", "c"))]
    metrics = build_metrics(("auto",), (spec,))
    size = {"frames": 4, "size": (32, 32)}
    scorer = Scorer(
        (spec,),
        metrics,
        ClipPlan(ClipConfig(**size), ClipSpec(**size)),
        torch.device("cpu"),
        EvaluateConfig(overlays=1),
    )
    rows = []
    for found in cases:
        rows.append(CaseRow(case_id=found.case_id, scored_frames=9))
        rows[-1].scored = found
    clips = [make_case(found.case_id, frames=9) for found in cases]
    write_overlays(
        Scored(
            folder=tmp_path,
            trained=True,
            record={},
            model=torch.nn.Identity(),
            cases=clips,
            rows=rows,
            scorer=scorer,
            metrics={metrics[0].name: True},
            progress=Progress(enabled=False),
        )
    )
    index = json.loads((tmp_path / "overlays" / "index.json").read_text("utf-8"))
    best, worst = index
    assert (best["case_id"], worst["case_id"]) == ("c", EVIL)
    assert best["shows"] == "captions"
    assert best["words"] == ["state: mild (0.60), truly mild"]
    with Image.open(tmp_path / "overlays" / worst["still"]) as picture:
        assert picture.width > 5 * 200
    write_run(tmp_path, record, [spec], cases)
    text, words, page = checked(rewrite_report(tmp_path))
    assert "<script" not in text
    assert "state: severe (0.80), truly mild" in words
    assert "Chosen by the probability given to the true class from 3 cases." in words
    assert "annotation, dashed contour" not in words
    assert "overlay below" not in text
    assert "Frames of c: predictions below" in text
    assert "Video, with the prediction above it, of c" in text
    assert (page.tags.count("video"), page.tags.count("img")) == (2, 4)
