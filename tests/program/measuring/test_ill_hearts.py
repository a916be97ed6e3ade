"""Hearts of known volume: dilated, with an aneurysm, slow or irregular, at any angle and with any shape of pixel."""

import math

import numpy as np
import pytest
import torch
from PIL import Image
from scipy import ndimage

import medvid
from medvid.cohort.index import find_loose_videos
from medvid.measuring.heart import join_views, measure_ventricle, summarise_beats
from medvid.measuring.outlines import measure_outline
from medvid.measuring.reasons import Reason
from medvid.measuring.surroundings import find_frame_surroundings
from medvid.measuring.ventricle import find_landmarks
from medvid.prediction.outcome import Prediction
from medvid_core import Case, OutputSpec, PredictedMasks
from medvid_core.io.tables import read_rows

OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo", "la"))
ALONG = np.linspace(0, 1, 200)
"""From the apex to the base."""
USUAL = np.sqrt(1 - (1 - ALONG) ** 2)
ANEURYSM = np.interp(ALONG, [0, 0.05, 0.2, 0.4, 0.7, 1], [0.1, 0.65, 1, 0.95, 0.7, 0.6])


def draw(profile, length, width, angle=0.0, spacing=(1.0, 1.0), classes=(2, 3)):
    """Return the classes in a square of 180 mm. The atrium is a ball of 40 mm."""
    rows, columns = np.indices((round(180 / spacing[0]), round(180 / spacing[1])))
    places = ((rows * spacing[0] - 90) + 1j * (columns * spacing[1] - 90)) * np.exp(-1j * angle)
    along, across = (places.real - 30) / length + 1, abs(places.imag)
    radius = width / 2 * np.interp(along, ALONG, profile, left=0, right=0)
    mask = np.zeros(along.shape, np.uint8)
    if 2 in classes:
        mask[(across < radius + 8) & (along > -0.1) & (along < 1)] = 2
    if 3 in classes:
        mask[abs(places - 50) < 20] = 3
    mask[across < radius] = 1
    return mask


def find_volume(profile, length, width):
    return math.pi / 4 * length * width**2 * np.mean(profile**2) / 1000


def contract(fractions, lengths_s, fps):
    """Return the share of the end-diastolic volume in each frame. A slow heart rests when it is full."""
    shares = [np.ones(3)]
    for fraction, length_s in zip(fractions, lengths_s, strict=True):
        systole_s = min(0.4 * length_s, 0.5)
        phases = np.interp(np.arange(0, length_s, 1 / fps), np.array([0, 1, 2.2]) * systole_s, [0, np.pi, 0])
        shares.append(1 - fraction / 100 * (1 - np.cos(phases)) / 2)
    return np.concatenate([*shares, np.ones(3)])


def measure(masks, spacing=(1.0, 1.0), fps=20.0, **fields):
    case = Case(
        case_id="a", group_id="a", frames=len(masks), streams={}, fps=fps, spacing=spacing, view="A4C", **fields
    )
    return measure_ventricle(PredictedMasks(case=case, output=OUTPUT, read=masks.__getitem__))


@pytest.mark.parametrize("seed", range(8))
def test_every_beat_of_an_ill_heart_is_measured(seed):
    rng = np.random.default_rng(seed)
    profile, length, width = (USUAL, ANEURYSM)[seed % 2], rng.uniform(80, 105), rng.uniform(45, 80)
    angle, spacing = rng.uniform(0, 2 * np.pi), tuple(rng.uniform(1.1, 1.8, 2))
    fractions = rng.uniform(14, 30, 3) if seed % 4 < 2 else np.array([65, rng.uniform(18, 30), 55])
    lengths_s = rng.uniform(1.5, 2.4, 3) if seed >= 4 else rng.uniform(0.6, 1.3, 3)
    shares = contract(fractions, lengths_s, fps=15)
    shapes = {share: draw(profile, length * share**0.2, width * share**0.4, angle, spacing) for share in set(shares)}
    found = measure([shapes[share] for share in shares], spacing, fps=15)
    edv = find_volume(profile, length, width)
    assert [beat.row["ejection_fraction_percent"] for beat in found.events] == pytest.approx(fractions, abs=3)
    assert found.columns["ejection_fraction_percent"] == pytest.approx(fractions.mean(), abs=2)
    assert found.columns["edv_ml"] == pytest.approx(edv, rel=0.04)
    assert found.columns["esv_ml"] == pytest.approx(edv * (1 - fractions.mean() / 100), rel=0.05)
    assert found.columns["heart_rate_bpm"] == pytest.approx(60 / lengths_s[:2].mean(), rel=0.15)
    assert found.columns["la_volume_ml"] == pytest.approx(4 / 3 * math.pi * 2**3, rel=0.06)
    assert found.columns["beats"] == 3


