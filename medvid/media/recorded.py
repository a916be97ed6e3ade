"""Access to what a medical file records beyond 8-bit frames: raw intensities, orientation and the stress stage.

Each function dispatches to the module that the video's format names in `ReaderSpec.recorded`, so that medvid itself
need not import the readers of medical formats. For other formats, such as MP4, there is no such module, and the
functions return False, None or an empty string. "Deep values" are raw intensities that are not stored as 8 bits.

The functions raise a `DataError` if the file cannot be read.
"""

import functools
from collections.abc import Collection, Sequence
from typing import NamedTuple, Protocol, cast

from medvid.media.formats import get_reader_specs
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case, Source
from medvid_core.specs import load_module


class ImageOrientation(NamedTuple):
    """The orientation of an image in patient coordinates, according to its header.

    Attributes:
        directions: the unit vectors [2,3], in LPS, of a step to the right and a step down.
        is_placeholder: whether the header holds only a pixel size, as written by programs that know no orientation.
        is_made_up: whether it is such a placeholder, or a placeholder that has been reoriented.
    """

    directions: Floats
    is_placeholder: bool
    is_made_up: bool


class MetadataReader(Protocol):
    """The interface of the module that `ReaderSpec.recorded` names. It implements this module's functions.

    Attributes:
        READERS: the values of `Source.reader` that it handles.
        VOLUME_READERS: those of them whose files hold a volume, which has no fixed display orientation.
    """

    READERS: Collection[str]
    VOLUME_READERS: Collection[str]

    def has_deep_values(self, video: Case, ignore_windows: bool) -> bool:
        """Return whether a file has raw intensities without a display window."""

    def read_values(self, source: Source, frames: Sequence[int]) -> Floats:
        """Return the raw intensities of some frames."""

    def find_pose(self, video: Case) -> ImageOrientation | None:
        """Return the pose in the header."""

    def read_stress_stage(self, case: Case) -> str:
        """Return the stage of stress in the header."""


def is_volume(video: Case) -> bool:
    """Whether a video is stored as a volume, as in NIfTI and NRRD."""
    reader = video.streams["video"].reader
    module = _find_module(reader)
    return module is not None and reader in module.VOLUME_READERS


def has_deep_values(video: Case, ignore_windows: bool = False) -> bool:
    """Return whether a file has raw intensities that are not 8-bit, and no window that maps them to black and white."""
    module = _find_module(video.streams["video"].reader)
    return module is not None and module.has_deep_values(video, ignore_windows)


def read_values(source: Source, frames: Sequence[int]) -> Floats:
    """Return the raw intensities, [T,H,W,1] or [T,H,W,3], of some frames of a video that `has_deep_values`."""
    return cast(MetadataReader, _find_module(source.reader)).read_values(source, frames)


def find_pose(video: Case) -> ImageOrientation | None:
    """Return the pose that a file states, if any."""
    module = _find_module(video.streams["video"].reader)
    return module.find_pose(video) if module else None


def read_stress_stage(video: Case) -> str:
    """Return the stage of a stress protocol that a file states; empty at rest."""
    module = _find_module(video.streams["video"].reader)
    return module.read_stress_stage(video) if module else ""


@functools.cache
def _find_module(reader: str) -> MetadataReader | None:
    modules = (
        cast(MetadataReader, load_module(spec.recorded)) for spec in get_reader_specs().values() if spec.recorded
    )
    return next((module for module in modules if reader in module.READERS), None)
