"""Points stay on what they mark, whatever is done to the picture, and are read from tables as people write them."""

import math

import numpy as np
import pytest
import torch

from medvid.media.augmenting.clips import RandomAugmentation
from medvid.media.augmenting.settings import AugmentConfig
from medvid.training.epoch import list_training_items
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import get_window_indices
from medvid_core.errors import DataError
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_core.tasks import get_task
from medvid_standard.datasets.manifest import index
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig

HEIGHT, WIDTH, FRAMES = 90, 130, 3
PLACES = {frame: ((50.0 + 9 * frame, 41.5),) for frame in range(FRAMES)}
OUTPUT = OutputSpec(name="spot", task="points", classes=("spot",))


def read_spot(source, frames):
    """Draw a bright spot where the point is, uint8 [T,H,W]."""
    y, x = np.mgrid[:HEIGHT, :WIDTH]
    spots = [np.exp(-((x - PLACES[f][0][0]) ** 2 + (y - PLACES[f][0][1]) ** 2) / 18) for f in frames]
    return np.rint(255 * np.stack(spots)).astype(np.uint8)


def spot(**more) -> Case:
    source = Source(reader=f"{__name__}:read_spot")
    return Case(**{"case_id": "a", "group_id": "a", "frames": FRAMES, "streams": {"video": source}} | more)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(
    "change",
    [
        {},
        {"horizontal_flip": 1.0},
        {"vertical_flip": 1.0},
        {"rotation_deg": 40.0, "scale": 0.2, "translate": 0.1},
        {"crop": 1.0, "crop_side": (0.7, 0.9)},
        {"pad": 6},
    ],
    ids=lambda change: next(iter(change), "none"),
)
def test_points_follow_the_picture(change, seed):
    config = AugmentConfig(**change)
    clip = ClipConfig(frames=FRAMES, size=(64, 72))
    drawn = RandomAugmentation(config)
    sample = load_sample(
        spot(points={"spot": PLACES}),
        *get_window_indices(0, FRAMES, clip),
        ClipPlan(clip, ClipSpec(mean=(0,) * 3, std=(1,) * 3)),
        (drawn, seed),
    )
    y, x = np.mgrid[:64, :72] + 0.5
    for picture, (place,), (known,) in zip(
        sample["video"][:, 0].numpy(),
        sample["frame_targets"]["spot"].numpy(),
        sample["frame_targets_present"]["spot"].numpy(),
        strict=True,
    ):
        if picture[:2].max() > 0.1 or picture[-2:].max() > 0.1 or picture[:, [0, 1, -2, -1]].max() > 0.1:
            continue  # cut off at the border, its middle is no longer that of what is seen
        if picture.max() < 0.1:
            assert not known.any()  # moved out of the picture
            continue
        assert known.all()
        middle = np.array([(picture * x).sum() / 72, (picture * y).sum() / 64]) / picture.sum()
        np.testing.assert_allclose(place, middle, atol=0.01)


def test_what_a_network_says_is_brought_back_to_the_recording():
    clip = ClipConfig(frames=FRAMES, size=(64, 72))
    sample = load_sample(
        spot(points={"spot": PLACES}), *get_window_indices(0, FRAMES, clip), ClipPlan(clip, ClipSpec())
    )
    found = get_task("points").to_recording(sample["frame_targets"]["spot"], sample)
    np.testing.assert_allclose(found, [PLACES[frame] for frame in range(FRAMES)], atol=1e-3)


def test_clips_are_cut_where_points_are():
    case = spot(frames=40, points={"spot": {31: ((1.0, 2.0),)}})
    clip = ClipConfig(frames=4, size=(64, 72), sampling="all")
    starts = [item.start for item in list_training_items([case], clip, [OUTPUT])]
    assert starts == [28]


def test_prepared_videos_have_no_points():
    """They are cut out and resized frame by frame."""
    assert spot(points={"spot": PLACES}).select_frames([0, 1], [0, 1], {}).points == {}


@pytest.fixture
def folder(tmp_path):
    """Two clips of four frames, and a manifest with a file of points for the first."""
    from PIL import Image

    for name in "ab":
        (tmp_path / name).mkdir()
        for frame in range(4):
            Image.fromarray(np.full((40, 50), 60 + frame, np.uint8)).save(tmp_path / name / f"{frame}.png")
    (tmp_path / "manifest.csv").write_text("file,points\na,a.csv\nb,\n")
    return tmp_path


