"""Masks as people save them: what a picture shows is read, or refused with what to do, in every layout."""

import io
import re
from collections.abc import Callable
from pathlib import Path

import av
import numpy as np
import pytest
from PIL import Image, ImageFilter

import medvid
from medvid_core.data.cases import UNLABELLED, Source
from medvid_core.data.readers import image_size, read_images, read_masks
from medvid_core.errors import DataError
from medvid_standard.datasets.mask_pairing import pair_masks_with_frames

Y, X = np.mgrid[:48, :64]


def disc(x: float = 30, radius: float = 11) -> np.ndarray:
    return (Y - 24) ** 2 + (X - x) ** 2 < radius**2


def once_jpeg(mask: Image.Image) -> Image.Image:
    stored = io.BytesIO()
    mask.save(stored, "JPEG", quality=80)
    return Image.open(stored)


SOFT: dict[str, Callable[[Image.Image], Image.Image]] = {
    "smoothed": lambda mask: mask.filter(ImageFilter.GaussianBlur(1.5)),
    "resized": lambda mask: mask.resize((256, 192)).resize((64, 48), Image.Resampling.BILINEAR),
    "once a JPEG": once_jpeg,
}


def save(path: Path, picture: Image.Image | np.ndarray, **options: object) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    image = picture if isinstance(picture, Image.Image) else Image.fromarray(picture)
    image.save(path, **options)
    return path


def vos(root: Path, masks: list[Image.Image | np.ndarray], suffix: str = "png") -> Path:
    """Two cases with these masks, whose names count as those of the frames."""
    for case in "ab":
        for number, mask in enumerate(masks):
            save(root / f"JPEGImages/{case}/{number}.jpg", np.uint8(disc() * 90 + 40))
            save(root / f"Annotations/{case}/{number}.{suffix}", mask)
    return root


def first_masks(root: Path, **settings: object) -> tuple[tuple[str, ...], np.ndarray]:
    """The classes of a data set, and the masks of its first case."""
    index = medvid.open_dataset(root, **settings)
    case = index.cases[0]
    return index.outputs[0].classes, read_masks(case.streams["mask"], range(case.frames))


def assert_shows(mask: np.ndarray, truth: np.ndarray) -> None:
    """The object is where it was drawn, to a pixel at its edge, and there is nothing else."""
    assert set(np.unique(mask)) <= {0, 1}
    padded = np.pad(truth, 1)
    near = np.stack([padded[1 + dy : 49 + dy, 1 + dx : 65 + dx] for dy in (-1, 0, 1) for dx in (-1, 0, 1)])
    assert (mask[near.all(0)] == 1).all()
    assert (mask[~near.any(0)] == 0).all()


# --- grey edges ----------------------------------------------------------------------------------------------------

LAYOUTS = {
    "vos": ("JPEGImages/{c}/{n}.jpg", "Annotations/{c}/{n}.png"),
    "vtus": ("Train/{c}/{n}.jpg", "Train_GT/{c}/{n}.png"),
    "polyps": ("{c}/Frame/{n}.jpg", "{c}/GT/{n}.png"),
    "buv": ("rawframes/{c}/{n}.png", "masks/{c}/{n}.png"),
    "ovarian": ("{c}/{n}_frame.png", "{c}/{n}_solid.png"),
}


@pytest.mark.parametrize("soften", SOFT.values(), ids=SOFT)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_grey_edges_are_no_classes(tmp_path, layout, soften):
    """One object, whose edge is where the mask is half as bright; the last frame shows a bit of it at the border."""
    truth = [disc(), disc(40, 6), disc(-9)]
    for case in "ab":
        for number, inside in enumerate(truth):
            frame, mask = (tmp_path / name.format(c=case, n=number) for name in LAYOUTS[layout])
            save(frame, np.uint8(inside * 90 + 40))
            save(mask, soften(Image.fromarray(np.uint8(255 * inside))))
    settings = {"classes": ["solid"]} if layout == "ovarian" else {}
    classes, masks = first_masks(tmp_path, **settings)
    assert len(classes) == 1
    for mask, inside in zip(masks, truth, strict=True):
        assert_shows(mask, inside)


