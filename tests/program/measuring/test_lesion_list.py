"""Shapes of known size move, hide, split and join. ``predict`` and ``stream`` list them with their times and sizes."""

import copy
import gc
from dataclasses import replace

import av
import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid.measuring.mask_quality import Quality
from medvid.prediction.ensemble import Ensemble
from medvid.prediction.lesions.following import LesionFollower, LesionTrack
from medvid.prediction.lesions.sizes import measure_lesion
from medvid.prediction.stages.base import LiveFrame
from medvid.reports.card.building import make_card
from medvid_core.errors import DataError
from medvid_core.io.tables import read_rows
from medvid_core.specs import OutputSpec
from medvid_standard.tools import Streamer
from medvid_standard.tools.stream.stream import predict_stream, stream

OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("background", "cyst", "<b>"), lesions=("cyst", "<b>"))
SHAPE, FPS, CPU = (120, 160), 10, torch.device("cpu")


class Colours(torch.nn.Module):
    """Takes red and green for the probabilities of the two classes."""

    def __init__(self):
        super().__init__()
        info = medvid.create_model("unet", outputs=[OUTPUT], preset="tiny").medvid
        self.medvid = replace(info, size=(96, 96), frames=1, lesions={"threshold": 0.9})

    def forward(self, batch):
        mean, std = (torch.tensor(each).view(-1, 1, 1) for each in (self.medvid.clip.mean, self.medvid.clip.std))
        parts = (batch["video"] * std + mean)[:, :, :2]
        return {"mask": torch.cat([1 - parts.sum(2, keepdim=True), parts], 2).clamp(min=1e-5).log()}

    def initial_state(self, clips):
        return None

    def step(self, batch, state):
        return self(batch), state


@pytest.fixture(scope="module")
def model():
    return Colours()


def draw_ellipse(x, y, long, short, angle=0.0, spacing=(1, 1)):
    rows, columns = np.indices(SHAPE)
    turned = ((columns - x) * spacing[1] + 1j * (rows - y) * spacing[0]) * np.exp(-1j * angle)
    return np.hypot(turned.real / long, turned.imag / short) < 0.5


def film(masks):
    return (np.asarray(masks)[..., None] * (255, 0, 0)).astype(np.uint8)


def list_both_ways(model, frames):
    """Return the lesions of ``predict`` and those of a stream, in the order of their appearance."""
    streamer, live = Streamer(model, CPU), {}
    for number, frame in enumerate(frames):
        streamer.push(frame, number / FPS)
        live |= {lesion.number: lesion for lesion in streamer.lesions}
    return sorted(medvid.Predictor.load(model)(frames, fps=FPS).lesions, key=lambda each: each.number), [*live.values()]


@pytest.mark.parametrize("seed", [0, 1, 15, 22])
@pytest.mark.parametrize("event", ["move", "hide", "split", "join"])
def test_count_times_and_sizes(model, event, seed):
    rng, masks, truths = np.random.default_rng([seed, *event.encode()]), np.zeros((36, *SHAPE)), []
    left, speed, meeting = rng.uniform(65, 95), rng.uniform(-1, 1), rng.integers(15, 20)
    for side, first in zip(rng.permutation([-1, 1]), sorted(rng.choice(8, 2, replace=False)), strict=True):
        long, last, angle = rng.uniform(22, 36), rng.integers(29, 36), rng.uniform(0, np.pi)
        short, during = long * rng.uniform(0.55, 0.8), range(meeting, meeting + rng.integers(1, 9))
        for frame in range(first, last + 1):
            x, away = left + speed * frame, min(35, 5 + 4 * abs(frame - meeting)) if event == "join" else 35
            shape = draw_ellipse(x, 60 + side * away, long, short, angle)
            if frame in during and event in ("hide", "split"):
                shape[:, slice(None) if event == "hide" else slice(int(x) - 2, int(x) + 3)] = False
            masks[frame][shape] = 1
        truths.append((first, last, long, short))
    masks[:, 3:9, 2:8] = 0.8  # never sure
    masks[12, -9:-3, -8:-2] = 1  # seen only once
    for delay, lesions in enumerate(list_both_ways(model, film(masks))):  # a stream waits for the second sighting
        for lesion, (first, last, long, short) in zip(lesions, truths, strict=True):
            assert (lesion.start_frame, lesion.end_frame) == (first + delay, last)
            assert (lesion.start_s, lesion.end_s) == pytest.approx(((first + delay) / FPS, (last + 1) / FPS))
            assert (lesion.diameter, lesion.diameter_across) == pytest.approx((long, short), abs=1.6)
            assert lesion.area == pytest.approx(np.pi * long * short / 4, rel=0.06)
            assert not lesion.cut_off


