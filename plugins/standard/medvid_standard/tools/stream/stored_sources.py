"""Preparing a stream's source if it is complete on disk, so that it can be inspected before it is played."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from medvid.media.video import probe_fps
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.reading import get_storage_statistics, harmonise_video
from medvid.prediction.adapting.unusable import list_input_warnings
from medvid.prediction.predictor import Predictor
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.models.training_videos import StorageStatistics
from medvid_standard.datasets.media import locate
from medvid_standard.tools.stream.streamer import Streamer


def normalise_cine(streamer: Streamer, cine: Case, predictor: Predictor) -> Case:
    """Return a cine with the intensity scale and orientation of the training data; turn off the streamer's scaling."""
    info = streamer.info
    normalises = info.uses_test_time_normalisation(streamer.clip.adapt)
    # Masks and points must stay in the file's pixel coordinates, so for them only the intensities are normalised.
    keeps_coordinates = any(output.task in ("points", "segmentation") for output in info.outputs)
    with suppress(DataError):  # the frames before a damaged one are still predicted
        predictor.say("caution", list(list_input_warnings(info, cine, normalises and not keeps_coordinates)))
    if not normalises:
        return cine
    if info.form.reading:
        # The cine is scaled below. Clear the streamer's statistics, so that it does not scale each frame again.
        streamer.info = replace(info, form=replace(info.form, reading=StorageStatistics()))
    if keeps_coordinates:
        return scale_video(cine, get_storage_statistics(info).stretches)
    return harmonise_video(info, cine)[0]


def probe_video(file: Path) -> Case | None:
    """Return a video file as a case; None for a folder, or if that would take a whole pass of decoding."""
    if not (file.is_file() and probe_fps(str(file))):
        return None
    media = locate(file.parent, file.name)
    return media.read_header().case(case_id="stream", streams={"video": media.source()})
