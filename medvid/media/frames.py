"""The reader ``frames``: videos stored as one image file per frame (JPEG, PNG, BMP, TIFF or WebP), read with Pillow.

Frames and masks are read as displayed: upright, according to their EXIF orientation, with transparent parts on black.
Frames become 8-bit RGB (grey is repeated, a palette is looked up). More bits per channel and floating point are
rejected, because the file does not define its white level, and a guess would silently darken 10- and 12-bit
recordings.

Masks keep their raw integers, including 16-bit ones. If a palette begins with black, as in DAVIS and most others, its
indices are class indices. With a grey palette, or one in another order, the displayed colours are used instead. A
black-and-white image is read as bool: it marks the foreground, but has no class indices.
"""

import contextlib
import re
from collections.abc import Iterator, Sequence

import numpy as np
from PIL import ExifTags, Image, TiffImagePlugin

from medvid.media.files import check_limits
from medvid.media.held import get_frame_cache
from medvid_core import limits
from medvid_core.arrays import Array
from medvid_core.data.readers.info import CineInfo
from medvid_core.data.readers.masks import MIN_WHITE, reduce_to_grey
from medvid_core.errors import DataError, raise_if_unavailable

SUFFIXES = (".jpg", ".jpeg", ".png", ".bmp", ".tif", ".tiff", ".webp")
"""Names of image files end in one of these, in any case."""

MAX_CHROMA_NOISE = 16
"""Largest difference, in grey values, that lossy compression causes between the channels of a grey image."""

_EIGHT_BIT_MODES = ("1", "L", "LA", "P", "PA", "RGB", "RGBA", "RGBX", "CMYK", "YCbCr")
_SIXTEEN_BIT_RAW_MODE = re.compile(r"'(L|LA|RGB|RGBA|RGBX|CMYK);16")
"""How Pillow notes that it will cut the channels of a file to their upper 8 bits."""

_EXIF_TRANSPOSES = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
"""EXIF orientation → the operation that turns the image upright."""
_UPRIGHT = 1
_SIDEWAYS_ORIENTATIONS = (5, 6, 7, 8)  # these swap height and width

# Some programs write colour TIFF files with the photometric interpretation of grey ones. Register these with Pillow.
for _order in (TiffImagePlugin.II, TiffImagePlugin.MM):
    TiffImagePlugin.OPEN_INFO.setdefault((_order, 1, (1,), 1, (8, 8, 8), ()), ("RGB", "RGB"))


@contextlib.contextmanager
def _open_image(path: str) -> Iterator[Image.Image]:
    """Open one image; whatever goes wrong inside becomes a `DataError` that names the file."""
    try:
        # a file, not its name: given a name, Pillow 13 garbles uncompressed TIFF files that are rotated by a quarter
        with open(path, "rb") as file, Image.open(file) as image:
            check_limits(f"The image {path}", image.height, image.width)
            if image.format != "MPO" and getattr(image, "is_animated", False):  # a camera's JPEG may hold a preview
                hint = ": with the ending .apng, it is read as one" if image.format == "PNG" else ""
                raise DataError(f"{path} holds several images. Store one frame per file, or a video file{hint}.")
            yield image
    except DataError:
        raise
    except (Image.DecompressionBombError, Image.DecompressionBombWarning) as error:
        raise DataError(
            f"The image {path} is too large; the limit is {limits.FRAME_PIXELS:,} pixels a frame. Scale it down."
        ) from error
    except Exception as error:  # Pillow raises nearly anything on damaged data
        raise_if_unavailable(error, f"The image {path}")
        raise DataError(
            f"The image {path} cannot be read ({error}): it is truncated, damaged or not an image. "
            "Copy it again from its source, or remove its case from the data."
        ) from error


def _get_orientation(image: Image.Image) -> int:
    """Return the EXIF orientation of an opened image; upright if none can be read."""
    if image.format == "TIFF":  # Pillow turns these by itself
        return _UPRIGHT
    try:
        # Call the base class: the PNG override decodes the whole image to look for EXIF data after it.
        tag = Image.Image.getexif(image).get(ExifTags.Base.Orientation)
    except Exception:  # damaged EXIF data can raise nearly anything, while the pixels may be intact
        return _UPRIGHT
    return tag if tag in _EXIF_TRANSPOSES else _UPRIGHT