def test_two_lesions_that_come_into_view_together_and_part_are_two(model):
    masks = [draw_ellipse(70 - 2 * n, 60, 30, 30) | draw_ellipse(90 + 2 * n, 60, 20, 20) for n in range(24)]
    for lesions in list_both_ways(model, film(masks)):
        assert [lesion.diameter for lesion in lesions] == pytest.approx([49, 20], abs=1.5)  # at first, one outline


@pytest.mark.parametrize(("between", "diameters"), [(0.35, [60]), (0, [28, 28])])
def test_fragments_with_faint_tissue_between_them_are_one_lesion(model, between, diameters):
    mask = draw_ellipse(80, 60, 60, 20).astype(float)
    mask[:, 77:84] *= between
    for lesions in list_both_ways(model, film([mask] * 4)):
        assert [lesion.diameter for lesion in lesions] == pytest.approx(diameters, abs=2)


def test_a_lesion_is_measured_where_it_is_clear_and_not_where_it_bleeds_out(model):
    clear = draw_ellipse(80, 60, 30, 30)
    bleeding = np.maximum(0.7 * draw_ellipse(80, 60, 60, 60), draw_ellipse(80, 60, 20, 20))
    for (lesion,) in list_both_ways(model, film([bleeding, bleeding, clear, bleeding])):
        assert (lesion.best_frame, lesion.diameter) == (2, pytest.approx(30, abs=1.6))
    assert (lesion.name, replace(lesion, label="foreground").name) == ("cyst 1", "lesion 1")


@pytest.mark.parametrize("spacing", [(0.2, 0.2), (0.2, 0.4), (0.4, 0.15)])
@pytest.mark.parametrize("angle", [0, 0.7, np.pi / 2])
def test_sizes_are_in_mm_whatever_the_shape_of_a_pixel(model, spacing, angle):
    found = medvid.Predictor.load(model)(film([draw_ellipse(80, 60, 18, 10, angle, spacing)]), spacing=spacing)
    (lesion,) = found.lesions
    assert (lesion.diameter, lesion.diameter_across, lesion.area) == pytest.approx((18, 10, 45 * np.pi), rel=0.04)
    assert lesion.area == pytest.approx(found.areas["cyst"][0], abs=0.01)
    assert found.row["lesion_diameter_mm"] == lesion.row["diameter_mm"] == lesion.diameter


def test_only_the_final_mask_counts_and_a_sector_cuts_it():
    pixels = draw_ellipse(80, 60, 30, 30)
    track, mask = LesionTrack(np.zeros(4), 0, best_pixels=pixels, best_affine=np.eye(3)), pixels.astype(np.uint8)
    assert measure_lesion(1, track, 0 * mask, OUTPUT, None, ()) is None
    for right in (95, 110):
        sector = ((9, 9), (right, 9), (right, 99), (9, 99))
        assert measure_lesion(1, track, mask, OUTPUT, None, sector).cut_off == (right == 95)
    assert measure_lesion(1, track, draw_ellipse(80, 60, 1, 1).astype(np.uint8), OUTPUT, None, ()).diameter == 1


def save_frames(folder, frames):
    folder.mkdir(parents=True)
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(folder / f"{number:03}.png")


