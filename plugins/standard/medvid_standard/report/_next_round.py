"""Tell the user which videos to outline next, and how to go on from there."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from medvid.settings import read_config_file
from medvid_core.config import as_word
from medvid_core.data import Case
from medvid_core.errors import counted, quoted
from medvid_core.evaluation import Scored
from medvid_core.runs import StoredRun
from medvid_standard._teaching.suggestions import suggest_videos
from medvid_standard.render.text import esc, section, tag


def plan_next_round(scored: Scored) -> dict[str, Any]:
    """Return what the record of a run gains: the videos to outline with their patients, and the commands for that."""
    if not scored.unlabelled or not (videos := suggest_videos(scored)):
        return {}
    patients = {video.case_id: video.group_id for video in videos}
    return {"to_outline": {"videos": patients, "commands": list(_list_commands(scored, videos))}}


def _list_commands(scored: Scored, videos: Sequence[Case]) -> Iterator[str]:
    """Yield a command of ``annotate`` for each folder that holds some of the videos."""
    settings, origins = read_config_file(scored.folder / StoredRun.CONFIG), scored.record["origins"]
    typed = [key for key in settings if key.startswith("dataset.") and origins.get(key) == "command line"]
    reading = [as_word(key, settings[key]) for key in typed if key != "dataset.root"]
    further = settings.get("train.unlabelled_data")
    names: dict[tuple[str, ...], list[str]] = {}
    for video in videos:
        folder, _, name = video.case_id.partition("/")
        is_further = further and folder == "unlabelled"
        place = (further,) if is_further else (settings["dataset.root"], *reading)
        names.setdefault(place, []).append(name if is_further else video.case_id)
    for place, own in names.items():
        words = [*place, "--page", "--model", Path(scored.folder).resolve(), "--only", *own]
        yield f"medvid-run annotate {' '.join(quoted(str(word)) for word in words)}"


def render_next_round(record: Mapping[str, Any]) -> str:
    """Return the report's section on the videos to outline; empty if the run has named none."""
    if not (found := record.get("to_outline")):
        return ""
    again = f"medvid-run --weights {quoted(record['directory'])} --data FOLDER"
    return section(
        "Videos to outline next",
        tag("ul", "".join(tag("li", esc(name)) for name in found["videos"])),
        tag("p", "Outline them in your own tool, or correct the model's masks in your browser:"),
        tag("pre", esc("\n".join(found["commands"]))),
        tag("p", "Then train again on the folder with the new masks. The test patients stay the same:"),
        tag("pre", esc(again)),
        lead=(
            f"The model is unsure of the masks of {counted(len(found['videos']), 'unlabelled video')}. Each of them "
            "resembles several more, but they are unlike each other."
        ),
    )
