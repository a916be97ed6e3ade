"""The built-in video readers and the lookup of user-defined components, registered like any plugin."""

from medvid.system.packages import suggest_missing_package
from medvid_core.errors import PluginError
from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, ReaderSpec, Spec

MEDVID_PLUGIN_API = (2, 4)


@hookimpl
def medvid_readers() -> list[ReaderSpec]:
    """Register the readers for video files, and for image files that are the frames of a video."""
    container_suffixes = (
        ".mp4",
        ".m4v",
        ".mov",
        ".3gp",
        ".avi",
        ".mkv",
        ".webm",
        ".wmv",
        ".flv",
        ".ogv",
        ".gif",
        ".apng",
    )
    stream_suffixes = (".mpeg", ".mpg", ".vob", ".ts", ".mts", ".m2ts")  # of cameras, discs and television
    return [
        ReaderSpec(
            name="video",
            suffixes=(*container_suffixes, *stream_suffixes),
            module="medvid.media.video",
            card=Card(summary="Video files, which FFmpeg decodes.", code_license="Apache-2.0"),
        ),
        ReaderSpec(
            name="frames",
            suffixes=(),  # no such file holds a whole clip
            module="medvid.media.frames",
            card=Card(summary="One image file for each frame, which Pillow decodes.", code_license="Apache-2.0"),
        ),
    ]


@hookimpl(trylast=True)
def medvid_unlisted(kind: str, name: str) -> Spec | None:
    """Return the spec of a user-defined network, loss or metric that was passed to the Python API.

    Raises:
        PluginError: the name belongs to one of medvid's packages that is not installed. It names the install command.
    """
    from medvid.own.specs import find_spec

    spec = find_spec(kind, name)
    if spec is None and (advice := suggest_missing_package(kind, name)):
        raise PluginError(advice)
    return spec