@pytest.mark.parametrize(("count", "video"), [(1, True), (4, True), (4, False)])
def test_the_table_and_the_page(model, tmp_path, count, video):
    frames = np.zeros((count, *SHAPE, 3), np.uint8)
    save_frames(tmp_path / "data/healthy", frames)
    frames[:, :20, 20:40, 0] = 240
    frames[:, 60:90, 80:110, 1] = frames[:, 60:90, 110:120, 0] = 255
    save_frames(tmp_path / "data/ill", frames)
    (tmp_path / "data/manifest.csv").write_text("file,fps\nhealthy,10\nill,10\n")
    healthy, ill = medvid.predict(model, tmp_path / "data", tmp_path / "out", video=video, progress=False)
    assert not list(read_rows(healthy / "lesions.csv"))
    mixed, cut = read_rows(ill / "lesions.csv")
    assert [mixed[name] for name in ("class", "left", "top", "width", "height")] == ["<b>", "80", "60", "40", "30"]
    assert float(mixed["share/cyst"]) == pytest.approx(0.25, abs=0.01)
    assert (mixed["cut_off"], cut["cut_off"], cut["diameter_mm"]) == ("no", "yes", "")
    assert [row["lesion_count"] for row in read_rows(tmp_path / "out/predictions.csv")] == ["0", "2"]
    page = (tmp_path / "out/predictions.html").read_text("utf-8")
    assert page.index("closer camera") < page.index("75% &lt;b&gt;") < page.index("at least")
    assert page.count("No lesion was found") == 1
    assert "possibly biased" in page
    assert "Area of" not in page
    assert ('class="timeline"' in page, 'class="picture"' in page) == (count > 1, video)


def test_a_stream_reports_each_lesion_once(model, tmp_path, capsys):
    save_frames(tmp_path / "frames", film([draw_ellipse(80, 60, 20, 20)] * 5))
    predict_stream(model, str(tmp_path / "frames"), tmp_path / "out", idle_s=0.01)
    said = capsys.readouterr().err
    assert said.count("found  ") == said.count("cyst 1 at frame 1") == said.count("listed   1 lesion") == 1


def test_a_stream_knows_that_the_pixels_of_a_video_are_oblong(model, tmp_path):
    with av.open(file := str(tmp_path / "wide.mp4"), "w") as container:
        video = container.add_stream("mpeg4", FPS, height=SHAPE[0], width=SHAPE[1])
        video.codec_context.sample_aspect_ratio = 2
        for frame in film([draw_ellipse(80, 60, 30, 30)] * 4):
            container.mux(video.encode(av.VideoFrame.from_ndarray(frame)))
        container.mux(video.encode())
    predict_stream(model, file, tmp_path)
    (row,) = read_rows(tmp_path / "lesions.csv")
    assert float(row["diameter_pixels"]) == pytest.approx(60, abs=3)


def test_a_stream_forgets_lesions_that_have_gone_and_lists_all_if_it_breaks_off(model, tmp_path):
    def record():
        yield from (LiveFrame(n, film(draw_ellipse(80, 60, 20, 20) * (n % 4 == 3)), n / 2) for n in range(40))
        raise DataError("unplugged")

    def count_tracks():
        return sum(type(each) is LesionTrack for each in gc.get_objects())

    streamer, before = Streamer(model, CPU), count_tracks()
    with pytest.raises(DataError, match="unplugged"):
        stream(streamer, record(), tmp_path / "stream.csv")
    assert count_tracks() <= before + 1
    assert [int(row["start_frame"]) for row in read_rows(tmp_path / "lesions.csv")] == list(range(3, 40, 4))


@pytest.mark.parametrize("count", [0, 1])
def test_no_estimate_of_dice_vouches_for_an_empty_answer(model, count):
    found = medvid.Predictor.load(model)(film([draw_ellipse(80, 60, 20, 20) * count] * 4))
    card = make_card(replace(found, quality=Quality(0.93, "")))
    assert (card.answers["Lesions found"], "Estimated Dice" in card.facts) == (str(count), bool(count))


def follow(maps, threshold=0.9, level=0.0, fps=25):
    """Return the follower of these probabilities [T,h,w], and which pixels it leaves marked."""
    follower = LesionFollower([1], threshold, 1 / fps, level)
    frames = ((number, number / fps, own[None].astype(np.float32), None) for number, own in enumerate(maps))
    return follower, np.array([kept[0] > 0.5 for kept, _ in follower.follow(frames)])


