"""Write a reporting checklist (CLAIM or TRIPOD) for a run as Markdown, for ``medvid-run report --checklist``.

Each item is answered from two sources: the authors' text in ``study.yaml``, and the statements that
`medvid_standard.tools.checklist.facts` derives from the run's records. An item with neither is "not stated".
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import yaml

from medvid.reports.render.markdown import escape
from medvid.settings.yaml import parse_yaml_nodes
from medvid.system.progress import Progress
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.io.files import write_text
from medvid_standard.tools.checklist.facts import DESCRIBERS
from medvid_standard.tools.checklist.items import ITEMS, TITLES, Item, list_items
from medvid_standard.tools.checklist.records import RunEvidence, read_evidence

STUDY = "study.yaml"
NOT_STATED = "not stated"
_FORMAT_ADVICE = "Write 'funding: >', and the answer on indented lines below it; save the file as UTF-8."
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
        ConfigError: see `read_study`. DataError: see `read_evidence`.
    """
    evidence = read_evidence(directory, evaluations)
    if study is None and not (directory / STUDY).exists():
        write_text(directory / STUDY, _format_study_template())
    study = study or directory / STUDY
    answers = read_study(study)
    origin_counts = Counter[str]()
    lines = ["| item | topic | answer | where |", "| --- | --- | --- | --- |"]
    for item in list_items(checklist):
        file_by_statement = _collect_facts(item, evidence)
        if item.key in answers:
            file_by_statement = {answers[item.key]: STUDY, **file_by_statement}
            origin_counts["by the authors"] += 1
        elif file_by_statement:
            origin_counts["from the records"] += 1
        else:
            origin_counts[NOT_STATED] += 1
        lines.append(_format_row(item, checklist, file_by_statement))
    origins = ", ".join(f"{count} {origin}" for origin, count in sorted(origin_counts.items()))
    tally = f"{origin_counts.total()} items: {origins}."
    path = directory / f"checklist-{checklist}.md"
    write_text(path, "\n\n".join([f"# {TITLES[checklist]}", _INTRODUCTION, tally, "\n".join(lines)]) + "\n")
    Progress().say(f"{tally} Add your answers to {study}")
    return path


def _collect_facts(item: Item, evidence: RunEvidence) -> dict[str, str]:
    """Return each statement that the records make about an item, with the file that supports it."""
    return {f"{text}.": file for topic in item.facts for text, file in DESCRIBERS[topic](evidence)}


def _format_row(item: Item, checklist: str, file_by_statement: Mapping[str, str]) -> str:
    """Return an item's row of the Markdown table: number, topic, statements, and their files."""
    files = escape(", ".join(dict.fromkeys(file_by_statement.values())))
    answer = "<br>".join(map(escape, file_by_statement)) or NOT_STATED
    return f"| {item.numbers[checklist]} | {item.topic} (`{item.key}`) | {answer} | {files} |"


def _format_study_template() -> str:
    """Return a ``study.yaml`` without answers. Each item is a comment with its topic, and a line ``KEY: >``."""
    lines = ["# What only the authors know. Write each answer on indented lines below its key, or leave it empty."]
    for item in ITEMS:
        numbers = ", ".join(f"{name.upper()} {number}" for name, number in item.numbers.items() if number)
        hint = "; adds to what the run knows" if item.facts else ""
        lines += ["", f"# {item.topic} ({numbers}){hint}", f"{item.key}: >"]
    return "\n".join(lines) + "\n"


def read_study(path: Path) -> dict[str, str]:
    """Return the authors' non-empty answers by key, as typed: YAML's ``no`` is not converted to False.

    Raises:
        ConfigError: the file is missing or not YAML, a key is unknown or answered twice, or an answer is not text.
    """
    keys = [item.key for item in ITEMS]
    answers: dict[str, str] = {}
    for key_node, answer_node in _parse_entries(path):
        key = key_node.value if isinstance(key_node.value, str) else "…"
        location = f"{path}, line {key_node.start_mark.line + 1}"
        if key not in keys:
            raise ConfigError(f"{location}: no item is called {key!r}.{did_you_mean(key, keys)}")
        if not isinstance(answer_node.value, str):
            raise ConfigError(f"{location}: the answer to {key} is not text. {_FORMAT_ADVICE}")
        text = answer_node.value.strip()
        if not text:
            continue
        if key in answers and answers[key] != text:
            raise ConfigError(f"{location}: {key} is answered twice. Keep one answer.")
        answers[key] = text
    return answers


def _parse_entries(path: Path) -> list[tuple[yaml.Node, yaml.Node]]:
    """Return the key and value of each entry as YAML nodes, which keep the text as typed and know their line."""
    try:
        root = parse_yaml_nodes(path.read_bytes())
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be read ({error.strerror}). Leave --study out to get an empty one."
        ) from error
    except yaml.YAMLError as error:
        raise ConfigError(f"{path} cannot be read as YAML: {error}\n{_FORMAT_ADVICE}") from error
    if root is None:  # an empty file
        return []
    if not isinstance(root, yaml.MappingNode):
        raise ConfigError(f"{path} holds no keys with answers. {_FORMAT_ADVICE}")
    return list(root.value)