def lay_out(root: Path, layout: str, masks: list[Image.Image | np.ndarray], suffix: str = ".png") -> Path:
    """One case with these masks."""
    for number, picture in enumerate(masks):
        frame, mask = (root / name.format(c="a", n=number) for name in LAYOUTS[layout])
        save(frame, np.uint8(disc() * 90 + 40))
        save(mask.with_suffix(suffix), picture)
    return root


@pytest.mark.parametrize("soften", SOFT.values(), ids=SOFT)
@pytest.mark.parametrize("layout", ["vos", "vtus", "polyps"])
def test_each_mask_is_read_by_itself(tmp_path, layout, soften):
    """Beside soft masks of 0 and 255 one of 0 and 1 is no empty one, even if its object is as thin as a line."""
    wire = np.zeros((48, 64), bool)
    wire[20, 5:50] = True
    soft = soften(Image.fromarray(np.uint8(255 * disc())))
    lay_out(tmp_path, layout, [np.uint8(disc()), soft, np.uint8(wire)])
    if layout != "polyps":
        case = medvid.open_dataset(tmp_path).cases[0]
        for frame in (0, 2):
            with pytest.raises(DataError, match=r"holds the values 1, .* or dataset\.mask_nonzero=true if every"):
                read_masks(case.streams["mask"], [frame])
    _, masks = first_masks(tmp_path, mask_nonzero=True)
    assert (masks[0] == disc()).all()
    assert_shows(masks[1], disc())
    assert (masks[2] == wire).all()


@pytest.mark.parametrize("soften", SOFT.values(), ids=SOFT)
@pytest.mark.parametrize("layout", ["vos", "vtus", "polyps"])
def test_a_fainter_object_is_one_too(tmp_path, layout, soften):
    """Or a class of its own, which the user has to say."""
    mask = Image.fromarray(np.uint8(255 * disc(18) + 100 * disc(48, 7)))
    lay_out(tmp_path, layout, [soften(mask)])
    if layout != "polyps":
        with pytest.raises(DataError, match=r"dataset\.mask_nonzero=true"):
            first_masks(tmp_path)
    assert_shows(first_masks(tmp_path, mask_nonzero=True)[1][0], disc(18) | disc(48, 7))


def test_a_thin_line_beside_an_object(tmp_path):
    """Without any edges it is no noise, however dark it is."""
    mask = np.uint8(255 * disc())
    mask[2, 5:50] = 1
    lay_out(tmp_path, "vtus", [mask])
    with pytest.raises(DataError, match="holds the values 1, which belong to no class"):
        first_masks(tmp_path)
    assert (first_masks(tmp_path, mask_nonzero=True)[1][0] == (mask > 0)).all()


@pytest.mark.parametrize("soften", [lambda mask: mask, *SOFT.values()], ids=["sharp", *SOFT])
@pytest.mark.parametrize("greys", [(8, 16), (11, 12), (16, 17)])
@pytest.mark.parametrize("nonzero", [False, True])
def test_a_nearly_black_border_is_background(tmp_path, soften, greys, nonzero):
    """It lies all around the view, with or without an object, or only where the object leaves the view."""
    view, drawn = disc(32, 23), disc(14)
    border = np.random.default_rng(0).integers(*greys, view.shape)
    masks = [np.where(view, 255 * drawn, border), drawn * np.where(view, 255, border), ~view * border]
    paths = [str(save(tmp_path / f"{n}.png", soften(Image.fromarray(np.uint8(mask))))) for n, mask in enumerate(masks)]
    source = Source(reader="frames", paths=tuple(paths), values=() if nonzero else (0, 255), nonzero=nonzero)
    for mask, truth in zip(read_masks(source, range(3)), (view & drawn, view & drawn, view & ~view), strict=True):
        assert_shows(mask, truth)


def test_a_class_inside_a_white_outline_is_no_border_and_is_not_advised_to_join_it(tmp_path):
    lay_out(tmp_path, "vtus", [np.uint8(np.where(disc(), 15, 255 * disc(30, 13)))])
    with pytest.raises(DataError, match="holds the values 15") as caught:
        first_masks(tmp_path)
    assert "mask_nonzero" not in str(caught.value)