def read_exif_orientation(path: str) -> int:
    """Return the EXIF orientation of an image, 1 for upright. DataError: see `size`."""
    with _open_image(path) as image:
        return _get_orientation(image)


def _apply_orientation(image: Image.Image) -> Image.Image:
    """Return the image turned upright according to its EXIF orientation."""
    orientation = _get_orientation(image)
    return image if orientation == _UPRIGHT else image.transpose(_EXIF_TRANSPOSES[orientation])


def size(path: str) -> tuple[int, int]:
    """Return height and width of one image as it is shown; only its header is read.

    Raises:
        DataError: if the file is missing or no image.
    """
    with _open_image(path) as image:
        is_sideways = _get_orientation(image) in _SIDEWAYS_ORIENTATIONS
        return (image.width, image.height) if is_sideways else (image.height, image.width)


def read_image(path: str) -> Array:
    """Read one image as uint8 [H,W,3], upright.

    Raises:
        DataError: if the file is missing, damaged, or has more than 8 bits per channel.
    """
    with _open_image(path) as image:
        sixteen_bit_mode = _find_sixteen_bit_mode(image)
        if sixteen_bit_mode or image.mode not in _EIGHT_BIT_MODES:
            mode = sixteen_bit_mode or image.mode
            raise DataError(
                f"The image {path} has more than 8 bits per pixel (mode {mode}), and does not say which value is "
                "black and which white. Convert the images to 8 bits with the grey window you want."
            )
        image = _apply_orientation(image)
        if _has_transparency(image) and not _is_opaque(image):
            return _composite_on_black(np.asarray(image.convert("RGBA")))
        return np.asarray(_as_rgb(image))


def _find_sixteen_bit_mode(image: Image.Image) -> str:
    """Return the raw mode, such as ``RGB;16``, of a 16-bit file that Pillow opens in an 8-bit mode; else empty."""
    match = _SIXTEEN_BIT_RAW_MODE.search(str(getattr(image, "tile", "")))
    return match[0].removeprefix("'") if match else ""


def probe(path: str) -> CineInfo:
    """Describe an image as a clip of one frame."""
    size(path)  # raises if the file is not an image
    return CineInfo(frames=1)


def read(path: str, frames: Sequence[int]) -> Array:
    """Read an image as a clip of one frame, uint8 [T,H,W,3]; see `read_image`."""
    return _as_clip(get_frame_cache().read_image(path, read_image), len(frames))


def read_raw(path: str, frames: Sequence[int]) -> Array:
    """Read a mask as a clip of one frame; see `read_raw_mask`."""
    return _as_clip(read_raw_mask(path), len(frames))


def _as_clip(image: Array, num_frames: int) -> Array:
    """Repeat an image along a new time axis. A single frame is returned as a view, without a copy."""
    return image[None] if num_frames == 1 else image[None].repeat(num_frames, axis=0)


def read_raw_mask(path: str) -> Array:
    """Read one mask, upright, as the integers in the file, [H,W], or [H,W,3] if it is in colour.

    An RGB mask whose three channels are equal is grey. A mask that can only hold black and white is bool. In lossy
    formats, a slight tint does not count as colour, and nearly black pixels become black if others are brighter.

    Raises:
        DataError: if the file is missing or damaged, its pixels are not integers, or transparency hides what it shows.
    """
    with _open_image(path) as image:
        if image.mode == "F":
            raise DataError(f"The mask {path} holds floating point values. Store class numbers as an 8-bit PNG.")
        if _find_sixteen_bit_mode(image):
            raise DataError(f"The mask {path} has 16 bits per channel. Store class numbers as an 8-bit PNG.")
        image = _apply_orientation(image)
        if image.mode == "P":
            return _read_palette_mask(image, path)
        if _has_transparency(image):
            return reduce_to_grey(_composite_mask_on_black(image, path))
        if image.mode not in ("1", "L", "I", "I;16", "I;16B"):
            image = _as_rgb(image)
        if not is_lossy(path):
            return reduce_to_grey(np.asarray(image))
        pixels = reduce_to_grey(np.asarray(image), MAX_CHROMA_NOISE)
        is_compression_noise = (pixels < MIN_WHITE) & (pixels.max() >= MIN_WHITE)
        return np.where(is_compression_noise, np.uint8(0), pixels)