@pytest.mark.parametrize(("fraction", "is_unusual"), [(3, True), (55, False), (97, True)])
def test_an_unusual_ejection_fraction_is_kept_with_a_caution(fraction, is_unusual):
    shares = (1, 1 - fraction / 100)
    masks = [draw(USUAL, 90 * share**0.2, 50 * share**0.4, 0.3, (0.5, 0.5)) for share in shares]
    found = measure(masks, (0.5, 0.5), metadata={"ed_frame": "0", "es_frame": "1"})
    discs = summarise_beats(found.events)
    for ef, edv, *_ in (found.values, join_views(discs, discs).values):
        assert ef.value == pytest.approx(fraction, abs=1)
        assert edv.value == pytest.approx(find_volume(USUAL, 90, 50), rel=0.04)
        assert ("Check both outlines" in ef.caution) == is_unusual


@pytest.mark.parametrize("classes", [(), (2,), (3,)], ids=["shape", "wall", "atrium"])
@pytest.mark.parametrize("angle", [0, 1, 2.5, 4, 5.5])
def test_the_discs_of_an_aneurysm_begin_at_the_base(classes, angle):
    mask = draw(ANEURYSM, 90, 55, angle, (0.8, 1.2), classes)
    discs, fault = measure_outline(mask == 1, (0.8, 1.2), find_frame_surroundings(mask, OUTPUT, None))
    assert (fault, discs[:20].argmax() > 10) == ("", True)


@pytest.mark.parametrize("angle", [0, 0.8, 3.5])
def test_a_ventricle_that_shrinks_alike_in_all_directions_has_that_strain(angle):
    masks = [draw(USUAL, 90 * scale, 50 * scale, angle, (0.6, 0.9)) for scale in (1, 0.82)]
    found = measure(masks, (0.6, 0.9), metadata={"ed_frame": "0", "es_frame": "1"})
    assert found.columns["longitudinal_strain_percent"] == pytest.approx(-18, abs=1.5)
    assert any("not speckle tracking" in sentence for sentence in found.sentences)


@pytest.mark.parametrize("tilt_deg", [-40, -30, 35])
def test_a_tilted_mitral_plane_leaves_the_strain_alone(tilt_deg):
    rows, columns = np.indices((240, 240)) - 120
    masks = []
    for scale in (1, 0.82):
        is_inside = np.hypot(rows / 90, columns / 40) < scale
        is_beyond = rows > 35 * scale + columns * math.tan(math.radians(tilt_deg))
        masks.append(np.uint8(is_inside * np.where(is_beyond, 3, 1)))
    corners, _ = find_landmarks(masks[0] == 1, (1, 1), find_frame_surroundings(masks[0], OUTPUT, None))
    assert np.linalg.norm(np.diff(corners, axis=0)) > 70
    found = measure(masks, (0.7, 0.7), metadata={"ed_frame": "0", "es_frame": "1"})
    assert found.columns["longitudinal_strain_percent"] == pytest.approx(-18, abs=1.5)


def test_a_stray_piece_of_atrium_does_not_turn_the_ventricle_round():
    mask = draw(USUAL, 90, 50, classes=(2,))
    mask[3, 90] = 3
    assert find_frame_surroundings(mask, OUTPUT, None).towards_base[0] > 0


def measure_shares(shares, fps):
    shapes = {share: draw(USUAL, 90 * share**0.2, 50 * share**0.4, 0.3, (1.2, 1.2), ()) for share in set(shares)}
    return measure([shapes[share] for share in shares], (1.2, 1.2), fps=fps)


@pytest.mark.parametrize("lengths_s", [(0.8, 0.8), (0.55, 1.05)], ids=["alternans", "bigeminy"])
@pytest.mark.parametrize(("weak", "fps"), [(14, 15), (8, 15), (8, 30)])
def test_weak_beats_between_strong_ones_are_counted(weak, fps, lengths_s):
    found = measure_shares(contract([60, weak] * 3, lengths_s * 3, fps), fps)
    assert [beat.row["ejection_fraction_percent"] for beat in found.events] == pytest.approx([60, weak] * 3, abs=2)
    assert found.columns["ejection_fraction_percent"] == pytest.approx((60 + weak) / 2, abs=2)
    assert found.columns["heart_rate_bpm"] == pytest.approx(75, rel=0.1)
    assert any("far weaker than others" in sentence for sentence in found.sentences)


