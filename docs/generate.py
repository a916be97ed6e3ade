"""Renew the parts of the manual that are made from the code: ``uv run python docs/generate.py``.

Such a part stands between the lines ``<!-- medvid: KIND ARGUMENTS -->`` and ``<!-- end -->``, and is what
``RENDERERS[KIND]`` makes of the arguments. The parts are committed, and a test fails if one is stale.
"""

import argparse
import ast
import dataclasses
import inspect
import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path

from docstrings import describe_object, summarise_object
from griffe import Docstring, DocstringSectionAttributes

import medvid
from medvid.cli.parser import build_command_parser, find_commands
from medvid.cli.plugins import TEMPLATE
from medvid.settings.parsing import format_value
from medvid.settings.run import SECTIONS
from medvid_core import errors, hookspecs, plugins
from medvid_core.specs import Card, ModelSpec, Settings, Spec, resolve

ROOT = Path(__file__).parents[1]
PART = re.compile(r"^(<!-- medvid: (\S+)([^\n]*?) -->)\n.*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
COMMON_OPTIONS = ("--help", "--verbose", "--strict-plugins", "--device", "--precision")
"""Options that the page of commands explains once, at its top."""
_USUAL_ARGUMENT = re.compile(
    r"`RUN\S*` a run directory(, (or )?a model file)?(, or the folder of a cross-validation \(cv\))?"
    r"|`(--data )?NAME\|PATH` a data set by name, or a folder or file of your own"
    r"|`--out DIR` (default: .*|(where to write|folder|run directory)( \(default: .*\))?)"
    r"|`key=value` (settings that override all others|dataset=NAME, dataset.KEY=VALUE)"
    r"|`--json` as JSON"
)
"""The name and help text of an argument that means no more than the page of commands says at its top."""
OUR_LICENCE = "Apache-2.0"
"""The licence that the page of models names once, at its top."""
_MAIN_COMMANDS = ("train", "predict")
_OPTION_COLUMNS = ("argument", "meaning")
_SETTING_COLUMNS = ("key", "default", "meaning")
_SENTENCE_END = re.compile(r"(?<=\.) (?=[A-Z`])")
_ADDRESS = re.compile(r"https://\S*[\w/]")

Explained = dict[tuple[str, str, str], tuple[str, str]]
"""For the key, type and meaning of a setting: under which component a page has shown it, and with which default."""

PLUGIN_TYPES = {
    "datasets": {
        "medvid_core.DatasetSpec": "index config can_read",
        "medvid_core.Index": "cases outputs skipped",
        "medvid_core.Case": "case_id group_id frames streams labelled split fps spacing targets frame_targets points",
        "medvid_core.Source": "reader paths values options",
        "medvid_core.OutputSpec": "name task classes center scale",
    },
    "models": {
        "medvid_core.ModelSpec": "build config recipe presets candidates clip unused_parameters",
        "medvid_core.ClipSpec": "frames size multiple channels mean std streams",
        "medvid_core.Batch": "video frame_real mask mask_labelled targets targets_present frame_targets "
        "frame_targets_present fps spacing",
    },
    "losses": {
        "medvid_core.LossSpec": "build",
        "medvid_core.Loss": "",
    },
    "metrics": {
        "medvid_core.MetricSpec": "build higher_is_better",
        "medvid_core.Metric": "per_frame per_case summarise",
        "medvid_core.ScoredFrames": "probabilities predicted mask valid spacing",
        "medvid_core.CaseMetric": "outputs column per_case summarise",
        "medvid_core.ScoredCase": "predicted true true_frames",
    },
    "training": {
        "medvid_core.Card": "",
        "medvid_core.Weights": "",
        "medvid_core.weights.load_strictly": "",
        "medvid_core.specs.Candidate": "settings cost",
        "medvid_core.plan.Choice": "",
        "medvid_core.specs.Head": "",
        "medvid_core.specs.PublishedMethod": "",
        "medvid_core.specs.Table": "",
        "medvid_core.specs.Row": "",
        "medvid_core.training.TrainingMethod": "",
        "medvid_core.data.ChosenClip": "",
        "medvid_core.send": "",
        "medvid_core.on_host": "",
    },
    "measurements": {
        "medvid_core.PredictedMasks": "read doubt",
        "medvid_core.Measurements": "",
        "medvid_core.Value": "",
        "medvid_core.Event": "",
    },
    "others": {
        "medvid_core.PreprocessorSpec": "run prepare",
        "medvid_standard.prepare.Stage": "run settings version",
        "medvid_standard.prepare.Work": "",
        "medvid_standard.prepare.Made": "",
        "medvid_core.TaskSpec": "",
        "medvid_core.Task": "",
        "medvid_core.specs.CommandSpec": "module",
        "medvid_core.read_images": "",
        "medvid_core.Answers": "",
    },
}
"""What plugins exchange with medvid, by the section of the reference, each with the members that are explained."""

INTERNAL_MEMBERS = {
    "AsVolume": "forward",
    "Batch": "problem is_unavailable",
    "Candidate": "if_still span_s is_fallback refine output_stride patches allows_patches",
    "Case": "has_changing_scale has_playback_rate is_timed unexpected_mode MODES "
    "header_timing source_frames study_uid recording public_name unknown_classes shown_aspect stated_timing "
    "mask_count drop_model_labels only_model_labelled annotated select_frames",
    "DatasetSpec": "fallback folders loose urls origin sidecars",
    "FrameByFrame": "forward",
    "Measurements": "columns tables sentences",
    "OutputSpec": "to_dict from_dict",
    "PlainLoss": "of counts __call__",
    "Prediction": "stills input_warnings timelines plotted_timelines add_measurements add_remarks event_tables "
    "has_withholding_warning frame_rows scored adaptation agreement",
    "Predictor": "scan loaded path members stored uncalibrated describe_loaded_file announce write_lineage "
    "capabilities choose_adaptations conclude is_ensemble notes unlike say",
    "ScoredCase": "clips weights uncalibrated label_anomalies",
    "ScoredFrames": "mask_array predicted_array",
    "Segment": "span length",
    "Lesion": "TABLE list_columns name row describe_size calipers",
    "Source": "configured",
    "StoredRun": "of_model is_run require_run require_finished how_to_resume how_to_rescore "
    "program resume_command resume_hint "
    "training_record evaluation_record synthetic folds_file "
    "model_name config_file",
    "Task": "outlines_objects is_instant alarms shrink choose_metrics adapt_to may_mirror axes fits list_findings "
    "estimate_confidence logits conclude choose_alarms heads cells about_positive to_recording mark",
    "Videos": "listing opened study_notes folders prepare",
    "Weights": "address download",
}
"""The members that hardly any code but medvid's own needs, by class. The manual leaves them to their docstrings."""

NAMED_MEMBERS = {
    "Clips": "info split cases",
    "Lesion": "start_frame end_frame start_s end_s confidence peak best_frame box diameter diameter_across area shares "
    "cut_off doubt",
    "Prediction": "case outputs pixels values events remarks organ_areas doubt doubtful_frames curves plot_curves "
    "frame_charts forecast_charts withhold_answers row",
    "predict": "video single_file format overlap prompts cache precision",
    "Predictor": "model accelerator progress BATCH_SIZE info device unchecked cautions list_remarks_on_model "
    "answers masks step predict",
    "Remark": "of_model withholds cases needs_action",
    "Segment": "start_frame end_frame start_s end_s duration_s confidence doubtful unusual_order",
    "StoredRun": "path printed kind finished splits log model_file report runs table",
    "Videos": "predictor found windows notes by_study read_prompts",
}
"""The members and arguments that the Python reference only names.

Few programs need them, or the manual explains them as the columns of a table or the options of a command.
"""

BRIEF_SETTINGS = {
    "cnn-mamba": "history frozen_norm linear_probe motion_size probe_stride decoder",
    "probe": "linear_probe",
    "medivista-sam": "cross_branch prompt_rate checkpointing start",
    "unet": "channels full_resolution local_contrast",
    "vivim": "encoder_drop_path map_dropout decoder_dropout channel_dropout frames clip_maximum shuffle_frames "
    "clip_statistics temporal_stage start mixer",
    "echo-phantom": "fps",
    "gait-phantom": "setting",
    "augment": "sharpness sector skip_encoder",
    "optimizer": "decay",
    "split": "keep_shared",
}
"""The settings of which only the first sentence is shown, by component or section.

The rest tells how they work, or why.
"""

BRIEF_FUNCTIONS = ("medvid.predict",)
"""The functions of which only the first paragraph is shown, since a guide says the rest."""


def renew(page: str) -> str:
    """Return a page with all its generated parts as they should be."""
    return PART.sub(lambda part: f"{part[1]}\n\n{RENDERERS[part[2]](*part[3].split()).strip()}\n\n<!-- end -->", page)


def table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a Markdown table."""
    lines = [list(head), ["---" for _ in head], *map(list, rows)]
    return "\n".join(f"| {' | '.join(map(_escape, line))} |" for line in lines)


def _escape(cell: str) -> str:
    """Escape what would end a cell, or be taken for HTML."""
    parts = cell.replace("|", r"\|").split("`")
    return "`".join(part if number % 2 else re.sub("<(?!https)", "&lt;", part) for number, part in enumerate(parts))


def code(value: object) -> str:
    """Return a value as a span of code."""
    text = value if isinstance(value, str) else format_value(value)
    return f"`{text}`" if text else "empty"


def commands() -> dict[str, argparse.ArgumentParser]:
    """Return the parser of each sub-command."""
    return {name: build_command_parser(name) for name in find_commands()}


def options(*command: str) -> str:
    """Return the options of a sub-command. The usual ones, and those of `train` or `predict`, are only named."""
    name = " ".join(command)
    parsers = commands()
    rows = _list_options(parsers[name])
    references = []
    for other in () if name in _MAIN_COMMANDS else _MAIN_COMMANDS:
        shared = [row for row in _list_options(parsers[other]) if row in rows]
        if len(shared) > 1:
            rows = [row for row in rows if row not in shared]
            references.append(f"As for [{other}](#{other}): {', '.join(option for option, _ in shared)}.")
    usual = [row for row in rows if _USUAL_ARGUMENT.fullmatch(" ".join(row))]
    own = [row for row in rows if row not in usual]
    parts = [f"It takes {', '.join(option for option, _ in usual)}."] if usual else []
    if own:
        parts.append(table(_OPTION_COLUMNS, own))
    return "\n\n".join(parts + references)


def option_names(*command: str) -> str:
    """Return only the names of a sub-command's arguments, for commands that `--help` and a guide explain."""
    name = " ".join(command)
    arguments = ", ".join(option for option, _ in _list_options(commands()[name]))
    return f"Its `--help` explains {arguments}."


def _list_options(parser: argparse.ArgumentParser) -> list[tuple[str, str]]:
    """Return the name and the meaning of each argument, without the common options."""
    rows = []
    for action in parser._actions:
        if set(action.option_strings) & set(COMMON_OPTIONS):
            continue
        name = ", ".join(action.option_strings) or str(action.metavar or action.dest)
        if action.option_strings and action.nargs != 0:
            choices = "{" + ",".join(action.choices) + "}" if action.choices else action.dest.upper()
            name += f" {action.metavar or choices}"
        rows.append((f"`{name}`", action.help or ""))
    return rows


def common_options() -> str:
    """Return each of the common options, with the commands that take it."""
    parsers, users = commands(), defaultdict(list)
    for name, parser in parsers.items():
        for action in parser._actions:
            if set(action.option_strings) & set(COMMON_OPTIONS):
                users[code(", ".join(action.option_strings)), action.help].append(name)
    rows = [(*option, "all" if len(names) == len(parsers) else ", ".join(names)) for option, names in users.items()]
    return table(("option", "meaning", "commands"), rows)


def meanings(config_class: type) -> dict[str, str]:
    """Return what the docstrings of a class and its bases say of each attribute."""
    found: dict[str, str] = {}
    for cls in reversed(config_class.__mro__[:-1]):
        for section in Docstring(cls.__doc__ or "").parse("google", warnings=False):
            if isinstance(section, DocstringSectionAttributes):
                found |= {item.name: " ".join(item.description.split()) for item in section.value}
    return found


def key_rows(prefix: str, config_class: type) -> list[tuple[str, str, str, str]]:
    """Return key, type, default and meaning of every field of a configuration class."""
    about = meanings(config_class)
    rows = []
    for item in dataclasses.fields(config_class):
        default = item.default if item.default_factory is dataclasses.MISSING else item.default_factory()
        kind = item.type.__name__ if type(item.type) is type else str(item.type)  # tuple[int, …] keeps its parts
        kind = kind.replace(" | ", " or ").replace("None", "null").replace(", ...", ", …")
        rows.append((f"`{prefix}.{item.name}`", kind, code(default), about.get(item.name, "")))
    return rows


def keys(section: str) -> str:
    """Return every key of one of core's sections."""
    rows = key_rows(section, SECTIONS[section])
    shown = [(key, default, _shorten_meaning(section, key, meaning)) for key, _, default, meaning in rows]
    return table(_SETTING_COLUMNS, shown)


def _shorten_meaning(owner: str, key: str, meaning: str) -> str:
    """Return the first sentence of a setting's meaning if `BRIEF_SETTINGS` lists it, and otherwise all of it."""
    is_brief = key.strip("`").partition(".")[2] in BRIEF_SETTINGS.get(owner, "").split()
    return _SENTENCE_END.split(meaning)[0] if is_brief else meaning


def find(kind: str, name: str) -> Spec:
    """Return an installed spec."""
    return plugins.registry().find(kind, name).spec


def settings(kind: str, name: str, explained: Explained | None = None) -> str:
    """Return the settings of an installed component.

    `explained` gains the new rows. A setting with the type and meaning of an earlier row is only named, with its
    default if that differs.
    """
    explained = {} if explained is None else explained
    section = "preprocess" if kind == "preprocessor" else kind
    own, shared = [], defaultdict(list)
    for key, type_name, default, meaning in key_rows(section, resolve(find(kind, name).config)):
        first, first_default = explained.setdefault((key, type_name, meaning), (name, default))
        if first == name:
            own.append((key, default, _shorten_meaning(name, key, meaning)))
        else:
            shared[first].append(key if default == first_default else f"{key} (default {default})")
    parts = [table(_SETTING_COLUMNS, own)] if own else []
    parts += [f"As for [{other}](#{other}): {', '.join(same)}." for other, same in shared.items()]
    return "\n\n".join(parts) or "No settings."


def dataset_settings() -> str:
    """Return a section for every data set. The manifest comes first, because many others share its settings."""
    specs = sorted((entry.spec for entry in _list_ours("dataset")), key=lambda spec: spec.name != "manifest")
    explained: Explained = {}
    return "\n\n".join(
        f"## {spec.name}\n\n{_summary(spec)}\n\n{settings('dataset', spec.name, explained)}" for spec in specs
    )


def model_settings() -> str:
    """Return a section for every model, with its settings and any presets of its own."""
    explained: Explained = {}
    parts = []
    for name in (entry.spec.name for entry in _list_ours("model")):
        parts += [f"## {name}", settings("model", name, explained), presets(name)]
    return "\n\n".join(filter(None, parts))


def python_api() -> str:
    """Return the documentation of the names in `medvid` that programs use, and of the errors."""
    of_plugins = [path.rpartition(".")[2] for section in PLUGIN_TYPES.values() for path in section]
    names = [name for name in sorted(medvid.__all__, key=str.lower) if name not in (*of_plugins, "hookimpl")]
    error_names = sorted(name for name in vars(errors) if name.endswith("Error") and name != "NoMemoryError")
    names = [name for name in names if name not in error_names]
    paths = [f"medvid.{name}" for name in names]
    paths += [f"medvid_core.errors.{name}" for name in error_names]
    return describe_objects(paths)


def plugin_types(section: str) -> str:
    """Return one section of the types that plugins exchange with medvid."""
    types = PLUGIN_TYPES[section].items()
    return "\n\n".join(summarise_object(path, explained.split(), _list_internal(path)) for path, explained in types)


def hooks(*names: str) -> str:
    """Return an item for each of these hooks, which are named without their prefix."""
    items = []
    for name in names:
        hook = getattr(hookspecs, f"medvid_{name}")
        meaning = " ".join(hook.__doc__.replace("``", "`").split())
        items.append(f"- `{hook.__name__}({', '.join(inspect.signature(hook).parameters)})`: {meaning}")
    return "\n".join(items)


def describe_objects(paths: Iterable[str]) -> str:
    """Return a section for each dotted path, without the internal members."""
    sections = []
    for path in paths:
        only_named = NAMED_MEMBERS.get(path.rpartition(".")[2], "").split()
        sections.append(describe_object(path, _list_internal(path), only_named, is_brief=path in BRIEF_FUNCTIONS))
    return "\n\n".join(sections)


def _list_internal(path: str) -> list[str]:
    """Return the members of a class that the manual leaves out: the internal ones, and the card of every spec."""
    return [*INTERNAL_MEMBERS.get(path.rpartition(".")[2], "").split(), "card"]


def _list_ours(kind: str) -> list[plugins.RegistryEntry]:
    """Return what the packages of this repository offer; others that happen to be installed document themselves."""
    ours = {path.parent.name for path in ROOT.glob("plugins/*/medvid_*/plugin.py")} | {"medvid_core"}
    return [each for each in plugins.registry().provided[kind] if each.distribution.replace("-", "_") in ours]


def card(kind: str, name: str) -> str:
    """Return what a component is, where it comes from, and on what terms."""
    about = find(kind, name).card
    lines = [f"- **{label}:** {text}" for label, text in _list_facts(about)]
    return _ADDRESS.sub(r"<\g<0>>", "\n".join([about.summary, "", *lines]))


def cards(*models: str) -> str:
    """Return an item for each of these models, and then what all their cards have in common."""
    abouts = {name: find("model", name).card for name in models}
    facts = [_list_facts(about) for about in abouts.values()]
    shared = [fact for fact in facts[0] if all(fact in of_model for of_model in facts)]
    items = []
    for name, about in abouts.items():
        own = [f"{label}: {text}." for label, text in _list_facts(about) if (label, text) not in shared]
        items.append(" ".join([f"- `{name}`: {about.summary}", *own]))
    common = [f"{label} for all of these: {text}." for label, text in shared]
    return _ADDRESS.sub(r"<\g<0>>", "\n\n".join(["\n".join(items), " ".join(common)]))


def _list_facts(about: Card) -> list[tuple[str, str]]:
    """Return the label and the text of each entry of a card, apart from its summary, its weights and our licence."""
    return [
        (item.name.replace("_", " ").capitalize(), text)
        for item in dataclasses.fields(about)
        if item.name not in ("summary", "weights") and (text := getattr(about, item.name)) not in ("", OUR_LICENCE)
    ]


def methods(model: str, *names: str) -> str:
    """Return the settings of published methods, and how runs differ from them."""
    parts = []
    chosen = [each for each in plugins.registry().get(ModelSpec, model).methods if each.name in names]
    shared = [each for each in chosen[0].departures if chosen[1:] and all(each in one.departures for one in chosen)]
    for method in chosen:
        parts += [
            f"`train.method={method.name}` starts from `{method.network.weights}`, and sets {_spell(method.settings)}. "
            f"Runs differ from {method.source} in these ways:",
            _list_sentences([each for each in method.departures if each not in shared]),
        ]
    if shared:
        parts += ["For each of these methods:", _list_sentences(shared)]
    return "\n\n".join(parts)


def _list_sentences(sentences: list[str]) -> str:
    return "\n".join(f"- {each[0].upper()}{each[1:]}." for each in sentences)


def _spell(settings: Settings) -> str:
    return ", ".join(f"`{key}={format_value(value)}`" for key, value in settings.items())


def presets(name: str) -> str:
    """Return a sentence that names a model's presets besides the usual ones; empty if it has no others."""
    spec = find("model", name)
    assert isinstance(spec, ModelSpec)
    own = [code(title) for title in spec.presets if title not in ("tiny", "small", "full")]
    return f"It also has the preset{'s' if own[1:] else ''} {', '.join(own)}." if own else ""


def scan_backends() -> str:
    """Return every backend of the scan."""
    from medvid_scan import BACKENDS

    rows = [
        (
            f"`{name}`",
            backend.summary,
            ", ".join(kind for kind in backend.devices if kind != "meta") or "any",
            ", ".join(str(dtype).removeprefix("torch.") for dtype in backend.dtypes) or "any",
            f"`{backend.install}`" if backend.module != "torch" else "with PyTorch",
        )
        for name, backend in BACKENDS.items()
    ]
    return table(("backend", "what it is", "devices", "types", "install"), rows)


def _summary(spec: Spec) -> str:
    if spec.card.summary or not hasattr(spec, "build"):
        return spec.card.summary
    return (resolve(spec.build).__doc__ or "").partition("\n")[0]


def file(name: str, function: str = "") -> str:
    """Return a file of the plugin that ``medvid-run plugins new`` writes, or only one function of that file."""
    source = (TEMPLATE / name).read_text("utf-8")
    if function:
        (node,) = [each for each in ast.parse(source).body if getattr(each, "name", "") == function]
        source = "".join(source.splitlines(keepends=True)[node.lineno - 1 : node.end_lineno])
    language = "toml" if name.endswith(".toml") else "python"
    return f"```{language}\n# {name}\n{source}```"


RENDERERS: dict[str, Callable[..., str]] = {
    "options": options,
    "option-names": option_names,
    "common-options": common_options,
    "keys": keys,
    "settings": settings,
    "dataset-settings": dataset_settings,
    "types": plugin_types,
    "hooks": hooks,
    "card": card,
    "cards": cards,
    "methods": methods,
    "python-api": python_api,
    "model-settings": model_settings,
    "file": file,
    "scan-backends": scan_backends,
}

if __name__ == "__main__":
    for path in (ROOT / "docs").rglob("*.md"):
        if (renewed := renew(written := path.read_text("utf-8"))) != written:
            path.write_text(renewed, "utf-8", newline="\n")
            print(f"renewed {path.relative_to(ROOT)}")
