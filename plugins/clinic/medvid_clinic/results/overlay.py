"""The cine with the prediction drawn in: a multi-frame true colour secondary capture (PS3.3 A.8.5) of JPEG frames."""

import io
from collections.abc import Iterator

import numpy as np
from PIL import Image, ImageDraw
from pydicom import uid
from pydicom.dataset import Dataset
from pydicom.encaps import encapsulate
from pydicom.tag import Tag

from medvid.media.text import iterate_shown
from medvid.prediction.colours import foreground, palette
from medvid.prediction.drawing import resize_image, with_prediction
from medvid.prediction.results import Predicted
from medvid.prediction.writing import read_mask
from medvid.reports.render.captions import captions_for, marked, stacked, tracks
from medvid.reports.render.draw import fitted_size, font
from medvid_clinic.results.cines import Cine, is_dicom
from medvid_clinic.results.objects import Maker, begin, derived, item, source_image
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.tasks import masks_of, task_of, without_masks

_SHORTEST, _MARGIN, _LINE, _TEXT = 256, 6, 18, 12  # pixels
_QUALITY = 95


def overlay(cine: Cine, shown: Case, predicted: Predicted, maker: Maker) -> Dataset:
    """Return the overlay of a cine; ``shown`` is the cine as the model saw it, which may be a prepared video.

    Raises:
        DataError: a frame cannot be read.
    """
    frames = []
    for picture in _pictures(cine, shown, predicted):
        encoded = io.BytesIO()
        picture.save(encoded, "JPEG", quality=_QUALITY, subsampling="4:2:2")
        frames.append(encoded.getvalue())
    made = begin("overlay", uid.MultiFrameTrueColorSecondaryCaptureImageStorage, cine.header, maker)
    made.update(derived(cine, (picture.height, picture.width), len(frames), 8))
    made.update(_timing(shown))
    made.ImageType, made.ConversionType = ["DERIVED", "SECONDARY"], "WSD"
    made.SourceImageSequence = [
        source_image(file, **({"ReferencedFrameNumber": taken} if taken else {})) for file, taken in cine.parts()
    ]
    made.Laterality = cine.header.get("Laterality", "")
    made.BurnedInAnnotation = "YES"  # a source that says NO may still show a name
    made.SamplesPerPixel, made.PhotometricInterpretation, made.PlanarConfiguration = 3, "YBR_FULL_422", 0
    made.LossyImageCompression, made.LossyImageCompressionMethod = "01", "ISO_10918_1"
    made.add_new("PixelData", "OB", encapsulate(frames))
    made.file_meta.TransferSyntaxUID = uid.JPEGBaseline8Bit
    return made


def _timing(video: Case) -> Dataset:
    """Return the frame times in ms; if they are unknown, frames are only numbered."""
    if video.frames == 1:
        return Dataset()
    if video.fps is None:
        pages = list(range(1, video.frames + 1))
        return item(FrameIncrementPointer=Tag("PageNumberVector"), PageNumberVector=pages)
    rate = item(RecommendedDisplayFrameRate=max(1, round(video.fps)))
    if video.times_s:
        rate.FrameIncrementPointer = Tag("FrameTimeVector")
        rate.FrameTimeVector = [f"{1000 * step:.6g}" for step in (0, *np.diff(video.times_s))]
    else:
        rate.FrameIncrementPointer, rate.FrameTime = Tag("FrameTime"), f"{1000 / video.fps:.6g}"
    return rate


def _pictures(cine: Cine, video: Case, predicted: Predicted) -> Iterator[Image.Image]:
    """Yield each frame below its captions. Oblong pixels are made square, so that no viewer has to."""
    scored, masks, others = predicted.scored, masks_of(predicted.outputs), without_masks(predicted.outputs)
    pixel = cine.pixel if is_dicom(video) else (1, video.shown_aspect)
    size = fitted_size(*image_size(video.streams["video"]), _SHORTEST)
    square = round(size[0] * pixel[0] / min(pixel)), round(size[1] * pixel[1] / min(pixel))
    words = [
        "AI overlay, not for diagnosis",
        *predicted.prediction.cautions,
        *filter(None, (cine.stage, cine.oddity)),  # the machine's own captions are blacked out
        *(["From several cines together:"] if len(predicted.case.clips) > 1 else []),
    ]
    if scored:
        words += [line for output in others for line in task_of(output).words(output, scored)]
        words += map(str, predicted.prediction.decisions)
    captions = captions_for(words, tracks(scored, others) if scored else [], square)
    legend = _legend(masks.classes if masks else (), captions.width)
    for number, image in enumerate(iterate_shown(video, range(video.frames))):
        picture = resize_image(np.asarray(marked(image, number, scored, others, size)) if scored else image, square)
        if masks:
            picture = with_prediction(picture, read_mask(predicted.masks[number]), len(masks.classes))
        yield stacked(stacked(captions.at(number), legend), Image.fromarray(picture))


def _legend(classes: tuple[str, ...], width: int) -> Image.Image:
    """Return the names of the mask classes in their colours."""
    sheet = Image.new("RGB", (width, _LINE * len(classes)))
    left, bottom = width, 0
    for number, name in foreground(classes).items():
        length = round(font(_TEXT).getlength(f"■ {name}")) + 2 * _MARGIN
        if left + length > width:
            left, bottom = _MARGIN, bottom + _LINE
        colour = tuple(palette(len(classes))[number].tolist())
        ImageDraw.Draw(sheet).text((left, bottom - _LINE), f"■ {name}", colour, font(_TEXT))
        left += length
    return sheet.crop((0, 0, width, bottom))
