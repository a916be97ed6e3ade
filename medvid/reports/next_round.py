"""Suggest the next round of annotation: random unlabelled videos, and the commands to annotate them and retrain."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from medvid.cohort.omitted import interleave_patients
from medvid.evaluation.scored import Scored
from medvid.settings.config_file import read_config_file
from medvid.settings.origins import COMMAND_LINE, read_origins
from medvid.settings.parsing import quote_setting
from medvid_core.data.cases import Case
from medvid_core.errors import shell_quote
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Settings

_VIDEO_COUNT = 5

_REPEATED_SETTINGS = ("split.", "train.partial_classes", "train.unlabelled")
"""Prefixes of the settings that the next run needs too. It does not inherit them if its data are in another folder."""


def describe_next_round(scored: Scored) -> dict[str, Any]:
    """Return the entry ``to_outline`` for the record of a run, or nothing if it has no unlabelled videos.

    The entry has the chosen ``videos`` with their patients, the ``commands`` that annotate them, and the command that
    ``then`` trains again. Only models that predict masks without prompts get one.
    """
    unreadable = scored.record.get("damaged", {})
    unlabelled = [video for video in scored.unlabelled if video.case_id not in unreadable]
    if not unlabelled or scored.scorer.masks is None or scored.scorer.prompter:
        return {}
    videos = choose_videos(unlabelled, {case.group_id for case in scored.cases_of_all_splits if case.mask_count})
    run = scored.folder.resolve()
    settings = read_config_file(run / StoredRun.CONFIG)
    origins = read_origins(scored.record)
    explicit_settings = {key: value for key, value in settings.items() if origins.get(key) == COMMAND_LINE}
    repeated = [
        quote_setting(key, explicit_settings[key]) for key in explicit_settings if key.startswith(_REPEATED_SETTINGS)
    ]
    entry = {
        "videos": {video.case_id: video.group_id for video in videos},
        "commands": list(_list_annotate_commands(run, settings, explicit_settings, videos)),
        "then": " ".join(["medvid-run --weights", shell_quote(run), "--data FOLDER", *repeated]),
    }
    return {"to_outline": entry}


def choose_videos(unlabelled: Sequence[Case], labelled_patients: set[str]) -> list[Case]:
    """Return random videos of different patients. Patients who already have masks come last."""
    by_patient = {video.group_id: video for video in interleave_patients(unlabelled)}
    return sorted(by_patient.values(), key=lambda video: video.group_id in labelled_patients)[:_VIDEO_COUNT]


def _list_annotate_commands(
    run: Path, settings: Settings, explicit_settings: Settings, videos: Sequence[Case]
) -> Iterator[str]:
    """Yield a command for each folder that holds some of the videos."""
    options = [
        quote_setting(key, explicit_settings[key])
        for key in explicit_settings
        if key.startswith("dataset.") and key != "dataset.root"
    ]
    extra_folder = settings.get("train.unlabelled_data")
    # The key holds the arguments that tell ``annotate`` where the videos are: a folder, and any data set options.
    names_by_source = defaultdict[tuple[str, ...], list[str]](list)
    for video in videos:
        if extra_folder and video.case_id.startswith("unlabelled/"):
            names_by_source[(shell_quote(Path(extra_folder)),)].append(video.case_id.removeprefix("unlabelled/"))
        else:
            names_by_source[(shell_quote(Path(settings["dataset.root"])), *options)].append(video.case_id)
    for source, names in names_by_source.items():
        yield " ".join(
            ["medvid-run annotate", *source, "--page --model", shell_quote(run), "--only", *map(shell_quote, names)]
        )