@pytest.mark.parametrize("seed", range(20))
def test_a_lesion_in_the_bend_of_a_faint_fold_is_its_own_pixels(seed):
    rng = np.random.default_rng(seed)
    radius, width, appears = rng.uniform(70, 100), rng.uniform(8, 20), rng.integers(0, 6)
    speed, gap, angle = rng.uniform(-1.5, 1.5), rng.uniform(9, 20), rng.uniform(0, 2 * np.pi)
    maps, polyps = np.zeros((12, *SHAPE)), np.zeros((12, *SHAPE), bool)
    for frame, own in enumerate(maps):
        x, away = 80 + speed * frame, radius / 2 - gap - width / 2
        ring = draw_ellipse(x, 60, radius + 10, radius + 10) & ~draw_ellipse(x, 60, radius, radius)
        own[ring & (np.indices(SHAPE)[0] < 80)] = rng.uniform(0.55, 0.85)
        if frame >= appears:
            polyps[frame] = draw_ellipse(x + away * np.cos(angle), 60 + away * np.sin(angle), width, width)
    follower, marked = follow(np.maximum(maps, polyps))
    assert [track.first_frame for track in follower.kept_tracks] == [appears]
    assert np.array_equal(marked, polyps)


@pytest.mark.parametrize("widths", [1.3, 2, 3])
def test_a_small_lesion_in_a_quick_sweep_is_one_lesion(widths):
    maps = np.array([draw_ellipse(10 + 10 * widths * frame, 60, 10, 10) for frame in range(5)])
    follower, marked = follow(maps)
    assert len(follower.kept_tracks) == 1
    assert np.array_equal(marked, maps)


def test_a_faint_piece_of_a_sure_lesion_needs_the_level_or_the_threshold():
    maps = np.multiply.outer([0.6, 0.99, 0.99, 0.85, 0.7], draw_ellipse(80, 60, 20, 20))
    for threshold, level, shown in ((0.9, 0, "xxxxx"), (0.9, 0.8, ".xxx."), (0.65, 0.8, ".xxxx"), (0, 0.8, "xxxxx")):
        follower, marked = follow(maps, threshold, level)
        assert "".join(".x"[int(each.any())] for each in marked) == shown
        assert (follower.kept_tracks[0].first_frame, follower.kept_tracks[0].last_frame) == (
            shown.index("x"),
            shown.rindex("x"),
        )


def test_confidences_differ_although_every_peak_is_1():
    maps = np.maximum(draw_ellipse(40, 60, 30, 30), 0.7 * draw_ellipse(120, 60, 30, 30))
    maps[60, 120] = 1
    follower, _ = follow([maps] * 3)
    assert [(track.peak, round(track.confidence, 2)) for track in follower.kept_tracks] == [(1, 1), (1, 0.7)]


@pytest.mark.parametrize("pixel", [(0.02, 0.39, 0.59), (0.2, 0.45, 0.35)])
def test_what_is_erased_goes_back_to_the_other_classes(pixel):
    follower = LesionFollower([2], threshold=0.9, gap_s=np.inf)
    kept, _ = follower.decide(follower.observe(0, 0, np.tile(np.float32(pixel)[:, None, None], (1, 4, 4))))
    assert kept[:, 0, 0] == pytest.approx(np.divide([*pixel[:2], 0], sum(pixel[:2])))


@pytest.mark.parametrize(("thresholds", "mean"), [((0.9, 0.99, 0.99), 0.96), ((0, 0, 0, 0, 0.99), 0.198)])
def test_the_mean_of_folds_has_the_mean_of_their_thresholds(model, thresholds, mean):
    folds = [copy.copy(model) for _ in thresholds]
    for fold, threshold in zip(folds, thresholds, strict=True):
        fold.medvid = replace(model.medvid, lesions={"threshold": threshold, "had_empty_frames": float(threshold > 0)})
    assert Ensemble(folds).medvid.lesions == {"threshold": pytest.approx(mean), "had_empty_frames": 1}


def test_a_stream_applies_the_level(model):
    levelled = copy.copy(model)
    levelled.medvid = replace(model.medvid, lesions={"threshold": 0.9, "level": 0.8})
    frames = film(np.multiply.outer([1, 1, 1, 0.7], draw_ellipse(80, 60, 20, 20)))
    assert [lesions[0].end_frame for lesions in list_both_ways(levelled, frames)] == [2, 2]
