"""Print the header that describes a run when it starts. Lines of the kind "detail" go only into the log file."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from medvid.formatting import counted
from medvid.settings.launcher import LAUNCHER
from medvid.settings.method import summarise_method
from medvid.settings.origins import FROM_LAUNCHER, read_origins
from medvid.system.console import LOG_FILE, open_console
from medvid.system.header import format_preparation_lines, format_weights_lines, show_scan_backend
from medvid.system.progress import Progress
from medvid_core.runtime.display import LineKind
from medvid_core.weights import ImportReport

_PERMISSIVE_LICENCES = ("Apache-2.0", "MIT", "BSD-3-Clause")
_MAIN_CHOICES = ("network", "recipe", "walker", "rate", "reading", "precision", "schedule")


def print_header(progress: Progress, record: Mapping[str, Any]) -> None:
    """Print what is trained, on which data, for how long, and where to watch it."""
    with open_console("train") as printer:
        single_run_kind: LineKind = "detail" if printer.makes_several_runs else "message"
        output_kind: LineKind = "detail" if printer.is_brief else single_run_kind
    _print_model(progress, record)
    _print_data(progress, record["dataset"], single_run_kind)
    _print_machine(progress, record)
    for choice in (record.get("plan") or {}).get("choices", ()):
        kind: LineKind = "once" if choice["topic"].startswith(_MAIN_CHOICES) else "detail"
        progress.say(f"plan     {choice['topic']}: {choice['reason']}", kind)
    for line in format_preparation_lines(record.get("preprocess")):
        progress.say(line, "once")
    progress.say(f"output   {record['directory']}", output_kind)  # a script reads the folder from this line
    progress.say(f"watch    {Path(record['directory'], 'report.html')}")
    progress.say(f"log      {Path(record['directory'], LOG_FILE)}", single_run_kind)


def print_import_report(progress: Progress, report: ImportReport, is_published: bool) -> None:
    """Print which weights a run has loaded. For published ones, the counts and the lists of keys go only to the log."""
    for line_index, line in enumerate(report.text().splitlines()):
        is_detail = is_published and (line_index == 0 or line.startswith(" ")) and line not in report.problems()
        progress.say(line, "detail" if is_detail else "message")


def _print_model(progress: Progress, record: Mapping[str, Any]) -> None:
    model = record["model"]
    selection = "" if model.get("trainable", "all") == "all" else f": {model['trainable']}"
    trained = f"{_format_count(model['trained_parameters'])} trained{selection}"
    size = f"{_format_count(model['parameters'])} parameters ({trained})"
    progress.say(f"model    {model['name']} {model['version']}, preset {record['preset']}, {size}", "detail")
    if method := record.get("method"):
        reference = ", which the report lists" if method["differences"] else ""
        progress.say(f"follows  {summarise_method(method)}{reference}", "once")
        for difference in method["differences"]:
            progress.say(f"differs  {difference}", "detail")
    elif model.get("variant"):
        progress.say(f"variant  {model['variant']}", "once")
    origin, *terms = format_weights_lines(record.get("weights"))
    progress.say(origin, "once")
    for line in terms:
        progress.say(line, "detail" if record["weights"]["terms"] in _PERMISSIVE_LICENCES else "once")


def _print_data(progress: Progress, data: Mapping[str, Any], kind: LineKind) -> None:
    """Print the data set and the outputs. The numbers of cases, which differ between folds, are lines of ``kind``."""
    location = f" at {data['root']}" if data["root"] else ""
    split_sizes = ", ".join(f"{count} {split}" for split, count in data["cases"].items())
    omitted = f", of which {sum(data['omitted'].values())} are omitted" if "omitted" in data else ""
    progress.say(f"data     {data['name']}{location}: {split_sizes} cases{omitted}", kind)
    if "unlabelled" in data:
        progress.say(f"labels   {_describe_labels(data['unlabelled'])}", kind)
    progress.say(f"predicts {'; '.join(map(_describe_output, data['outputs']))}", "once")


def _print_machine(progress: Progress, record: Mapping[str, Any]) -> None:
    hardware = record["hardware"]
    precision = "float32" if record["precision"] == "no" else record["precision"]
    progress.say(
        f"device   {hardware['device']} ({hardware['device_type']}), {counted(hardware['processes'], 'process')}, "
        f"{counted(hardware['threads'], 'thread')}, precision {precision}",
        "once",
    )
    if launcher_keys := [key for key, origin in read_origins(record).items() if origin == FROM_LAUNCHER]:
        progress.say(f"launcher {LAUNCHER} has set {', '.join(launcher_keys)}")
    show_scan_backend(progress, record["scan"])


def _describe_labels(counts: Mapping[str, int]) -> str:
    """Describe how many training patients are labelled and how many not, from the record's ``dataset.unlabelled``."""
    return (
        f"{counted(counts['labelled_patients'], 'training patient')} with masks, and {counts['patients']:,} without: "
        f"the model also learns from {counted(counts['videos'], 'unlabelled video')}"
    )


def _format_count(count: int) -> str:
    """Return ``1,234`` or ``0.66 M``."""
    return f"{count:,}" if count < 100_000 else f"{count / 1e6:.2f} M"


MAX_LISTED_CLASSES = 8
"""At most this many classes per output are named when a run starts."""


def _describe_output(output: Mapping[str, Any]) -> str:
    """Return the name, task and classes of an output. A class that only repeats the name is omitted."""
    classes = [str(label) for label in output["classes"]]
    more = f", … ({len(classes)} in all)" if len(classes) > MAX_LISTED_CLASSES else ""
    class_list = "" if classes == [output["name"]] else f" of {', '.join(classes[:MAX_LISTED_CLASSES])}{more}"
    return f"{output['name']}: {output['task']}{class_list}"