def test_a_dark_object_apart_from_the_white_one_is_no_border(tmp_path):
    mask = np.zeros((64, 64), np.uint8)
    mask[4:34, 4:34], mask[44:57, 44:57] = 255, 20
    source = Source(reader="frames", paths=(str(save(tmp_path / "mask.png", Image.fromarray(mask))),), nonzero=True)
    assert np.array_equal(read_masks(source, [0])[0], mask > 0)


def test_wide_edges_are_no_areas(tmp_path):
    """Those of a small mask that was enlarged 16 times."""
    small = Image.fromarray(np.uint8(255 * disc()))
    path = save(tmp_path / "a.png", small.resize((1024, 768), Image.Resampling.BILINEAR))
    mask = read_masks(Source(reader="frames", paths=(str(path),), values=(0, 255)), [0])[0]
    assert_shows(mask[8::16, 8::16], disc())


def video(path: Path, codec: str, frames: list[np.ndarray], pixels: str = "yuv420p") -> Path:
    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=25)
        stream.height, stream.width, stream.pix_fmt = *frames[0].shape, pixels
        for frame in frames:
            kind = "gray16le" if frame.dtype == np.uint16 else "gray"
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format=kind)))
        container.mux(stream.encode())
    return path


@pytest.mark.parametrize(("codec", "suffix"), [("libx264", "mp4"), ("mpeg4", "avi"), ("mjpeg", "avi"), ("wmv2", "wmv")])
def test_mask_videos_stored_with_loss(tmp_path, codec, suffix):
    """Whatever the codec leaves in black frames and at edges is no object, also where every other value is one."""
    if codec not in av.codecs_available:
        pytest.skip(f"this build of PyAV cannot write {codec}")
    truth = [disc(10 + 5 * t) if t < 8 else disc(-90) for t in range(12)]
    pixels = "yuvj420p" if codec == "mjpeg" else "yuv420p"
    video(tmp_path / "a.mkv", "ffv1", [np.uint8(inside * 90 + 40) for inside in truth], "gray")
    video(tmp_path / f"a_mask.{suffix}", codec, [np.uint8(255 * inside) for inside in truth], pixels)
    for settings in ({}, {"mask_nonzero": True}):
        _, masks = first_masks(tmp_path, **settings)
        for mask, inside in zip(masks, truth, strict=True):
            assert_shows(mask, inside)


def test_class_numbers_stored_with_loss_are_refused(tmp_path):
    vos(tmp_path / "vos", [np.uint8(disc()) * 2], suffix="jpg")
    with pytest.raises(DataError, match=r"0\.jpg has lossy compression"):
        medvid.open_dataset(tmp_path / "vos")
    for path in (tmp_path / "vos/Annotations").glob("*/*.jpg"):
        path.rename(path.with_suffix(".png"))
    with pytest.raises(DataError, match=r"0\.png has lossy compression"):
        medvid.open_dataset(tmp_path / "vos")


def test_class_numbers_in_a_video_with_loss_are_refused(tmp_path):
    frames = [np.uint8(disc())] * 3
    video(tmp_path / "a.mkv", "ffv1", frames, "gray")
    lossy = video(tmp_path / "a_mask.mp4", "mpeg4", frames)
    with pytest.raises(DataError, match=r"a_mask\.mp4 has lossy compression.*FFV1.*gray"):
        first_masks(tmp_path, mask_values=[0, 1])
    lossy.unlink()
    video(tmp_path / "a_mask.mkv", "ffv1", frames, "gray")
    assert (first_masks(tmp_path, mask_values=[0, 1])[1] == disc()).all()


