import json
import sys
import types
from dataclasses import replace
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pytest
import torch
from PIL import Image

from medvid import create_metric
from medvid.evaluation.scored import Scored
from medvid.evaluation.scorer import Scorer
from medvid.prediction.colours import name_foreground_classes, palette, to_hex
from medvid.prediction.drawing import find_contour, overlay_prediction, resize_image
from medvid.prediction.outcome import Prediction
from medvid.prediction.results import Predicted
from medvid.prediction.writing import write_masks
from medvid.reports.overlay import write_overlays
from medvid.reports.predicted_video import write_predicted
from medvid.reports.render.draw import compute_display_size
from medvid.reports.render.video import VideoWriter, choose_display_fps
from medvid.reports.stills import choose_report_frames, choose_still_frames
from medvid.settings.evaluation import EvaluateConfig
from medvid.system.file_names import make_safe_names
from medvid.system.progress import Progress
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Source
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.specs import ClipSpec, OutputSpec

from . import conftest
from .conftest import EVIL, make_blocks, make_case

THREE = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "wall"))
ONE = OutputSpec(name="mask", task="segmentation", classes=("lesion",))


@pytest.fixture(autouse=True)
def readers(monkeypatch):
    """The readers of the clip are found by module name, whatever name pytest gave this folder."""
    module = types.ModuleType(conftest.__name__)
    module.read_video, module.read_mask = conftest.read_video, conftest.read_mask
    monkeypatch.setitem(sys.modules, conftest.__name__, module)


def decoded(path):
    with av.open(str(path)) as container:
        rate = container.streams.video[0].average_rate
        return [frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)], rate


# --- drawing


@pytest.mark.parametrize("classes", [1, 2, 3, 8, 30])
def test_palette_is_distinct(classes):
    colours = palette(classes)
    assert colours.shape == (max(2, classes), 3)
    assert len({tuple(colour) for colour in colours}) == len(colours)
    assert not colours[0].any()


def test_foreground_of_binary_and_of_many():
    assert name_foreground_classes(["lesion"]) == {1: "lesion"}
    assert name_foreground_classes(["background", "lv", "wall"]) == {1: "lv", 2: "wall"}
    assert to_hex(palette(1)[1]) == "#56b4e9"


def test_contour_is_inside_and_skips_unlabelled():
    mask = np.zeros((6, 6), np.uint8)
    mask[1:5, 1:5] = 1
    expected = mask.astype(bool)
    expected[2:4, 2:4] = False
    assert (find_contour(mask) == expected).all()
    assert not find_contour(np.full((6, 6), 255, np.uint8)).any()


def test_draw_leaves_the_background_and_its_input_alone():
    image = np.full((20, 20, 3), 100, np.uint8)
    predicted, truth = np.zeros((20, 20), np.uint8), np.full((20, 20), 255, np.uint8)
    predicted[5:15, 5:15] = 1
    out = overlay_prediction(image, predicted, 1, truth)
    assert (image == 100).all()
    assert (out[predicted == 0] == 100).all()
    assert (out[predicted == 1] != 100).any(-1).all()
    assert (out[5, 5:15] == palette(1)[1]).all()
    truth[:] = 0
    truth[3:17, 3:17] = 1
    drawn = overlay_prediction(image, predicted, 1, truth)[3, 3:17]
    assert {tuple(pixel) for pixel in drawn.tolist()} == {(0, 0, 0), (255, 255, 255)}


def test_a_shrunk_frame_averages_fine_stripes():
    stripes = np.zeros((241, 323, 3), np.uint8)
    stripes[:, ::4] = 200
    small = resize_image(stripes, (50, 67))
    assert small.shape == (50, 67, 3)
    assert (small[:, :-1] == 50).all()


def test_sizes():
    assert compute_display_size(112, 112, 256) == (336, 336)
    assert compute_display_size(300, 500, 256) == (300, 500)
    assert compute_display_size(1080, 1920, 256, max_side=512) == (288, 512)
    assert compute_display_size(10, 1000, 256, max_side=512) == (5, 512)


# --- video


