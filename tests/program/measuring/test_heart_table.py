"""CAMUS's table, the strain and the atrium, for a network whose error is known."""

import html
import math
import re

import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid_core.io.tables import read_rows

pytestmark = pytest.mark.slow

SPACING_MM = 0.75
LENGTHS_MM = (80, 88, 96, 104)
WIDTH_MM = 50
ATRIUM_MM = 40
DRAWN, SEEN = 0.75, 0.85
"""The size of all chambers at end systole, as a share of that at end diastole: in the masks, and in the pictures."""
GREYS = np.array([40, 100, 160, 220], np.uint8)
EDV_ML = math.pi / 6 * np.array(LENGTHS_MM) * WIDTH_MM**2 / 1000


def draw_heart(length_mm, scale):
    """Return the classes of half an ellipsoid with its wall, above a round atrium."""
    along, across = (np.indices((240, 240)) - np.array([160, 120])[:, None, None]) * SPACING_MM / scale
    mask = np.zeros(along.shape, np.uint8)
    mask[(np.hypot(along / (length_mm + 8), across / (WIDTH_MM / 2 + 8)) < 1) & (along < 0)] = 2
    mask[np.hypot(along - ATRIUM_MM / 2, across) < ATRIUM_MM / 2] = 3
    mask[(np.hypot(along / length_mm, across / (WIDTH_MM / 2)) < 1) & (along < 0)] = 1
    return mask


class NearestGrey(torch.nn.Module):
    """Gives each pixel the class whose grey is nearest."""

    def __init__(self):
        super().__init__()
        self.gain = torch.nn.Parameter(torch.tensor(100.0))

    def forward(self, video):
        grey = video[:, :, :1] * 0.229 + 0.485
        return -self.gain * (grey - torch.tensor(GREYS / 255, dtype=grey.dtype)[:, None, None]).abs()


def write_data(root):
    rows = ["file,mask,group_id,study_id,view,spacing_mm,ed_frame,es_frame"]
    for length_mm in LENGTHS_MM:
        for view in ("a2c", "a4c"):
            name = f"p{length_mm}{view}"
            (root / name).mkdir(parents=True)
            (root / f"m{name}").mkdir()
            for frame, (drawn, seen) in enumerate([(1, 1), (DRAWN, SEEN)]):
                Image.fromarray(GREYS[draw_heart(length_mm, seen)]).save(root / name / f"{frame}.png")
                Image.fromarray(draw_heart(length_mm, drawn)).save(root / f"m{name}" / f"{frame}.png")
            rows.append(f"{name},m{name},p{length_mm},p{length_mm},{view},{SPACING_MM},0,1")
    (root / "manifest.csv").write_text("\n".join(rows))
    return root


@pytest.fixture(scope="module")
def scored(tmp_path_factory):
    root = tmp_path_factory.mktemp("hearts")
    quick = ["preset=tiny", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0", "evaluate.changed_cases=0"]
    clips = ["clip.frames=1", "clip.size=[240,240]", "clip.adapt=false", "dataset.classes=[background,lv,myo,la]"]
    outlines = [f"{metric}-{end}" for metric in ("dice", "assd", "hausdorff") for end in ("ed", "es")]
    numbers = ["ejection-fraction", "ejection-fraction-camus", "longitudinal-strain", "atrial-volume"]
    metrics = f"metrics=[{','.join(['dice', *outlines, *numbers])}]"
    run = medvid.train(NearestGrey(), write_data(root / "data"), [*quick, *clips, metrics], out=root / "run")
    return medvid.evaluate(run, root / "data", split="all", model=NearestGrey())


def read_row(scored, title):
    """Return the numbers in the row of the report that has this title."""
    page = html.unescape((scored.path / "evaluation.html").read_text("utf-8"))
    row = re.search(f">{re.escape(title)}</t[dh]>(.*?)</tr>", page, re.DOTALL)[1]
    cells = re.sub("<.*?>", " ", row).replace("\N{MINUS SIGN}", "-").replace(";", " ").split()
    return [float(cell) if re.search(r"\d", cell) else math.nan for cell in cells]


def read_column(scored, name):
    return np.array([float(row[name]) for row in read_rows(scored.path / "cases.csv")])


def test_the_strain_is_compared_with_that_of_the_drawn_masks(scored):
    results = scored.record["results"]
    assert read_column(scored, "longitudinal-strain/true") == pytest.approx(100 * (DRAWN - 1), abs=1)
    assert read_column(scored, "longitudinal-strain/predicted") == pytest.approx(100 * (SEEN - 1), abs=1)
    assert results["longitudinal-strain/bias"] == pytest.approx(100 * (SEEN - DRAWN), abs=1)


def test_the_atrium_is_compared_at_end_systole(scored):
    results = scored.record["results"]
    ball_ml = math.pi / 6 * ATRIUM_MM**3 / 1000
    assert read_column(scored, "atrial-volume/true") == pytest.approx(ball_ml * DRAWN**3, rel=0.06)
    assert results["atrial-volume/bias"] == pytest.approx(ball_ml * (SEEN**3 - DRAWN**3), rel=0.1)


@pytest.mark.parametrize("part", ["cavity", "epicardium"])
def test_the_table_gives_the_outlines_at_both_ends_of_the_beat(scored, part):
    dice_ed, dice_es, _, _, hausdorff_ed, hausdorff_es = read_row(scored, part)
    apex_mm = np.mean(LENGTHS_MM) + (8 if part == "epicardium" else 0)
    assert (dice_ed, hausdorff_ed) == (1, 0)
    assert dice_es == pytest.approx(2 * DRAWN**2 / (DRAWN**2 + SEEN**2), abs=0.01)
    assert hausdorff_es == pytest.approx(apex_mm * (SEEN - DRAWN), abs=SPACING_MM)


def test_the_table_gives_the_agreement_of_the_volumes_for_each_study(scored):
    assert read_row(scored, "End-diastolic volume, ml") == [len(LENGTHS_MM), 1, 0, 0, 0]
    errors_ml = EDV_ML * (SEEN**3 - DRAWN**3)
    studies, _, bias, deviation, _ = read_row(scored, "End-systolic volume, ml")
    assert studies == len(LENGTHS_MM)
    assert bias == pytest.approx(errors_ml.mean(), rel=0.05)
    assert deviation == pytest.approx(errors_ml.std(ddof=1), abs=0.7)


@pytest.mark.parametrize(("formula", "power"), [("the guideline", 3), ("CAMUS's formula", 2)])
def test_camus_s_formula_ignores_the_shortening_of_the_long_axis(scored, formula, power):
    bias = read_row(scored, f"Ejection fraction by {formula}, %")[2]
    assert bias == pytest.approx(100 * (DRAWN**power - SEEN**power), abs=1)
