"""YAML and JSON are plain data of limited size, and text in them stays text."""

import shlex
from dataclasses import dataclass
from pathlib import Path

import pytest

from medvid.experiments.cv.grid import expand_grid
from medvid.settings.composition import resolve_config
from medvid.settings.config_file import read_config_file
from medvid.settings.parsing import format_override, format_value, parse_overrides
from medvid.settings.stored import format_config, to_yaml
from medvid.settings.yaml import parse_yaml
from medvid_core import limits
from medvid_core.config.sections import build_section, build_typed_section
from medvid_core.errors import ConfigError, shell_quote
from medvid_core.io.json import parse_json
from medvid_core.plugins import registry
from medvid_standard.tools.checklist.write import read_study

NAMES = ["${oc.env:HOME}", "a${", "\\${b}", "???", "\\???", "<text 0>", "1e3", "null", "no", "2024-01-02", "=", "a: #b"]


def doubling(first: str, then: str, times: int) -> str:
    return f"a0: &a0 {first}\n" + "".join(f"a{n + 1}: &a{n + 1} {then.replace('@', f'*a{n}')}\n" for n in range(times))


@pytest.mark.parametrize("read", [read_config_file, read_study])
@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (doubling("[x]", "[@, @, @, @]", 20), "too many values"),
        (doubling("{x: 1}", "{<<: [@, @, @, @]}", 12), "too many values"),
        (doubling("x" * 20_000, "[@, @]", 10), "too many values"),
        (doubling("[x]", "[@]", 40), "nested too deeply"),
        ("a: " + "[" * 100_000, "nested too deeply"),
        ("a: &a {b: *a}", "contains itself"),
    ],
    ids=["aliases", "merges", "long text", "chain", "brackets", "loop"],
)
def test_a_file_past_a_limit_is_refused(tmp_path, read, text, cause):
    (tmp_path / "mine.yaml").write_text(text)
    with pytest.raises(ConfigError, match=cause):
        read(tmp_path / "mine.yaml")


@pytest.mark.parametrize("parse", [parse_json, parse_yaml])
def test_nesting_ends_at_the_limit(parse):
    text = "[" * limits.NESTING + "1" + "]" * limits.NESTING
    assert parse(text)
    with pytest.raises(Exception, match=f"the limit is {limits.NESTING} levels"):
        parse(f'{{"a": {text}}}')


def test_ordinary_aliases_work():
    found, _ = parse_yaml("a: &a {x: 1, y: [2]}\nb: {<<: *a, x: off}")
    assert found["b"] == {"x": "off", "y": [2]}


def test_a_grid_past_the_limit_is_refused():
    with pytest.raises(ConfigError, match="1,000,000,000,000 points"):
        expand_grid([f"model.k{n}=0,1,2,3,4,5,6,7,8,9" for n in range(12)])


def test_what_is_written_is_read_back():
    data = {"names": [*NAMES, "a\x85b\n", "\U0001fac0", ""], "rate": 1e-05, "scale": {"${a}": 0.5}, "none": None}
    assert parse_yaml(to_yaml(data))[0] == data
    assert parse_overrides([format_override("dataset.classes", data["names"])]) == {"dataset.classes": data["names"]}


@pytest.mark.parametrize("name", ["wall, inner", "Patient's #", "a: b", "[x]", "*a", "why?", "left ventricle", "C:/a"])
def test_a_printed_setting_can_be_pasted_into_a_shell(name):
    for value in (name, [name, "b"], {name: 0.5, "0": 1}):
        (word,) = shlex.split(shell_quote(f"value: {format_value(value)}"))
        assert parse_yaml(word)[0] == {"value": value}


def test_names_and_paths_survive_a_stored_configuration(tmp_path):
    root = tmp_path / "${oc.env:HOME}"
    root.mkdir()
    words = ["dataset=manifest", format_override("dataset.classes", NAMES), f"cache={root / 'new'}"]
    config = resolve_config(registry(), "cnn", str(root), words).config
    assert list(config.dataset.config.classes) == NAMES
    (tmp_path / "config.yaml").write_text(format_config(config), "utf-8")
    root.rmdir()
    assert resolve_config(registry(), config_file=tmp_path / "config.yaml").config == config


@pytest.mark.parametrize("text", ["//host/c$/data", "frames/f???.png"])
def test_a_path_keeps_the_signs_of_expressions(text):
    @dataclass(frozen=True)
    class Config:
        folder: Path = Path()

    assert build_typed_section(Config, "dataset", {"folder": (text, "given")}).folder == Path(text)


@pytest.mark.parametrize("setting", [{"frames": "${oc.env:HOME}"}, {"size": [8, "${a"]}, {"size": ["???", 8]}])
def test_a_stored_expression_is_no_number(setting):
    with pytest.raises(ConfigError, match=f"clip.{next(iter(setting))}=.* cannot be used: it must be"):
        build_section("medvid_core.config.settings:ClipConfig", "clip", setting)