def test_video_has_every_frame_and_even_sides(tmp_path):
    path = tmp_path / "new" / "a.webm"
    image = np.zeros((31, 45, 3), np.uint8)
    with VideoWriter(path, fps=25) as writer:
        for level in range(7):
            writer.append(image + np.uint8(30 * level))
        assert not path.exists()
    frames, rate = decoded(path)
    assert len(frames) == writer.frames == 7
    assert frames[0].shape == (32, 46, 3)
    assert rate == Fraction(25)
    assert [int(frame.mean()) for frame in frames] == pytest.approx([30 * level for level in range(7)], abs=4)
    assert [file.name for file in path.parent.iterdir()] == ["a.webm"]


@pytest.mark.parametrize("column", [32, 33])
def test_a_thin_outline_keeps_its_colour_in_any_column(tmp_path, column):
    picture = np.full((64, 64, 3), 100, np.uint8)
    picture[:, :16] = picture[:, column] = (230, 159, 0)
    with VideoWriter(tmp_path / "a.webm") as writer:
        writer.append(picture)
    (frame,), _ = decoded(tmp_path / "a.webm")
    assert frame[30, 4].tolist() == pytest.approx([230, 159, 0], abs=5)
    red, _, blue = frame[30, column].tolist()
    assert red - blue == pytest.approx(230 / 2, abs=25)  # it shares its colour with a grey neighbour


def predict_frames(folder, sizes):
    """Return empty masks for a folder of frames with these widths and heights."""
    paths = tuple(str(folder / f"{number}.png") for number in range(len(sizes)))
    for path, size in zip(paths, sizes, strict=True):
        Image.new("RGB", size).save(path)
    case = replace(make_case(frames=len(sizes)), streams={"video": Source(reader="frames", paths=paths)}, labelled=())
    prediction = Prediction(case=case, outputs=[ONE], pixels=np.zeros((len(sizes), 2), int))
    (folder / "out").mkdir()
    return Predicted(folder=folder / "out", prediction=prediction)


def test_failed_video_leaves_nothing(tmp_path):
    with pytest.raises(DataError, match=r"frame 8 .*34 x 32.*32 x 32"):
        write_predicted(predict_frames(tmp_path, [(32, 32)] * 8 + [(34, 32)]))
    assert {file.suffix for file in (tmp_path / "out").iterdir()} <= {".jpg"}


@pytest.mark.parametrize(("size", "further"), [((400, 300), {}), ((1024, 600), {"full.jpg": (1024, 600)})])
def test_a_still_gets_pictures_in_place_of_videos(tmp_path, size, further):
    write_predicted(predict_frames(tmp_path, [size]))
    written = {}
    for file in (tmp_path / "out").iterdir():
        with Image.open(file) as picture:
            written[file.name] = picture.size
    poster = (min(size[0], 512), 300)
    assert written == {"overlay.jpg": poster, "plain.jpg": poster, **further}


@pytest.mark.parametrize(
    ("fps", "shown"), [(None, 12), (float("nan"), 12), (0, 12), (1, 5), (29.97, 29.97), (4000, 60)]
)
def test_fps(fps, shown):
    assert choose_display_fps(fps) == shown


# --- what `predict` writes


@pytest.mark.parametrize(("output", "values"), [(THREE, {0, 1, 2}), (ONE, {0, 1})])
def test_masks_and_video_of_a_case(tmp_path, output, values):
    case = make_case(frames=9)
    files, pixels = write_masks(
        make_blocks(case, len(output.classes)), tmp_path / "masks", output.classes, list("abcdefghi")
    )
    write_predicted(Predicted(folder=tmp_path, prediction=Prediction(case=case, outputs=[output]), masks=files))
    files = sorted((tmp_path / "masks").iterdir())
    assert [file.name for file in files] == [f"{name}.png" for name in "abcdefghi"]
    with Image.open(files[3]) as image:
        mask = np.asarray(image)
        assert image.mode == "P"
        assert mask.shape == (30, 41)
        assert set(np.unique(mask)) == values
        expected = conftest.read_mask(None, [3])[0] if output is THREE else conftest.read_mask(None, [3])[0] == 1
        assert (mask == expected).mean() > 0.95
        assert np.bincount(mask.ravel(), minlength=pixels.shape[1]).tolist() == pixels[3].tolist()
        assert tuple(np.asarray(image.convert("RGB"))[12, 15]) == tuple(palette(len(output.classes))[1])
    frames, rate = decoded(tmp_path / "overlay.webm")
    assert (len(frames), frames[0].shape, rate) == (9, (270, 370, 3), 20)