def test_a_slow_rate_says_that_every_second_beat_may_be_unseen():
    found = measure_shares(contract([60, 3] * 3, [0.8] * 6, fps=15), fps=15)
    assert found.columns["beats"] == 3
    assert any("every second beat" in sentence for sentence in found.sentences)


@pytest.mark.parametrize("seed", range(4))
def test_a_wobbling_outline_adds_no_beats(seed):
    shares = contract([60] * 3, [1.4] * 3, fps=20)
    wobble = ndimage.gaussian_filter1d(np.random.default_rng(seed).normal(size=len(shares)), 1)
    found = measure_shares((shares * (1 + 0.02 * wobble / wobble.std())).round(2), fps=20)
    assert found.columns["beats"] == 3


def test_a_beat_that_is_too_weak_to_be_seen_gives_the_rate_a_caution():
    shares = contract([60, 60, 8, 60], [0.8] * 4, fps=15)
    shapes = {share: draw(USUAL, 90 * share**0.2, 50 * share**0.4, 0, (2, 2), ()) for share in set(shares)}
    found = measure([shapes[share] for share in shares], (2, 2), fps=15)
    assert any("a weak beat was not seen" in sentence for sentence in found.sentences)


@pytest.mark.parametrize(("length", "is_said"), [(86, False), (70, True)])
def test_long_axes_that_disagree_are_said(length, is_said):
    ends = {"ed_frame": "0", "es_frame": "1"}
    views = [measure([draw(USUAL, own, width) for width in (50, 35)], metadata=ends) for own in (90, length)]
    joined = join_views(*(summarise_beats(view.events) for view in views))
    assert joined.columns["ejection_fraction_percent"] == pytest.approx(51, abs=2)
    assert any("long axes" in sentence for sentence in joined.sentences) == is_said


def test_long_axes_that_disagree_do_not_hide_an_unusual_ejection_fraction():
    one, other = (np.array([[width] * 20 + [length] for width in (40.0, 39.5)]) for length in (90, 70))
    caution = join_views(one, other).values[0].caution
    assert "long axes" in caution
    assert "Check both outlines" in caution


class Bright(torch.nn.Module):
    """Outlines whatever is bright."""

    def __init__(self):
        super().__init__()
        self.gain = torch.nn.Parameter(torch.tensor(40.0))

    def forward(self, video):
        return self.gain * video[:, :, :1]


def film(fraction, beats=2, depth=math.inf):
    """Return the frames and the cavity of a heart in a sector, in 90 x 90 pixels of 2 mm."""
    shares = contract([fraction] * beats, [0.8] * beats, fps=15)
    masks = np.array([draw(USUAL, 80 * each**0.2, 52 * each**0.4, 0, (2, 2), ()) for each in shares])
    rows, columns = np.indices(masks.shape[1:])
    is_seen = (np.hypot(rows, columns - 45) < min(depth, 85)) & (abs(np.arctan2(columns - 45, rows)) < 0.65)
    speckle = np.random.default_rng(fraction).integers(0, 40, masks.shape)
    return np.uint8((np.where(masks, 200, 50) + speckle) * is_seen), masks


