"""File formats that hold a whole clip, offered by plugins as readers."""

import functools
from collections.abc import Sequence
from typing import Protocol, cast

from medvid_core import plugins
from medvid_core.arrays import Array
from medvid_core.data.readers.info import CineInfo
from medvid_core.specs import ReaderSpec, load_module


class Format(Protocol):
    """The interface of the module of a `ReaderSpec`.

    Each function raises `medvid_core.errors.DataError` if a file is missing, damaged or something else; its text names
    the file, unless such files are often named after patients.

    ``clip`` is given only for masks, and only if ``ReaderSpec.located`` is true: the path of the mask's clip, if that
    has the same format. The mask is then oriented like the clip, and refused if it lies elsewhere.

    A module may also have ``recording(path: str) -> bytes``: a hash of the stored images without the header, the same
    for copies of a recording under another name or title. Without it, the whole file counts.

    If ``read`` blacks out burned-in text, ``read_as_recorded`` takes the same arguments and does not.
    If it keeps files open or pixels in memory, ``release()`` frees them.
    If a frame is the same whichever others are read with it, ``by_frame = True`` lets training keep single frames.

    Two more optional functions save memory. ``read_each(path, frames)`` yields each given frame once, in any order, as
    a pair: the list of its positions in ``frames``, and its pixels as uint8 [H,W,3]. ``frame_pixels(path)`` returns
    height times width, so that huge frames can be read a few at a time.
    """

    def probe(self, path: str) -> CineInfo:
        """Return the metadata that can be read without decoding a frame."""

    def size(self, path: str, *clip: str) -> tuple[int, int]:
        """Return height and width."""

    def read(self, path: str, frames: Sequence[int]) -> Array:
        """Return the requested frames, in any order and with repeats, uint8 [T,H,W,3]."""

    def read_raw(self, path: str, frames: Sequence[int], *clip: str) -> Array:
        """Return the requested frames of a mask with their own values, integers [T,H,W] or [T,H,W,3]."""


@functools.cache
def get_format_spec(name: str) -> ReaderSpec:
    """Return the format of a name.

    Raises:
        PluginError: no plugin offers it.
    """
    return plugins.registry().get(ReaderSpec, name)


@functools.cache
def load_format(name: str) -> Format:
    """Import and return the module that reads a format.

    Raises:
        PluginError: no plugin offers it, or its module cannot be imported.
    """
    return cast(Format, load_module(get_format_spec(name).module))