# --- names and choice of frames


def test_names_are_safe_and_unique():
    """Readable wherever they can be."""
    readable = {"case_01.a-b": "case_01.a-b", "Müller, 2nd visit/left": "Müller_2nd_visit_left", "lr=1e-3": "lr=1e-3"}
    assert make_safe_names(list(readable)) == list(readable.values())
    assert make_safe_names(["con", "Aux.mp4", "com1", "control"]) == [
        "case-con",
        "case-Aux.mp4",
        "case-com1",
        "control",
    ]
    ids = ["../../etc/passwd", "a/b", "a_b", "a b", "A_B", "", "..", ".hidden", "con\x00", EVIL, "x" * 300, "é", "è"]
    ids += ["e\u0301", "語" * 200, "a/b"]
    names = make_safe_names(ids)
    for name in names:
        assert Path(name).name == name
        assert not name.startswith(".")
        assert len(name.encode()) < 200
    assert len({name.lower() for name in names}) == len(ids)


def test_shown_frames_reach_the_annotation():
    assert choose_report_frames(make_case(frames=10)) == range(10)
    assert choose_report_frames(make_case(frames=500)) == range(64)
    assert choose_report_frames(make_case(frames=500, labelled=(40, 300))) == range(64)
    assert choose_report_frames(make_case(frames=500, labelled=(300, 400))) == range(268, 332)
    assert choose_report_frames(make_case(frames=500, labelled=(499,))) == range(436, 500)


def test_stills_hold_the_annotated_frames():
    assert choose_still_frames(make_case(frames=9), range(9)) == [0, 2, 4, 6, 8]
    assert choose_still_frames(make_case(frames=2), range(2)) == [0, 1]
    sparse = choose_still_frames(make_case(frames=64, labelled=(11, 40)), range(64))
    assert {11, 40} <= set(sparse)
    assert len(sparse) == 5


# --- overlays of a run


class Half(torch.nn.Module):
    def forward(self, batch):
        b, t, _, h, w = batch["video"].shape
        logits = torch.zeros(b, t, 3, h, w)
        logits[..., 1, :, : w // 2] = 5
        return {"mask": logits}


def test_write_overlays(tmp_path):
    scorer = Scorer(
        (THREE,),
        (create_metric("dice", [THREE]),),
        ClipPlan(ClipConfig(frames=4, size=(32, 32)), ClipSpec(frames=4, size=(32, 32))),
        torch.device("cpu"),
        EvaluateConfig(overlays=1),
    )
    cases = [make_case(EVIL, frames=70), make_case("b"), make_case("broken")]
    rows = [CaseRow(case_id=c.case_id, scored_frames=1, dice=v) for c, v in zip(cases, (0.9, 0.5, 0.1), strict=True)]
    model = Half()
    gone = Source(reader="frames", paths=("gone.png",) * 9)
    cases[2] = replace(cases[2], streams={**cases[2].streams, "video": gone})
    write_overlays(
        Scored(
            folder=tmp_path,
            trained=True,
            record={},
            model=model,
            cases=cases,
            rows=rows,
            scorer=scorer,
            metrics={"dice": True},
            progress=Progress(enabled=False),
        )
    )
    best, worst = json.loads((tmp_path / "overlays" / "index.json").read_text("utf-8"))
    assert (best["case_id"], best["kind"], best["value"], best["metric"]) == (EVIL, "best", 0.9, "dice")
    assert (best["frames"], best["frames_shown"], best["first_frame"]) == (70, 64, 0)
    assert len(decoded(tmp_path / "overlays" / best["video"])[0]) == 64
    with Image.open(tmp_path / "overlays" / best["still"]) as still:
        assert still.width > 5 * 200
    assert worst["kind"] == "worst"
    assert "gone.png" in worst["problem"]
    assert "video" not in worst