def save(folder, frames):
    folder.mkdir(parents=True)
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(folder / f"{number:03}.png")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    root = tmp_path_factory.mktemp("hearts")
    for number in range(5):
        frames, masks = film(40 + 5 * number, beats=1)
        save(root / f"{number}", frames)
        save(root / f"m{number}", masks)
    rows = (f"{number},m{number},a4c,15,2" for number in range(5))
    (root / "manifest.csv").write_text("\n".join(["file,mask,view,fps,spacing_mm", *rows]))
    quick = ["preset=tiny", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0", "evaluate.changed_cases=0"]
    settings = [*quick, "clip.frames=1", "clip.size=[90,90]", "clip.adapt=false", "dataset.classes=[lv]"]
    return medvid.train(Bright(), root, settings, out=root / "run")


@pytest.mark.slow
def test_a_ventricle_that_the_sector_cuts_off_is_withheld(run):
    predictor = medvid.Predictor.load(run, model=Bright())
    whole, cut = (predictor(film(55, depth=depth)[0], fps=15, settings=["clip.adapt=false"]) for depth in (85, 54))
    assert whole.row["ejection_fraction_percent"] == pytest.approx(55, abs=3)
    assert Reason.CUT in cut.row["findings"]


@pytest.mark.parametrize(("depth", "reason"), [(85, ""), (54, Reason.CUT)])
def test_the_ventricle_of_a_prediction_knows_the_sector_too(tmp_path, depth, reason):
    frames, _ = film(55, depth=depth)
    save(tmp_path / "video", frames)
    (case,) = find_loose_videos(tmp_path / "video").cases
    output = OutputSpec(name="mask", task="segmentation", classes=("lv",))
    found = Prediction(case=case, outputs=[output]).add_measurements(np.uint8(frames > 150).__getitem__)
    values = {value.name: value for value in found.values}
    assert values["ejection_fraction"].withheld == reason


@pytest.mark.slow
def test_a_study_gets_biplane_values_and_a_page_with_every_beat(run, tmp_path):
    for view, fraction in (("a2c", 35), ("a4c", 65)):
        save(tmp_path / view, film(fraction)[0])
    rows = (f"{view},p,s,{view},15,2" for view in ("a2c", "a4c"))
    (tmp_path / "manifest.csv").write_text("\n".join(["file,group_id,study_id,view,fps,spacing_mm", *rows]))
    medvid.predict(run, tmp_path, tmp_path / "out", video=False, progress=False, model=Bright())
    (study,) = read_rows(tmp_path / "out/biplane.csv")
    assert float(study["ejection_fraction_percent"]) == pytest.approx(49.2, abs=2)
    assert len(list(read_rows(tmp_path / "out/a4c/beats.csv"))) == 2
    page = (tmp_path / "out/predictions.html").read_text("utf-8")
    assert (page.count("Biplane values"), page.count("end systole, frame")) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("drawn", "column"), [(0, "LVEF"), (3, "LVEF"), (3, "ejection_fraction"), (7, "LVEF")])
def test_measurements_are_compared_with_stated_values_and_withheld_ones_are_counted(run, tmp_path, drawn, column):
    rows = [f"file,mask,group_id,view,fps,spacing_mm,site,{column}"]
    for number in range(7):
        frames, masks = film(42 + 4 * number)
        save(tmp_path / f"{number}", frames)
        save(tmp_path / f"m{number}", masks)
        view = "plax" if number == 6 else "a4c"
        mask = f"m{number}" if number < drawn else ""
        rows.append(f"{number},{mask},q{number},{view},15,2,{'ab'[number % 2]},{32 + 4 * number}")
    (tmp_path / "manifest.csv").write_text("\n".join(rows))
    scored = medvid.evaluate(run, tmp_path, by=["site"], model=Bright())
    compared = type(scored)(scored.path / "stated") if drawn else scored
    results = compared.record["results"]
    assert results["bland-altman/bias"] == pytest.approx(10, abs=2)
    assert results["correlation"] > 0.95
    assert any("withheld in 1 of 7 cases" in note for note in compared.record["notes"])
    assert [row[f"withheld/{column}"] for row in compared.table()] == [""] * 6 + [Reason.VIEW]
    assert (compared.path / "by_site.csv").is_file()
    found = medvid.Predictor.load(run, model=Bright())(film(55)[0], fps=15)
    assert "ejection_fraction_percent" not in found.row
    assert f"ejection fraction was {results['bland-altman/bias']:.0f} points too high" in found.row["findings"]
    again = medvid.evaluate(run, tmp_path, model=Bright(), out=tmp_path / "again")
    again = type(again)(again.path / "stated") if drawn else again
    assert again.record["results"]["bland-altman/bias"] == results["bland-altman/bias"]


@pytest.mark.slow
def test_a_study_is_compared_by_its_biplane_value_and_unusable_cells_are_named(run, tmp_path):
    rows = ["file,group_id,study_id,view,fps,spacing_mm,age,EF (%)"]
    for number, cell in enumerate(["48", "50%", "60-65", "999"]):
        for view in ("a2c", "a4c"):
            save(tmp_path / f"{view}{number}", film(number + (35 if view == "a2c" else 65))[0])
            rows.append(f"{view}{number},p{number},s{number},{view},15,2,70,{cell}")
    (tmp_path / "manifest.csv").write_text("\n".join(rows))
    compared = medvid.evaluate(run, tmp_path, model=Bright())
    assert [row["biplane"] for row in compared.table()] == ["yes", "yes"]
    assert compared.record["results"]["mae"] < 3
    notes = " ".join(compared.record["notes"])
    assert "4 cases in which EF (%) is not a possible" in notes
    assert any("not compared" in note and note.endswith(": age.") for note in compared.record["notes"])
