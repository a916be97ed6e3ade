"""Which code may run in a background thread, and which readers may be asked for frames in any grouping.

Only code that is marked with ``thread_safe = True``, or whose package has ``THREAD_SAFE = True``, runs there. All else
stays in the caller's thread, to which it may be bound by a database connection, a signal or a GPU.

A *reader* decodes the frames of a `Source`. It is named by a file format (``dicom``) or as ``package:function``.
"""

import sys
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from functools import cache
from types import ModuleType

from medvid.system.hashes import OUR_PACKAGES
from medvid_core.data.cases import Case
from medvid_core.data.readers.formats import get_format_spec, load_format
from medvid_core.errors import PluginError
from medvid_core.specs import resolve


def thread_safe(code: object) -> bool:
    """Whether a function, a module or an object may be called from any thread."""
    module = code.__name__ if isinstance(code, ModuleType) else getattr(code, "__module__", None)
    package_name = (module or "").partition(".")[0]
    is_package_safe = getattr(sys.modules.get(package_name), "THREAD_SAFE", False)
    return bool(getattr(code, "thread_safe", is_package_safe))  # a mark on the code overrides that of its package


def has_safe_readers(case: Case) -> bool:
    """Whether any thread may read a video, or all videos of a study."""
    readers = {name for video in case.videos for name in _list_readers(tuple(video.streams.values()))}
    readers -= {"", "frames"}  # a source without files, and the built-in reader of image files, need no check
    try:
        return all(thread_safe(_load_reader(name)) for name in readers)
    except PluginError:  # the same error is raised, and reported, when this case is read
        return False


def _load_reader(reader: str) -> object:
    """Import a reader, which is named either as ``package:function`` or by its file format."""
    return resolve(reader) if ":" in reader else load_format(reader)


@cache
def reads_by_frame(reader: str) -> bool:
    """Return whether a reader gives the same pixels for a frame, whichever other frames are read with it.

    A plugin's reader must declare that with ``by_frame = True``, since it might normalise a group of frames together.
    """
    module = reader if ":" in reader else get_format_spec(reader).module
    if module.partition(".")[0] in OUR_PACKAGES:
        return True
    return bool(getattr(_load_reader(reader), "by_frame", False))


def has_frame_readers(video: Case) -> bool:
    """Return whether all image readers of a video satisfy `reads_by_frame`."""
    try:
        readers = set(_list_readers(video.streams.get("video"))) - {""}  # a source without files has no reader
        return all(map(reads_by_frame, readers))
    except PluginError:  # the same error is raised, and reported, when this video is read
        return False


def _list_readers(value: object) -> Iterator[str]:
    """Yield the reader names of all sources in a value, searching tuples and dataclasses recursively.

    A source may wrap another one in its ``options``, as a subsampled video does. Both readers then run.
    """
    reader = getattr(value, "reader", None)
    if isinstance(reader, str):
        yield reader
        yield from _list_readers(getattr(value, "options", None))
    elif is_dataclass(value):
        yield from _list_readers(tuple(getattr(value, field.name) for field in fields(value)))
    elif isinstance(value, tuple):
        for item in value:
            if not isinstance(item, str | int | float):
                yield from _list_readers(item)
