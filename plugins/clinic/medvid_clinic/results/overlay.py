"""Write a cine (video) with its prediction drawn on it, for viewers that cannot show a DICOM Segmentation or report.

``writer.py`` calls `build_overlay`. Each frame has the captions at the top, then a legend of the classes, and then the
image with its masks and points. The object is a multi-frame true colour secondary capture (PS3.3 A.8.5) of JPEG frames.
"""

import io
from collections.abc import Iterator

import numpy as np
from PIL import Image, ImageDraw
from pydicom import uid
from pydicom.dataset import Dataset
from pydicom.encaps import encapsulate
from pydicom.tag import Tag

from medvid.media.text import iterate_redacted_frames
from medvid.prediction.colours import name_foreground_classes, palette
from medvid.prediction.drawing import overlay_prediction, resize_image
from medvid.prediction.results import Predicted
from medvid.prediction.writing import read_mask
from medvid.reports.render.captions import draw_marks, list_tracks, make_captions, stack_images
from medvid.reports.render.draw import compute_display_size, font
from medvid_clinic.results.cines import SourceCine, is_dicom
from medvid_clinic.results.objects import (
    ModelIdentity,
    create_result_object,
    make_derived_image_elements,
    make_item,
    make_source_reference,
)
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

# Sizes in pixels.
_MIN_SIDE = 256
_MARGIN = 6
_LINE_HEIGHT = 18
_FONT_SIZE = 12

_JPEG_QUALITY = 95


def build_overlay(cine: SourceCine, video: Case, predicted: Predicted, model: ModelIdentity) -> Dataset:
    """Return the overlay of a cine. ``video`` is the model's input, which may be a preprocessed version of the cine.

    Raises:
        DataError: a frame cannot be read.
    """
    frames = []
    for image in _render_frames(cine, video, predicted):
        encoded = io.BytesIO()
        image.save(encoded, "JPEG", quality=_JPEG_QUALITY, subsampling="4:2:2")
        frames.append(encoded.getvalue())
    dataset = create_result_object("overlay", uid.MultiFrameTrueColorSecondaryCaptureImageStorage, cine.header, model)
    dataset.update(make_derived_image_elements(cine, (image.height, image.width), len(frames), 8))
    dataset.update(_make_timing_elements(video))
    dataset.ImageType = ["DERIVED", "SECONDARY"]
    dataset.ConversionType = "WSD"
    dataset.SourceImageSequence = [
        make_source_reference(file, ReferencedFrameNumber=frame_numbers)
        if frame_numbers
        else make_source_reference(file)
        for file, frame_numbers in cine.list_source_frames()
    ]
    dataset.Laterality = cine.header.get("Laterality", "")
    dataset.BurnedInAnnotation = "YES"  # a source that declares NO may still show a name
    dataset.SamplesPerPixel = 3
    dataset.PhotometricInterpretation = "YBR_FULL_422"
    dataset.PlanarConfiguration = 0
    dataset.LossyImageCompression = "01"
    dataset.LossyImageCompressionMethod = "ISO_10918_1"
    dataset.add_new("PixelData", "OB", encapsulate(frames))
    dataset.file_meta.TransferSyntaxUID = uid.JPEGBaseline8Bit
    return dataset


def _make_timing_elements(video: Case) -> Dataset:
    """Return the frame times in ms; if they are unknown, frames are only numbered."""
    if video.frames == 1:
        return Dataset()
    if video.fps is None:
        pages = list(range(1, video.frames + 1))
        return make_item(FrameIncrementPointer=Tag("PageNumberVector"), PageNumberVector=pages)
    timing = make_item(RecommendedDisplayFrameRate=max(1, round(video.fps)))
    if video.times_s:
        timing.FrameIncrementPointer = Tag("FrameTimeVector")
        timing.FrameTimeVector = [f"{1000 * step:.6g}" for step in (0, *np.diff(video.times_s))]
    else:
        timing.FrameIncrementPointer = Tag("FrameTime")
        timing.FrameTime = f"{1000 / video.fps:.6g}"
    return timing


def _render_frames(cine: SourceCine, video: Case, predicted: Predicted) -> Iterator[Image.Image]:
    """Yield each frame below its captions and legend, resampled to square pixels so that no viewer has to do so."""
    scored = predicted.scored
    masks = find_mask_output(predicted.outputs)
    other_outputs = list_non_mask_outputs(predicted.outputs)
    pixel_size = cine.pixel_size if is_dicom(video) else (1, video.shown_aspect)
    # Points are drawn at `size`. The image is then stretched along one axis to `display_size`, for square pixels.
    size = compute_display_size(*image_size(video.streams["video"]), _MIN_SIDE)
    display_size = round(size[0] * pixel_size[0] / min(pixel_size)), round(size[1] * pixel_size[1] / min(pixel_size))
    caption_lines = _list_caption_lines(cine, predicted)
    tracks = list_tracks(scored, other_outputs) if scored else []
    captions = make_captions(caption_lines, tracks, display_size)
    legend = _render_legend(masks.classes if masks else (), captions.width)
    for frame_index, image in enumerate(iterate_redacted_frames(video, range(video.frames))):
        marked = np.asarray(draw_marks(image, frame_index, scored, other_outputs, size)) if scored else image
        rendered = resize_image(marked, display_size)
        if masks:
            rendered = overlay_prediction(rendered, read_mask(predicted.masks[frame_index]), len(masks.classes))
        banner = stack_images(captions.render_at(frame_index), legend)
        yield stack_images(banner, Image.fromarray(rendered))


def _list_caption_lines(cine: SourceCine, predicted: Predicted) -> list[str]:
    """Return the text above every frame: warnings, what the cine shows, and the predictions other than masks."""
    lines = [
        "AI overlay, not for diagnosis",
        *predicted.prediction.cautions,
        *filter(None, (cine.stage, cine.non_sector_content)),  # the machine's own captions are blacked out
    ]
    if len(predicted.case.clips) > 1:
        lines.append("From several cines together:")
    if predicted.scored:
        for output in list_non_mask_outputs(predicted.outputs):
            lines += task_of(output).words(output, predicted.scored)
        lines += map(str, predicted.prediction.decisions)
    return lines


def _render_legend(classes: tuple[str, ...], width: int) -> Image.Image:
    """Return the names of the mask classes in their colours."""
    legend = Image.new("RGB", (width, _LINE_HEIGHT * len(classes)))
    left = width  # the first entry starts a new line
    bottom = 0
    for class_index, name in name_foreground_classes(classes).items():
        length = round(font(_FONT_SIZE).getlength(f"■ {name}")) + 2 * _MARGIN
        if left + length > width:
            left = _MARGIN
            bottom += _LINE_HEIGHT
        colour = tuple(palette(len(classes))[class_index].tolist())
        ImageDraw.Draw(legend).text((left, bottom - _LINE_HEIGHT), f"■ {name}", colour, font(_FONT_SIZE))
        left += length
    return legend.crop((0, 0, width, bottom))
