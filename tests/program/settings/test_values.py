"""Settings as people type them: the right value, or a message that names the cause."""

from dataclasses import dataclass, field, replace

import pytest
from omegaconf import OmegaConf

from medvid.settings.config_file import read_config_file
from medvid.settings.parsing import parse_overrides
from medvid_core.config.model import get_implied_settings
from medvid_core.config.sections import build_section
from medvid_core.errors import ConfigError
from medvid_core.plugins import registry


@dataclass
class Knobs:
    count: int = 0
    rate: float = 0.0
    on: bool = False
    name: str = ""
    file: str | None = None
    limit: int | None = None
    size: int | str = 1
    scale: int | float = 1
    mode: bool | str = False
    sizes: tuple[int, ...] = ()
    pair: tuple[float, float] = (0.0, 0.0)
    names: tuple[str, ...] = ()
    words: list[str] = field(default_factory=list)


def value_of(word):
    ((key, value),) = parse_overrides([word]).items()
    return getattr(build_section(f"{__name__}:Knobs", "model", {key: value}), key)


@pytest.mark.parametrize(
    ("word", "value"),
    [
        ('size="4"', 4),
        ("size=04", 4),
        ("size=auto", "auto"),
        ('scale="4"', 4),
        ('scale="0.5"', 0.5),
        ("mode=no", False),
        ('mode="true"', True),
        ("mode=fast", "fast"),
        ("count=1e3", 1000),
        ("count=4.0", 4),
        ("count=1_000", 1000),
        ("count=0x10", 16),
        ('rate="1e-4"', 1e-4),
        ("rate=1E-4", 1e-4),
        ("rate=\u22120.5", -0.5),
        ("limit=None", None),
        ('limit="7"', 7),
        ('sizes=["1", 2.0]', (1, 2)),
        ("'sizes=[1,2]'", (1, 2)),
        ("names=[no,010,1:30,1e3,2_1,0x1F,null]", ("no", "010", "1:30", "1e3", "2_1", "0x1F", "null")),
        ("words=[true,1]", ["true", "1"]),
        ("name=Patient #", "Patient #"),
        (r"file=C:\new\table.csv", r"C:\new\table.csv"),
        (r'file="C:\\new"', r"C:\new"),
    ],
)
def test_a_value_is_read_as_the_type_of_its_setting(word, value):
    found = value_of(word)
    assert (found, type(found)) == (value, type(value))


@pytest.mark.parametrize(
    ("word", "cause"),
    [
        ("rate=0,001", "decimals take a point"),
        ("pair=[0,8,0,9]", "decimals with a point"),
        ("rate=5%", "Write a fraction"),
        ("count=2.5", "must be an integer"),
        ("on=2", "must be true or false"),
        ('sizes="[1,2]"', "Remove the quotes"),
        ("count=\u201c4\u201d", "typographic quotes"),
        ("names=[\u2018a\u2019,b]", "typographic quotes"),
        ("\u2018names=[a,b]\u2019", "typographic quotes"),
        (r'name="C:\new\temp"', "a backslash starts an escape"),
        (r'file="data\train"', "a backslash starts an escape"),
        (r'file="C:\Users\me"', "a backslash starts an escape"),
    ],
)
def test_a_refusal_names_the_cause(word, cause):
    with pytest.raises(ConfigError, match=cause):
        value_of(word)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_gives_typed_values_in_any_unicode_encoding(tmp_path, encoding):
    file = tmp_path / "c.yaml"
    text = 'train: {batch_size: "4", compile: "no"}\r\noptimizer: {lr_scale: {a: "0.1"}}\r\nstudy: {views: [Süd]}'
    file.write_bytes(text.encode(encoding))
    expected = {"train.batch_size": 4, "train.compile": False, "optimizer.lr_scale": {"a": 0.1}, "study.views": ["Süd"]}
    assert read_config_file(file) == expected


def test_omegaconf_would_rename_classes():
    word = "dataset.classes=[no,010,1.10]"
    assert parse_overrides([word]) == {"dataset.classes": ["no", "010", "1.10"]}
    assert OmegaConf.from_dotlist([word]).dataset.classes == [False, 8, 1.1]


def test_merged_words_stay_words(tmp_path):
    (tmp_path / "c.yaml").write_text("a: &shared {name: no}\nb: {<<: *shared}")
    assert read_config_file(tmp_path / "c.yaml") == {"a.name": "no", "b.name": "no"}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"seed: 1\ncache: a\nseed: 2", "Line 3 .*duplicate key seed"),
        (b"train.epochs: 1\ntrain: {epochs: 2}", "sets train.epochs twice, to 1 and to 2"),
        (b"train:\n\tepochs: 1", "not tabs"),
        (b"loss: dice\nloss.name: bce", "sets loss.name twice"),
        ("cache: Süd".encode("cp1252"), "as UTF-8"),
        ("train:\n\xa0\xa0epochs: 1".encode(), "no-break spaces"),
        (rb'dataset: {root: "D:\Patients"}', "a backslash starts an escape"),
    ],
)
def test_a_file_is_refused_with_the_cause(tmp_path, content, cause):
    (tmp_path / "c.yaml").write_bytes(content)
    with pytest.raises(ConfigError, match=cause):
        read_config_file(tmp_path / "c.yaml")


def test_a_model_draws_conclusions_from_typed_settings():
    spec = replace(registry().find("model", "unet").spec, config=f"{__name__}:Knobs", implies="builtins:dict")
    assert get_implied_settings(spec, {"model.on": "no", "model.count": "3"}) == {"model.on": False, "model.count": 3}