def test_points_are_read_from_a_table(folder):
    (folder / "a.csv").write_text("Frame;Point;x;y\n0;base;10.5;20\n0;apex;11;3\n2;apex;12;\n3;apex;12;4\n")
    found = index(folder, ManifestConfig())
    assert found.outputs == (OutputSpec(name="points", task="points", classes=("apex", "base")),)
    first, second = found.cases
    places = first.positions("points")
    np.testing.assert_array_equal(places[0], [[11, 3], [10.5, 20]])
    np.testing.assert_array_equal(places[3], [[12, 4], [np.nan, np.nan]])
    assert np.isnan(places[1:3]).all()
    assert (first.annotated, second.points) == ((0, 3), {})
    ordered = index(folder, ManifestConfig(points=("base", "apex")))
    assert ordered.outputs[0].classes == ("base", "apex")


@pytest.mark.parametrize(
    ("lines", "said"),
    [
        ("0,apex,0.2,0.7", "not fractions"),
        (f"{'4' * 5000},apex,12,7", r"column frame: '4{60}' is not a number"),
        ("4,apex,12,7", r"frame 4 has points, but .* has 4 frames \(0 to 3\)"),
        ("0,apex,12,7\n0,apex,13,7", "'apex' of frame 0 is listed twice"),
        ("first,apex,12,7", "row 2, column frame: 'first' is not a number"),
        (",apex,12,7", "row 2: a point needs a name"),
        ("0,apex,12,left", "column y: 'left' is not a number"),
    ],
)
def test_what_cannot_be_right_is_refused(folder, lines, said):
    (folder / "a.csv").write_text(f"frame,point,x,y\n{lines}\n")
    with pytest.raises(DataError, match=said):
        index(folder, ManifestConfig())


def test_a_point_with_another_name_is_refused(folder):
    (folder / "a.csv").write_text("frame,point,x,y\n0,apx,12,7\n")
    with pytest.raises(DataError, match=r"'apx' is not in dataset.points=\['apex', 'base'\]. Did you mean 'apex'"):
        index(folder, ManifestConfig(points=("apex", "base")))


@pytest.mark.exhaustive
@pytest.mark.slow
def test_landmarks_of_the_phantom_lie_on_the_outline_of_the_ventricle():
    """The apex at its top; the hinges of the valve at the ends of its lower border."""
    import medvid
    from medvid_standard.phantoms.echo_scene import render_case

    for case in medvid.open_dataset("echo-landmarks", cases=4).cases:
        _, masks = render_case(case.streams["video"].options)
        for mask, (apex, *hinges) in zip(masks, case.positions("landmarks"), strict=True):
            rows, columns = np.nonzero(mask == 1)
            assert apex == pytest.approx([columns[rows == rows.min()].mean(), rows.min()], abs=2)
            for hinge in hinges:
                assert np.hypot(columns - hinge[0], rows - hinge[1]).min() < 2
                assert mask[int(hinge[1]) + 3, round(hinge[0])] == 0


def test_maps_learn_where_the_point_is():
    """The error is least, the entropy of a Gaussian, where the map is one; a point outside pulls to the edge."""
    from medvid_standard.tasks.heatmaps import compute_heatmap_loss, soft_argmax

    places = torch.tensor([[[0.5, 0.25]]], dtype=torch.float64)
    maps = torch.zeros(1, 1, 24, 32, dtype=torch.float64, requires_grad=True)
    assert compute_heatmap_loss(maps, places).item() == pytest.approx(math.log(24 * 32))
    y, x = torch.meshgrid(torch.arange(24) + 0.5 - 6, torch.arange(32) + 0.5 - 16, indexing="ij")
    right = -(x.double() ** 2 + y**2) / 2
    assert compute_heatmap_loss(right[None, None], places).item() == pytest.approx(math.log(2 * math.pi) + 1, abs=1e-5)
    torch.testing.assert_close(soft_argmax(right[None, None]), places)
    (pull,) = torch.autograd.grad(compute_heatmap_loss(maps, torch.tensor([[[1.5, 0.0]]])).sum(), maps)
    assert pull.flatten().argmin() == 31


def test_maps_speak_for_their_mean_place():
    from medvid_standard.tasks.heatmaps import soft_argmax

    maps = torch.full((2, 1, 8, 10), -100.0)
    maps[0, 0, 2, 7] = maps[1, 0, 0, 0] = maps[1, 0, 0, 1] = 100
    np.testing.assert_allclose(soft_argmax(maps), [[[0.75, 2.5 / 8]], [[0.1, 0.5 / 8]]], atol=1e-6)
