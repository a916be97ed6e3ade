"""The output of ``--print-config``: a summary of what was chosen and why or, with ``--verbose``, every setting.

``--config`` reads both forms, and gives the same run. The summary has several settings on a line::

    ## the plan
    # clips: 2 frames at stride 1: videos have 16 frames at 20 fps
    clip.frames=2  clip.per_case=8
"""

import textwrap
from collections.abc import Iterable, Mapping

from medvid.settings.config_file import SETTING_SEPARATOR
from medvid.settings.method import describe_method, summarise_method
from medvid.settings.origins import COMMAND_LINE, DEFAULT, Origin, OriginKind
from medvid.settings.parsing import format_value
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import TOP_LEVEL
from medvid.system.console import open_console
from medvid_core.errors import shell_quote

_LINE_WIDTH = 120
_SELECTION_KEYS = ("model.name", "dataset.name", "dataset.root", "preset")
_REQUIRED_KEYS = (*_SELECTION_KEYS, *TOP_LEVEL, "clip.balance_positions", "split.keep_folders")
"""The keys that a summary states even at their defaults.

The top-level keys tell ``--config`` that the file repeats a run. In such a file, the last two have other defaults.
"""


def explain_settings(resolved: ResolvedConfig) -> str:
    """Return the text of ``--print-config``."""
    with open_console("train") as printer:
        blocks = _list_all_settings(resolved) if printer.verbose else _summarise_settings(resolved)
        separator = "\n#\n" if printer.verbose else "\n"
    return separator.join("\n".join([f"## {title}", *lines]) for title, lines in blocks.items() if lines)


def _list_all_settings(resolved: ResolvedConfig) -> dict[str, list[str]]:
    """Return blocks of lines by title, with a line for each setting and its origin."""
    origins = resolved.origins
    lines = {key: _format_with_origin(resolved, key, value) for key, value in resolved.settings.items()}
    user_keys = dict.fromkeys([*_SELECTION_KEYS, *(key for key in lines if origins[key] == COMMAND_LINE)])
    other_keys = [key for key in lines if key not in user_keys]
    choices = resolved.plan.choices if resolved.plan else ()
    method = describe_method(resolved)
    method_lines = []
    if method is not None:
        method_lines = [f"# {summarise_method(method)}", *(f"# - {text}" for text in method["differences"])]
    return {
        "what you have chosen": [lines[key] for key in user_keys],
        "the plan": [*(f"# {choice.topic}: {choice.reason}" for choice in choices), *_advise_on_weights(resolved)],
        "the published method": method_lines,
        "what was chosen for you": [lines[key] for key in other_keys if origins[key] != DEFAULT],
        "defaults": [lines[key] for key in other_keys if origins[key] == DEFAULT],
    }


def _summarise_settings(resolved: ResolvedConfig) -> dict[str, list[str]]:
    """Return blocks of lines by title, without the defaults that ``--config`` restores by itself."""
    user_settings = {}
    settings_by_origin: dict[Origin, dict[str, object]] = {}
    for key, value in resolved.settings.items():
        origin = resolved.origins[key]
        # If a plan has discarded the recipe's settings of the loss, they would return in place of omitted defaults.
        is_required = key in _REQUIRED_KEYS or key.startswith("loss.")
        if origin.is_from_user:
            user_settings[key] = value
        elif origin != DEFAULT or is_required:
            settings_by_origin.setdefault(origin, {})[key] = value

    plan_lines = []
    for choice in resolved.plan.choices if resolved.plan else ():
        planned_settings = settings_by_origin.pop(Origin(OriginKind.PLAN, (choice.topic,)), {})
        plan_lines += _wrap_comment(f"{choice.topic}: {choice.reason}")
        plan_lines += _pack_settings(resolved, planned_settings)

    default_settings = settings_by_origin.pop(DEFAULT, {})
    defaults_title = f"some defaults; --verbose shows all {len(resolved.origins)} settings"
    automatic_lines = []
    for origin, settings in settings_by_origin.items():
        automatic_lines += [f"# {origin}", *_pack_settings(resolved, settings)]
    return {
        "what you have chosen": _pack_settings(resolved, user_settings),
        "the plan": [*plan_lines, *_advise_on_weights(resolved)],
        "the published method": _summarise_differences(resolved),
        "what was chosen for you": automatic_lines,
        defaults_title: _pack_settings(resolved, default_settings),
    }


def _advise_on_weights(resolved: ResolvedConfig) -> list[str]:
    if resolved.plan is None or not resolved.plan.weights:
        return []
    return [f"# weights: with --config, add --weights {shell_quote(resolved.plan.weights)}"]


def _summarise_differences(resolved: ResolvedConfig) -> list[str]:
    """Return the differences from a published method, except the planned values, which the summary already has."""
    method = describe_method(resolved)
    if method is None:
        return []
    planned_prefixes = tuple(f"{key}=" for key, origin in resolved.origins.items() if origin.kind is OriginKind.PLAN)
    differences = [text for text in method["without_origins"] if not text.startswith(planned_prefixes)]
    heading = summarise_method(method)
    if num_planned := len(method["without_origins"]) - len(differences):
        heading += f"; the plan makes {num_planned}, and --verbose gives the published values"
    return _wrap_comment(heading) + [line for text in differences for line in _wrap_comment(f"- {text}")]


def _format_with_origin(resolved: ResolvedConfig, key: str, value: object) -> str:
    return f"{f'{key}={format_value(value)}':<40}  # {resolved.origins[key]}"


def _pack_settings(resolved: ResolvedConfig, settings: Mapping[str, object]) -> list[str]:
    """Return lines of several settings each. A value that `read_config_file` could not separate gets its own line."""
    packable = []
    single_lines = []
    for key, value in settings.items():
        text = f"{key}={format_value(value)}"
        if "#" in text or SETTING_SEPARATOR in text:
            single_lines.append(_format_with_origin(resolved, key, value))
        else:
            packable.append(text)
    return [*_join_settings(packable), *single_lines]


def _join_settings(texts: Iterable[str]) -> list[str]:
    """Join ``key=value`` texts into lines that fit the screen. A longer text is not broken."""
    lines: list[str] = []
    for text in texts:
        if lines and len(lines[-1] + SETTING_SEPARATOR + text) <= _LINE_WIDTH:
            lines[-1] += SETTING_SEPARATOR + text
        else:
            lines.append(text)
    return lines


def _wrap_comment(text: str) -> list[str]:
    return textwrap.wrap(
        text, _LINE_WIDTH, initial_indent="# ", subsequent_indent="#   ", break_long_words=False, break_on_hyphens=False
    )
