"""Write a reporting checklist (CLAIM or TRIPOD) for a run as Markdown, for ``medvid-run report --checklist``.

Each item is answered from two sources: the authors' text in ``study.yaml``, and the statements that
`medvid_standard.tools.checklist.facts` derives from the run's records. An item with neither is "not stated".
"""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import yaml

from medvid.reports.render.markdown import escape
from medvid.settings.yaml import parse_yaml_nodes
from medvid.system.progress import Progress
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.io.files import write_text
from medvid_standard.tools.checklist import facts
from medvid_standard.tools.checklist.items import ITEMS, TITLES, list_items
from medvid_standard.tools.checklist.records import read_records

STUDY = "study.yaml"
NOT_STATED = "not stated"
_INTRODUCTION = (
    "A draft, written anew by `medvid-run report --checklist`: put your answers into study.yaml, not here. What the "
    "records say may answer an item only in part. Topics are in medvid's words and have not been checked against the "
    "published checklist: compare them before you submit."
)


def write_checklist(
    directory: Path, checklist: str, study: Path | None = None, evaluations: Sequence[Path] = ()
) -> Path:
    """Write ``checklist-<name>.md`` into a run directory, and return its path.

    Args:
        directory: of a finished run.
        checklist: ``claim`` or ``tripod``.
        study: the authors' answers; None for the run's ``study.yaml``, which is created, empty, if there is none.
        evaluations: folders of evaluations, besides those in the run directory.

    Raises:
        ConfigError: see `read_study`. DataError: see `read_records`.
    """
    records = read_records(directory, evaluations)
    if study is None and not (directory / STUDY).exists():
        write_text(directory / STUDY, _format_study_template())
    study = study or directory / STUDY
    answers = read_study(study)
    origin_counts = Counter[str]()
    lines = ["| item | topic | answer | where |", "| --- | --- | --- | --- |"]
    for item in list_items(checklist):
        file_by_statement: dict[str, str] = {}
        for name in item.facts:
            describe = getattr(facts, f"describe_{name}")
            file_by_statement |= {f"{text}.": file for text, file in describe(records)}
        if item.key in answers:
            file_by_statement = {answers[item.key]: STUDY, **file_by_statement}
            origin_counts["by the authors"] += 1
        elif file_by_statement:
            origin_counts["from the records"] += 1
        else:
            origin_counts[NOT_STATED] += 1
        files = escape(", ".join(dict.fromkeys(file_by_statement.values())))
        answer = "<br>".join(map(escape, file_by_statement)) or NOT_STATED
        lines.append(f"| {item.numbers[checklist]} | {item.topic} (`{item.key}`) | {answer} | {files} |")
    origins = ", ".join(f"{count} {origin}" for origin, count in sorted(origin_counts.items()))
    tally = f"{origin_counts.total()} items: {origins}."
    path = directory / f"checklist-{checklist}.md"
    write_text(path, "\n\n".join([f"# {TITLES[checklist]}", _INTRODUCTION, tally, "\n".join(lines)]) + "\n")
    Progress().say(f"{tally} Add your answers to {study}")
    return path


def _format_study_template() -> str:
    lines = ["# What only the authors know. Write each answer on indented lines below its key, or leave it empty."]
    for item in ITEMS:
        numbers = ", ".join(f"{name.upper()} {number}" for name, number in item.numbers.items() if number)
        lines += [
            "",
            f"# {item.topic} ({numbers}){'; adds to what the run knows' if item.facts else ''}",
            f"{item.key}: >",
        ]
    return "\n".join(lines) + "\n"


def read_study(path: Path) -> dict[str, str]:
    """Return the authors' non-empty answers by key, as typed: YAML's ``no`` is not converted to False.

    Raises:
        ConfigError: the file is missing or not YAML, a key is unknown or answered twice, or an answer is not text.
    """
    advice = "Write 'funding: >', and the answer on indented lines below it; save the file as UTF-8."
    try:
        root = parse_yaml_nodes(path.read_bytes())
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be read ({error.strerror}). Leave --study out to get an empty one."
        ) from error
    except yaml.YAMLError as error:
        raise ConfigError(f"{path} cannot be read as YAML: {error}\n{advice}") from error
    if root is not None and not isinstance(root, yaml.MappingNode):
        raise ConfigError(f"{path} holds no keys with answers. {advice}")
    keys = [item.key for item in ITEMS]
    answers: dict[str, str] = {}
    for name, answer in root.value if root else ():
        key = name.value if isinstance(name.value, str) else "…"
        location = f"{path}, line {name.start_mark.line + 1}"
        if key not in keys:
            raise ConfigError(f"{location}: no item is called {key!r}.{did_you_mean(key, keys)}")
        if not isinstance(answer.value, str):
            raise ConfigError(f"{location}: the answer to {key} is not text. {advice}")
        text = answer.value.strip()
        if text and answers.setdefault(key, text) != text:
            raise ConfigError(f"{location}: {key} is answered twice. Keep one answer.")
    return answers
