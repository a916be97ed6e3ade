"""The paths of the images or the video that a Label Studio task shows."""

from typing import NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit

from medvid_standard.annotations.json_files import UploadNames
from medvid_standard.annotations.label_studio.regions import JsonObject
from medvid_standard.formats.detect import reader_by_name


class TaskMedia(NamedTuple):
    """The media of a task.

    Attributes:
        data: the task's ``data``, such as ``{"video": "/data/upload/1/0a1b2c3d-scan.mp4", "fps": 30}``.
        uploads: restores the names that files had before they were uploaded.
    """

    data: JsonObject
    uploads: UploadNames

    def list_paths(self, to_name: str = "") -> list[str]:
        """Return the paths of the images or the video.

        If several keys of ``data`` hold media, the ``to_name`` of a result selects one; without it, none is selected.
        """
        paths_by_key = {}
        for key, value in self.data.items():
            urls = value if isinstance(value, list) else [value]
            paths = [_path_from_url(url, self.uploads) for url in urls if isinstance(url, str)]
            are_media = paths and all(reader_by_name(path) for path in paths)
            if are_media:
                paths_by_key[key] = paths
        if to_name in paths_by_key:
            return paths_by_key[to_name]
        if len(paths_by_key) == 1:
            return next(iter(paths_by_key.values()))
        if to_name:
            raise ValueError(f"its data name {len(paths_by_key)} images or videos, and none is called {to_name!r}")
        return []


def is_image(path: str) -> bool:
    """Whether a path has the ending of an image file."""
    return reader_by_name(path) == "frames"


def _path_from_url(url: str, uploads: UploadNames) -> str:
    """Return the path in a URL, without the signature of a cloud storage or the prefix of an upload.

    ``/data/local-files/?d=p1/scan.mp4`` gives ``p1/scan.mp4``. ``/data/upload/1/0a1b2c3d-scan.mp4`` gives ``scan.mp4``.
    """
    parts = urlsplit(url.replace("\\", "/"))
    query = parse_qs(parts.query.replace("+", "%2B"))  # a plus sign is no space here
    paths_in_query = query.get("d") or query.get("filepath")  # files that Label Studio serves are named there
    path = paths_in_query[0] if paths_in_query else unquote(parts.path)
    path = path.replace("\\", "/")
    return uploads.restore_label_studio_name(path) if "upload/" in path else path