@pytest.mark.parametrize("pixels", ["yuv420p", "yuv444p", "gray10le"])
def test_class_numbers_in_a_codec_without_loss(tmp_path, pixels):
    """YUV merges some greys, and 10 bits are cut to 8; what the error asks for keeps them."""
    numbers = np.uint8(X // 8)
    video(tmp_path / "a.mkv", "ffv1", [numbers], "gray")
    video(tmp_path / "a_mask.mkv", "ffv1", [numbers], pixels)
    classes = [f"c{number}" for number in range(8)]
    with pytest.raises(DataError, match=r"a_mask\.mkv .*YUV.*FFV1.*gray"):
        first_masks(tmp_path, classes=classes)
    for exact in ("gray", "bgr0"):
        video(tmp_path / "a_mask.mkv", "ffv1", [numbers], exact)
        assert (first_masks(tmp_path, classes=classes)[1][0] == numbers).all()


def test_masks_as_webp(tmp_path):
    """With loss they are tinted, which is no colour, and their class numbers are lost."""
    for layout in ("vos", "vtus", "polyps"):
        root = lay_out(tmp_path / layout, layout, [np.uint8(255 * disc())], ".webp")
        assert_shows(first_masks(root)[1][0], disc())
    numbers = levels(1, 2)
    root = lay_out(tmp_path / "numbers", "vos", [numbers], ".webp")
    with pytest.raises(DataError, match=r"0\.webp has lossy compression"):
        medvid.open_dataset(root)
    save(root / "Annotations/a/0.webp", numbers, lossless=True)
    assert (first_masks(root)[1][0] == numbers).all()


# --- several greys -------------------------------------------------------------------------------------------------


def levels(*greys: int) -> np.ndarray:
    """One grey a column, on black."""
    mask = np.zeros((48, 64), np.uint8)
    for place, grey in enumerate(greys):
        mask[8:40, 4 + 14 * place : 16 + 14 * place] = grey
    return mask


def test_greys_in_areas_are_classes(tmp_path):
    classes, masks = first_masks(vos(tmp_path, [levels(100, 200), levels(200)]))
    assert classes == ("background", "class1", "class2")
    np.testing.assert_array_equal(masks, np.stack([levels(1, 2), levels(2)]))


@pytest.mark.parametrize("greys", [(100, 101, 102), (11, 12, 250), (250, 251), (50, 11, 12, 13)], ids=str)
def test_close_greys_in_areas_are_classes_and_never_blamed_on_the_files(tmp_path, greys):
    numbers = levels(*(sorted(greys).index(grey) + 1 for grey in greys))
    np.testing.assert_array_equal(first_masks(vos(tmp_path, [levels(*greys)]))[1][0], numbers)
    (manifest := tmp_path / "manifest.csv").write_text("file,mask\nJPEGImages/a,Annotations/a")
    with pytest.raises(DataError, match=r"which belong to no class; allowed are 0, 255\. Set dataset\.mask_values"):
        first_masks(manifest)
    np.testing.assert_array_equal(first_masks(manifest, mask_values=[0, *sorted(greys)])[1][0], numbers)


def test_white_beside_grey_is_a_class_or_unlabelled_as_the_user_says(tmp_path):
    vos(tmp_path, [levels(128, 255)])
    with pytest.raises(DataError, match=r"hold the values 0,128 and 255, which normally means unlabelled") as e:
        medvid.open_dataset(tmp_path)
    said = [[int(value) for value in found.split(",")] for found in re.findall(r"\[([0-9,]+)\]", str(e.value))]
    assert said == [[0, 128, 255], [0, 128]]
    assert (first_masks(tmp_path, mask_values=said[0])[1][0] == levels(1, 2)).all()
    assert (first_masks(tmp_path, mask_values=said[1])[1][0] == levels(1, UNLABELLED)).all()
    assert (first_masks(tmp_path, mask_nonzero=True)[1][0] == levels(1, 1)).all()
    assert (first_masks(tmp_path, classes=["background", "myocardium", "cavity"])[1][0] == levels(1, 2)).all()


def test_white_that_is_never_beside_a_class_number(tmp_path):
    """Some masks of 0 and 1, others of 0 and 255: the object of the others is not unlabelled."""
    vos(tmp_path, [np.uint8(disc()), np.uint8(255 * disc())])
    with pytest.raises(DataError, match=r"hold the values 0,1 and 255, which normally means unlabelled") as caught:
        medvid.open_dataset(tmp_path)
    assert "dataset.mask_nonzero=true" in str(caught.value)
    assert "[0,1] if it is not" in str(caught.value)
    assert (first_masks(tmp_path, mask_nonzero=True)[1] == disc()).all()
    assert (first_masks(tmp_path, mask_values=[0, 1])[1] == np.stack([disc(), UNLABELLED * disc()])).all()


def test_class_numbers_beside_unlabelled_stay(tmp_path):
    """Also where a class is as thin as a line."""
    mask = levels(1, 7, 255)
    mask[45] = 3
    classes, masks = first_masks(vos(tmp_path, [mask]))
    assert len(classes) == 4
    np.testing.assert_array_equal(
        masks[0], np.array([0, 1, 2, 3, UNLABELLED])[np.searchsorted([0, 1, 3, 7, 255], mask)]
    )


@pytest.mark.parametrize("soften", SOFT.values(), ids=SOFT)
def test_noise_around_several_greys_is_refused(tmp_path, soften):
    """They are never merged, unless the user says so; then the noise around them is no object."""
    masks = [soften(Image.fromarray(levels(128, 255))), soften(Image.fromarray(levels(255)))]
    vos(tmp_path, masks)
    with pytest.raises(
        DataError, match=r"most of them from smoothing or JPEG compression; .*12[78].* set dataset\.mask_nonzero=true"
    ):
        medvid.open_dataset(tmp_path)
    found = first_masks(tmp_path, mask_nonzero=True)[1]
    assert (found[0][10:38, [*range(6, 14), *range(20, 28)]] == 1).all()
    assert (found[:, :, 36:] == 0).all()
    lines = ["file,mask", f"{tmp_path}/JPEGImages/a,{tmp_path}/Annotations/a"]
    (tmp_path / "manifest.csv").write_text("\n".join(lines))
    with pytest.raises(
        DataError, match=r"0\.png holds the values .* Such greys come from .* export the masks again as PNG"
    ):
        first_masks(tmp_path / "manifest.csv")


# --- one bit, transparency, palettes -------------------------------------------------------------------------------


def palette(indices: np.ndarray, *colours: tuple[int, int, int], **info: object) -> Image.Image:
    image = Image.fromarray(np.uint8(indices))
    image.putpalette([channel for colour in colours for channel in colour])
    image.info.update(info)
    return image


def transparent(colour: int, opacity: np.ndarray, mode: str = "RGBA") -> Image.Image:
    grey = np.full(opacity.shape, colour, np.uint8)
    return Image.fromarray(np.dstack([grey] * (len(mode) - 1) + [opacity]), mode=mode)


BLACK, WHITE, RED, GREEN = (0, 0, 0), (255, 255, 255), (255, 0, 0), (0, 128, 0)
INSIDE = disc()
PICTURES = {
    "one bit": Image.fromarray(INSIDE),
    "opaque": transparent(255, np.uint8(255 * INSIDE)),
    "half opaque": transparent(255, np.uint8(128 * INSIDE)),
    "grey with opacity": transparent(255, np.uint8(255 * INSIDE), "LA"),
    "drawn, opacity of no account": Image.fromarray(
        np.dstack([np.uint8(255 * INSIDE)] * 3 + [np.full((48, 64), 9, "u1")])
    ),
    "palette, white first": palette(~INSIDE, WHITE, BLACK),
    "palette, black first": palette(INSIDE, BLACK, WHITE),
    "palette, one white transparent": palette(INSIDE, WHITE, WHITE, transparency=0),
    "palette of greys": palette(2 - 2 * INSIDE, WHITE, (77, 77, 77), BLACK),
}


@pytest.mark.parametrize("picture", PICTURES.values(), ids=PICTURES)
@pytest.mark.parametrize("layout", ["vos", "vtus", "polyps"])
def test_pictures_of_black_and_white(tmp_path, layout, picture):
    frame, mask = (tmp_path / name.format(c="a", n=1) for name in LAYOUTS[layout])
    save(frame, np.uint8(INSIDE * 90))
    save(mask, picture)
    classes, masks = first_masks(tmp_path)
    assert len(classes) == 1
    np.testing.assert_array_equal(masks[0], INSIDE)


BLACK_ON_WHITE = {
    "grey": Image.fromarray(np.uint8(255 * ~INSIDE)),
    "one bit": Image.fromarray(~INSIDE),
    "palette as ImageJ writes it": palette(255 * INSIDE, *((255 - n,) * 3 for n in range(256))),
}


@pytest.mark.parametrize("picture", BLACK_ON_WHITE.values(), ids=BLACK_ON_WHITE)
@pytest.mark.parametrize("layout", ["vos", "vtus", "polyps"])
def test_black_objects_on_white(tmp_path, layout, picture):
    """Nobody knows whether white is the object, wherever it reaches; the user says so with what the error proposes."""
    frame, mask = (tmp_path / name.format(c="a", n=1) for name in LAYOUTS[layout])
    save(frame, np.uint8(INSIDE * 90))
    save(mask, picture)
    with pytest.raises(
        DataError, match=r"white at all corners .* .dataset\.mask_values=\[255,0\].* if they are"
    ) as caught:
        medvid.open_dataset(tmp_path)
    also = {"mask_nonzero": False} if "dataset.mask_nonzero=false" in str(caught.value) else {}
    assert (first_masks(tmp_path, mask_values=[255, 0], **also)[1][0] == INSIDE).all()
    assert (first_masks(tmp_path, mask_values=[0, 255], **also)[1][0] == ~INSIDE).all()


@pytest.mark.parametrize("layout", ["vos", "vtus", "polyps"])
def test_coloured_objects_on_white(tmp_path, layout):
    """They are not black either; read once they are saved as the error says."""
    drawn = np.full((48, 64, 3), 255, np.uint8)
    drawn[INSIDE] = RED
    lay_out(tmp_path, layout, [drawn, drawn])
    with pytest.raises(DataError, match=r"nowhere black .* Save the object white on black\."):
        medvid.open_dataset(tmp_path, mask_nonzero=True)
    lay_out(tmp_path, layout, [np.uint8(255 * INSIDE)] * 2)
    assert (first_masks(tmp_path, mask_nonzero=True)[1] == INSIDE).all()


def test_one_bit_is_an_object_whatever_its_number(tmp_path):
    """Programs store a mask of 0 and 1, or of 0 and 255, with one bit where nothing is lost."""
    for value in (1, 255):
        root = vos(tmp_path / str(value), [np.uint8(value * INSIDE), Image.fromarray(INSIDE)])
        if value == 255:
            assert (first_masks(root)[1] == INSIDE).all()
        assert (first_masks(root, mask_values=[0, value])[1] == INSIDE).all()


def test_palettes_of_class_numbers(tmp_path):
    """Where the ground comes first, as in the palettes of DAVIS and PASCAL VOC, indices are class numbers."""
    mask = palette(levels(1, 2), BLACK, RED, GREEN, transparency=0)
    on_white = palette(levels(1, 2), WHITE, RED, GREEN)
    for number, picture in enumerate((mask, on_white)):
        assert (first_masks(vos(tmp_path / str(number), [picture]))[1][0] == levels(1, 2)).all()
    sorted_by_colour = palette(1 - np.sign(levels(1, 2)) + 2 * (levels(1, 2) == 2), RED, BLACK, GREEN)
    path = save(tmp_path / "a.png", sorted_by_colour)
    with pytest.raises(DataError, match=r"a\.png is in colour, and no class is assigned to its colours\."):
        read_masks(Source(reader="frames", paths=(str(path),), values=(0, 1, 2)), [0])


@pytest.mark.parametrize("layout", ["vos", "manifest"])
def test_palettes_that_number_colours_differently(tmp_path, layout):
    """As Pillow makes them of pictures in colour: red is 2 beside green, and 1 without."""
    vos(tmp_path, [palette(levels(2, 1), BLACK, GREEN, RED), palette(levels(1), BLACK, RED)])
    settings = {"classes": ["background", "red", "green"]}
    if layout == "manifest":
        (tmp_path / "manifest.csv").write_text("file,mask\nJPEGImages/a,Annotations/a\n")
    root = tmp_path / "manifest.csv" if layout == "manifest" else tmp_path
    with pytest.raises(DataError, match=r"0\.png and .*1\.png have palettes that number the same colours differently"):
        medvid.open_dataset(root, **settings)
    assert (first_masks(root, **settings, mask_values=[0, 1, 2])[1] == np.stack([levels(2, 1), levels(1)])).all()
    assert (first_masks(root, mask_nonzero=True)[1] == np.stack([levels(1, 1), levels(1)])).all()
    vos(tmp_path, [palette(levels(1, 2), BLACK, RED, GREEN), palette(levels(0, 2), BLACK, RED, GREEN, WHITE)])
    assert (first_masks(root, **settings)[1] == np.stack([levels(1, 2), levels(0, 2)])).all()


def test_transparency_that_hides_the_object(tmp_path):
    """A frame without an object is empty; black on nothing is refused, and read once it is saved as the error says."""
    empty = save(tmp_path / "empty.png", transparent(255, np.zeros((48, 64), np.uint8)))
    black = save(tmp_path / "black.png", transparent(0, np.uint8(255 * INSIDE)))
    source = Source(reader="frames", paths=(str(empty), str(black)), values=(0, 255))
    assert not read_masks(source, [0]).any()
    with pytest.raises(
        DataError, match=r"black\.png is transparent, .* without transparency, the object white on black"
    ):
        read_masks(source, [1])
    save(black, np.asarray(Image.open(black))[..., 3])
    assert (read_masks(source, [1])[0] == INSIDE).all()


def test_sixteen_bits(tmp_path):
    """White is 65535 in masks that some programs write; colours of 16 bits would be cut to 8."""
    wide = vos(tmp_path, [np.uint16(65535 * INSIDE)])
    assert (first_masks(wide)[1][0] == INSIDE).all()
    assert (first_masks(wide, mask_values=[0, 65535])[1][0] == INSIDE).all()


# --- turned pictures -----------------------------------------------------------------------------------------------


def turned(orientation: int) -> Image.Exif:
    exif = Image.Exif()
    exif[274] = orientation
    return exif


@pytest.mark.parametrize("suffix", ["jpg", "png", "tif", "webp"])
@pytest.mark.parametrize("orientation", range(1, 9))
def test_frames_and_masks_are_read_upright(tmp_path, orientation, suffix):
    """In all eight orientations of EXIF the frame looks the same, and a mask lies on what it shows."""
    upright = np.zeros((48, 64), np.uint8)
    upright[5:12, 40:60] = 200
    stored = upright.T if orientation > 4 else upright  # the first row then shows the left or right side
    stored = stored[::-1] if orientation in (3, 4, 6, 7) else stored  # it shows the bottom, or the right side
    stored = stored[:, ::-1] if orientation in (2, 3, 7, 8) else stored  # and the first column the right, or the bottom
    save(tmp_path / f"JPEGImages/a/0.{suffix}", stored.copy(), exif=turned(orientation))
    save(tmp_path / "Annotations/a/0.png", np.uint8(255 * (upright > 0)))
    save(tmp_path / "turned.png", np.uint8(255 * (stored > 0)), exif=turned(orientation))
    case = medvid.open_dataset(tmp_path).cases[0]
    frame = read_images(case.streams["video"], [0])[0, ..., 0]
    assert image_size(case.streams["video"]) == frame.shape == (48, 64)
    np.testing.assert_array_equal(read_masks(case.streams["mask"], [0], frame.shape)[0], frame > 100)
    with_its_own = Source(reader="frames", paths=(str(tmp_path / "turned.png"),), values=(0, 255))
    np.testing.assert_array_equal(read_masks(with_its_own, [0], frame.shape)[0], frame > 100)


@pytest.mark.filterwarnings("ignore:Corrupt EXIF data")
def test_damaged_exif_is_passed_over(tmp_path):
    path = save(tmp_path / "a.jpg", np.zeros((4, 6), np.uint8), exif=b"Exif\0\0MM\0*\0\0\0\x08\xff\xff\x01")
    assert image_size(Source(reader="frames", paths=(str(path),))) == (4, 6)
    assert read_images(Source(reader="frames", paths=(str(path),)), [0]).shape == (1, 4, 6, 3)


def test_a_mask_on_its_side_is_never_squeezed(tmp_path):
    """Drawn on pixels as stored, it is refused with or without mask_resize, until the frames lose their orientation."""
    frame = save(tmp_path / "JPEGImages/a/0.jpg", np.uint8(INSIDE * 90), exif=turned(6))
    save(tmp_path / "Annotations/a/0.png", np.uint8(255 * INSIDE))
    for settings in ({}, {"mask_resize": True}):
        case = medvid.open_dataset(tmp_path, **settings).cases[0]
        with pytest.raises(
            DataError, match=r"is 64x48 pixels .* is 48x64: one of them is rotated by 90°\. .* remove the orient"
        ):
            read_masks(case.streams["mask"], [0], image_size(case.streams["video"]))
    save(frame, Image.open(frame), exif=Image.Exif())
    np.testing.assert_array_equal(read_masks(case.streams["mask"], [0], image_size(case.streams["video"]))[0], INSIDE)


# --- numbers in names ----------------------------------------------------------------------------------------------


def names(pattern: str, numbers: range | list[int]) -> list[Path]:
    return [Path(pattern.format(number)) for number in numbers]


@pytest.mark.parametrize(("frame", "mask"), [("frame_{:04}.jpg", "mask_{:04}.png"), ("{:05}.jpg", "{:05}.png")])
def test_masks_counted_from_0_beside_frames_counted_from_1(frame, mask):
    for first, other in ((1, 0), (0, 1)):
        frames, masks = names(frame, range(first, first + 12)), names(mask, range(other, other + 12))
        for sparse in (False, True):
            assert pair_masks_with_frames(frames, masks, "x", sparse=sparse) == tuple(map(str, masks))


def test_some_masks_counted_from_0_beside_frames_counted_from_1():
    """Nobody knows whether a frame is missing; without the mask that matches none, all others would be one late."""
    frames, masks = names("{}.jpg", range(1, 11)), names("{}.png", [0, 4, 8])
    with pytest.raises(DataError, match=r"1 of 3 masks match none .* or number the masks from 1, as the frames are\."):
        pair_masks_with_frames(frames, masks, "x", sparse=True)
    assert pair_masks_with_frames(frames, names("{}.png", [1, 5, 9]), "x", sparse=True)[4] == "5.png"


@pytest.mark.parametrize(("frame", "mask"), [("img{}_ch0.jpg", "img{}_ch0.png"), ("img{}.jpg", "img{}_seg1.png")])
def test_numbers_that_are_the_same_in_every_name(frame, mask):
    """A channel or the like behind the number of the frame does not hide that masks count from 0."""
    frames, masks = names(frame, range(1, 6)), names(mask, range(5))
    for sparse in (False, True):
        assert pair_masks_with_frames(frames, masks, "x", sparse=sparse) == tuple(map(str, masks))
        assert pair_masks_with_frames(frames, names(mask, range(1, 6)), "x", sparse=sparse)[0] == mask.format(1)
    with pytest.raises(DataError, match=r"or number the masks from 1, as the frames are\."):
        pair_masks_with_frames(frames, masks[:4], "x", sparse=True)


def test_one_mask_among_many_frames():
    """Which of its numbers is that of the frame, the names of the frames say, or nobody."""
    frames = names("img{}_ch0.jpg", range(5))
    assert pair_masks_with_frames(frames, [Path("mask3_ch0.png")], "x", sparse=True)[3] == "mask3_ch0.png"
    assert pair_masks_with_frames(frames, [Path("mask3.png")], "x", sparse=True)[3] == "mask3.png"
    with pytest.raises(DataError, match=r"1 of 1 masks match none .* Give mask and frame files the same names"):
        pair_masks_with_frames(names("img{}.jpg", range(5)), [Path("img3_seg1.png")], "x", sparse=True)
