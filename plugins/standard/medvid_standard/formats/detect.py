"""Choose the reader for a file, by its name or its content."""

from pathlib import Path

from medvid.media import frames as frame_files
from medvid.media.formats import get_reader_specs
from medvid_core.plugins import registry
from medvid_core.specs import ReaderSpec

_NOT_CLIPS = (".csv", ".json", ".md", ".pdf", ".txt", ".xml", ".zip")  # recognised without opening them


def reader_by_name(name: str) -> str:
    """Return the reader for the ending of a file name; empty if the ending is unknown."""
    name = name.lower()
    video_reader = next((reader for reader, spec in get_reader_specs().items() if name.endswith(spec.suffixes)), "")
    return video_reader or ("frames" if name.endswith(frame_files.SUFFIXES) else "")


def clip_reader(path: Path) -> str:
    """Return the name of the reader for a video file, by its suffix or else by its content; empty if there is none."""
    reader = reader_by_name(path.name)
    if reader or path.suffix.lower() in _NOT_CLIPS:
        return "" if reader == "frames" else reader
    plugins = registry()
    matching_specs = (
        spec for spec, is_recognised in plugins.probe_path(ReaderSpec, "recognises", path, []) if is_recognised
    )
    return next((plugins.name_of("reader", spec) for spec in matching_specs), "")
