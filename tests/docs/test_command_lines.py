"""Every command line in the manual passes the real parser, and its settings can be composed."""

import argparse
import dataclasses
import functools
import re
import shlex
from collections.abc import Iterator
from unittest import mock

import pytest

from medvid.cli import main
from medvid.cli.parser import find_commands
from medvid.experiments.cv.grid import expand_grid
from medvid.settings.composition import resolve_config
from medvid.settings.parsing import parse_overrides
from medvid.settings.plan import Plan
from medvid.settings.run import SECTIONS
from medvid_core import plugins
from medvid_core.errors import MedvidError
from medvid_core.specs import resolve

KINDS = {"model": "model", "dataset": "dataset", "loss": "loss", "preprocess": "preprocessor"}
_START = re.compile(r"(?:^|[\s/\\])(?:medvid-run|-m medvid)(?= |$)")
_KEY = re.compile(rf"(?<![\w./-])({'|'.join([*SECTIONS, *KINDS])})\.([a-z_0-9]+)(?![\w.(-])")
# file endings, and model.medvid
_NO_SETTING = {"safetensors", "onnx", "mp4", "sbatch", "yaml", "txt", "py", "csv", "json", "medvid"}


def specs(section: str) -> list:
    return [entry.spec for entry in plugins.registry().provided[KINDS[section]]]


@functools.cache
def keys_of(config: str) -> set[str]:
    return {"name", "root", *(field.name for field in dataclasses.fields(resolve(config)))}


def command_lines(text) -> Iterator[tuple[list[str], bool]]:
    """Yield the words after each ``medvid-run``, and whether they stand in a code block."""
    lines = [(line, True) for block in text.blocks("bash") for line in block.replace("\\\n", " ").splitlines()]
    for line, in_block in [*lines, *((span, False) for span in text.spans())]:
        for command in line.partition(" #")[0].split("&&"):
            start = _START.search(command)
            if start and "$" not in command:  # the Slurm script is run by test_hosts.py
                yield shlex.split(command[start.end() :]), in_block


def parsed(words: list[str]) -> argparse.Namespace | None:
    """Return what the command would be run with; None after ``--help`` or ``--version``."""

    class ParsedError(Exception):
        pass

    def parse(words, real=main.parse):
        raise ParsedError(real(words))

    with mock.patch.object(main, "parse", parse), pytest.raises((ParsedError, SystemExit)) as ended:
        main.main(words)
    if ended.type is ParsedError:
        return ended.value.args[0]
    assert not ended.value.code, "the parser refuses it"
    return None


def fitting(section: str, given: dict) -> list:
    """Return the components that have all the settings given for a section."""
    keys = {key.partition(".")[2] for key in given if key.startswith(f"{section}.")}
    named = given.get(f"{section}.name")
    found = [spec for spec in specs(section) if named in (None, spec.name) and keys <= keys_of(spec.config)]
    assert found, f"no {section} fits {given}"
    return found


def check_settings(model: str | None, data: str | None, weights: str, settings: list[str]) -> None:
    """Compose the settings; where only a folder or a run tells the data set or the model, some must take them."""
    registry, given = plugins.registry(), parse_overrides(settings)
    spec = registry.find("model", model).spec if model else fitting("model", given)[0]
    listed = next((each for each in spec.card.weights if each.name == weights), None)
    if model and re.fullmatch(r"[a-z0-9-]+(\.\d[a-z0-9-]*)?", weights):  # neither a file nor a placeholder
        assert listed or weights == "random", f"{model} lists no weights {weights}"
    if not settings:
        return
    is_built_in = str(data).endswith("-phantom")
    if model and (data is None or is_built_in):
        layouts = [[]]
    else:
        layouts = [[f"dataset={each.name}"] for each in fitting("dataset", given) if each.can_read or not model]
    plan = Plan() if given.get("preset") == "auto" else None
    place = data if is_built_in else data and "FOLDER"
    refusals = []
    for layout in layouts:
        try:
            config = resolve_config(registry, spec.name, place, [*layout, *settings], None, listed, plan).config
        except MedvidError as error:
            refusals.append(error)
        else:
            assert set(config.metrics) <= {"auto", *registry.names("metric")}, "no such metric"
            return
    raise AssertionError(refusals[:1] or "no layout has these settings")


def check(words: list[str], in_block: bool = True) -> None:
    """Check one command line. A sentence may also just name a command, or end it with an ellipsis."""
    words = [word for word in words if word != "…"]
    if not in_block and (" ".join(words) in ("", "COMMAND --help", "data check", *find_commands())):
        return
    arguments = parsed(words)
    if arguments is None:
        return
    options = vars(arguments)
    settings = [word for word in options.get("settings", ()) if "=" in word]
    assert arguments.command == "compare" or settings == options.get("settings", []), "a word is no setting"
    model = "masked-autoencoder" if arguments.command == "pretrain" else options.get("model")
    model = None if arguments.command == "annotate" else model  # its --model is a run
    same, points = expand_grid(settings) if arguments.command == "cv" else (settings, [])
    for name in (options.get("models") or model or "").split(","):
        if not name.startswith("pulse"):  # the plugin of the guide, which test_write_a_plugin.py installs
            for more in [point.overrides for point in points] or [()]:
                known = name if name.islower() else None  # not a placeholder such as MODEL
                check_settings(known, options.get("data"), str(options.get("weights") or ""), [*same, *more])


def test_command_lines(text):
    faults = []
    for words, in_block in command_lines(text):
        try:
            check(words, in_block)
        except (AssertionError, MedvidError) as error:
            faults.append(f"medvid-run {shlex.join(words)}: {error}")
    assert not faults, "\n".join(faults)


def test_settings_named_in_sentences_exist(text):
    known = {section: {field.name for field in dataclasses.fields(config)} for section, config in SECTIONS.items()}
    known |= {section: {key for spec in specs(section) for key in keys_of(spec.config)} for section in KINDS}
    if text.path.name in ("CHANGELOG.md", "upgrading.md"):  # they tell of settings that were removed
        known["train"].add("published_network")
        known["augment"].add("backend")
    if text.path.name == "change-a-model.md":  # its example declares this setting
        known["model"].add("elu_alpha")
    named = [found for span in text.spans() for found in _KEY.findall(span)]
    assert [f"{section}.{key}" for section, key in named if key not in known[section] | _NO_SETTING] == []


def test_command_lines_are_found_in_blocks_tables_and_launchers(docs, tmp_path):
    (tmp_path / "page.md").write_text(
        "```bash\ncd a && uv run medvid-run cv \\\n  'b=[c]'  # d\ntorchrun -m medvid e\n```\n| `medvid-run\nf` |"
    )
    found = list(command_lines(docs.text(tmp_path / "page.md")))
    assert found == [(["cv", "b=[c]"], True), (["e"], True), (["f"], False)]


@pytest.mark.parametrize(
    "line",
    [
        "trian --model vivim",
        "predict RUN",
        "evaluate RUN --splits all",
        "evaluate RUN evaluate.at=elsewhere",
        "evaluate RUN metrics=[dize]",
        "--model vivin",
        "--model vivim --weights resnet19",
        "--model vivim model.head=tcn",
        "--model vivim --data FOLDER dataset.question=order",
        "cv --model vivim optimizer.lr=1e-3,-1",
    ],
)
def test_a_wrong_command_line_is_noticed(line):
    with pytest.raises((AssertionError, MedvidError)):
        check(line.split())
