"""Queries over the installed file formats: their reader specs, their file suffixes, and their notes on cases."""

import functools
from collections.abc import Mapping, Sequence
from pathlib import Path

from medvid.media.frames import SUFFIXES as IMAGES
from medvid_core import plugins
from medvid_core.data.cases import Case
from medvid_core.specs import ReaderSpec, resolve


@functools.cache
def get_reader_specs() -> Mapping[str, ReaderSpec]:
    """Return every format by its name in `Source.reader`."""
    registry = plugins.registry()
    return {registry.name_of("reader", spec): spec for spec in registry.specs(ReaderSpec)}


def collect_format_notes(cases: Sequence[Case], black_out: bool = True) -> list[str]:
    """Return the notes of all formats on the files of some cases; see ``ReaderSpec.notes``."""
    return [
        note for spec in get_reader_specs().values() if spec.notes for note in resolve(spec.notes)(cases, black_out)
    ]


def list_clip_suffixes() -> tuple[str, ...]:
    """Return the suffixes of files that hold a whole clip. They are matched regardless of case."""
    return tuple(suffix for spec in get_reader_specs().values() for suffix in spec.suffixes)


def strip_media_suffix(path: Path) -> str:
    """Return a file's name without its suffix, if that is a known one. DICOM names may be full of dots."""
    known_suffixes = (*list_clip_suffixes(), *IMAGES)
    name = path.name.lower()
    suffix = next((suffix for suffix in known_suffixes if name.endswith(suffix)), "")
    return path.name[: -len(suffix)] if suffix and len(path.name) > len(suffix) else path.name