def _read_palette_mask(image: Image.Image, path: str) -> Array:
    """Return the indices of a palette image if they are class indices; else the colours that it displays."""
    colours = _get_palette_colours(image)
    if _has_class_indices(image, colours):
        return np.asarray(image)
    pixels = reduce_to_grey(_composite_mask_on_black(image, path))
    is_black_and_white = np.isin(colours, (0, 255)).all() and pixels.ndim == 2
    return pixels > 0 if is_black_and_white else pixels


def is_lossy(path: str) -> bool:
    """Whether an image file is lossy, as JPEG and most WebP files are, whatever its name."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        head = file.read(4096)
        # JPEG begins with FF D8. Lossless WebP has a chunk named VP8L.
        return head.startswith(b"\xff\xd8") or (head[8:12] == b"WEBP" and b"VP8L" not in head)
    return False


def read_palette(path: str) -> bytes:
    """Return the colours of an image's palette; empty if it has none or cannot be read. Only the header is read."""
    with contextlib.suppress(DataError), _open_image(path) as image:
        return bytes(image.getpalette("RGB") or ()) if image.mode == "P" else b""
    return b""


def read_class_colours(path: str) -> dict[int, bytes]:
    """Return the colour of each class number in a mask with a palette; empty for other or damaged masks."""
    with contextlib.suppress(DataError), _open_image(path) as image:
        colours = _get_palette_colours(image) if image.mode == "P" else np.empty((0, 3), np.uint8)
        if len(colours) and _has_class_indices(image, colours):
            used_indices = np.unique(np.asarray(image))
            class_indices = used_indices[used_indices < min(len(colours), 255)]  # 255 means unlabelled
            return {int(class_index): colours[class_index].tobytes() for class_index in class_indices}
    return {}


def _get_palette_colours(image: Image.Image) -> Array:
    """Return the colours of a palette, uint8 [N,3]. Fully transparent entries are black."""
    image.apply_transparency()
    colours = np.array(image.getpalette("RGBA"), np.uint8).reshape(-1, 4)
    return colours[:, :3] * (colours[:, 3:] > 0)


def _has_class_indices(image: Image.Image, colours: Array) -> bool:
    """Return whether a palette image's indices are class indices, as when its background has the index 0.

    The background is black, or white if the image shows no black. Programs that merely compress an image with few
    colours into a palette use any order, and mostly greys.
    """
    is_grey_palette = (colours == colours[:, :1]).all()
    if is_grey_palette:
        return False
    is_used = np.array(image.histogram())[: len(colours)] > 0
    is_used[255:] = False  # the index 255 means unlabelled, whatever its colour
    for background in (0, 255):  # black, then white
        is_background = (colours == background).all(axis=1)
        if is_background[0]:
            return True
        if (is_background & is_used).any():  # the background has another index
            return False
    return True


def _has_transparency(image: Image.Image) -> bool:
    return image.mode.endswith("A") or ("transparency" in image.info and image.mode in ("1", "L", "P", "RGB"))


def _is_opaque(image: Image.Image) -> bool:
    """Return whether an image has an alpha channel that is fully opaque, as screenshots have."""
    return image.mode in ("RGBA", "LA") and image.getchannel("A").getextrema() == (255, 255)


def _as_rgb(image: Image.Image) -> Image.Image:
    return image if image.mode == "RGB" else image.convert("RGB")  # convert would copy even an RGB image


def _composite_on_black(pixels: Array) -> Array:
    """Composite RGBA pixels [H,W,4] on black, to uint8 [H,W,3]. A uniform alpha channel is ignored."""
    colours = pixels[..., :3]
    opacity = pixels[..., 3:]
    max_opacity = int(opacity.max())
    return colours if opacity.min() == max_opacity else (colours * (opacity / max_opacity)).round().astype(np.uint8)


def _composite_mask_on_black(image: Image.Image, path: str) -> Array:
    """Composite a mask with transparency on black, to uint8 [H,W,3]. A fully transparent mask is empty.

    Raises:
        DataError: if nothing shows, though the pixels differ.
    """
    pixels = np.asarray(image.convert("RGBA"))
    composite = _composite_on_black(pixels) * np.uint8(pixels[..., 3].any())
    if not composite.any() and (pixels != pixels[0, 0]).any():
        raise DataError(
            f"The mask {path} is transparent, and black where it is not, so that object and background look alike. "
            "Save it without transparency, the object white on black."
        )
    return composite
