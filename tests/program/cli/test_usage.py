"""The list of commands, and the mistakes that a new user makes first."""

import os
import re
import shlex
from pathlib import Path

import pytest

from medvid.cli.parser import COMMAND_GROUPS, find_commands
from medvid_core import plugins
from medvid_core.plugins import RegistryEntry
from medvid_core.remedies import advise_on_path
from medvid_core.specs import Card, CommandSpec


def groups_in_help(medvid, capsys, *words):
    with pytest.raises(SystemExit, match="0"):
        medvid(*words)
    blocks = [block.splitlines() for block in capsys.readouterr().out.split("\n\n")[2:-2]]
    return {head: [re.split(" {2,}", line.strip())[0] for line in lines] for head, *lines in blocks}


@pytest.mark.parametrize("words", [(), ("--help",), ("help",)])
def test_help_lists_every_command_once_by_job(medvid, capsys, words):
    groups = groups_in_help(medvid, capsys, *words)
    assert next(iter(groups.items())) == ("train and use a model:", ["train", "predict", "evaluate", "report"])
    assert sorted(name for names in groups.values() for name in names) == sorted(find_commands())
    ours = {each.spec.name for each in plugins.registry().provided["command"] if each.spec.card.code_license}
    assert ours <= {name for names in COMMAND_GROUPS.values() for name in names}


def test_help_lists_the_commands_of_others_and_none_that_is_missing(medvid, capsys, monkeypatch):
    specs = [CommandSpec(name=name, module="absent", card=Card(summary="100% ours")) for name in ("tidy", "data fix")]
    monkeypatch.setitem(plugins.registry().provided, "command", [RegistryEntry("acme", "1", spec) for spec in specs])
    assert groups_in_help(medvid, capsys) == {
        "train and use a model:": ["train", "predict", "evaluate"],
        "prepare data:": ["data fix"],
        "obtain weights:": ["import"],
        "check the installation:": ["plugins"],
        "from other plugins:": ["tidy"],
    }


def test_the_command_of_a_plugin_may_have_subcommands(medvid, capsys, monkeypatch, tmp_path):
    (tmp_path / "acme_tidy.py").write_text(
        "def add_arguments(parser):\n"
        "    parser.add_subparsers(dest='action').add_parser('list').add_argument('folder')\n"
        "def run(arguments):\n"
        "    print(arguments.action, arguments.folder)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    spec = CommandSpec(name="tidy", module="acme_tidy")
    monkeypatch.setitem(plugins.registry().provided, "command", [RegistryEntry("acme", "1", spec)])
    medvid("tidy", "list", "runs")
    assert capsys.readouterr().out == "list runs\n"


MISTAKES = {  # what was typed → how the message begins, and its advice
    "train": ("No model is named.", "--model NAME"),
    "train unet": ("'unet' is not a setting.", "key=value"),
    "--model": ("argument --model: expected one argument", ""),
    "U --epochs 3": ("unrecognized arguments: --epochs", ""),
    "U --data a --data b": ("--data is given twice.", "list their clips in one table"),
    "U device=cpu": ("Unknown key 'device'", "--device cpu"),
    "U learning_rate=1": ("Unknown key 'learning_rate'", "Did you mean 'optimizer.lr'?"),
    "U trian.epochs=3": ("Unknown key 'trian.epochs'", "Did you mean 'train.epochs'?"),
    "U model.foo=3": ("Unknown key 'model.foo'", "After 'model.', write one of channels, "),
    "U foo=3": ("Unknown key 'foo'", "medvid-run train --print-config"),
    "U train.epochs = 3": ("'train.epochs' is not a setting.", "without spaces"),
    "U clip.size=[64, 64]": ("'clip.size=[64,' cannot be read", "Check brackets and quotes"),
    "U clip.size=64": ("clip.size=64 (command line) cannot be used", "it must be a list of 2 in brackets"),
    "U train.epochs=ten": ("train.epochs='ten' (command line) cannot be used", "it must be an integer."),
    "U preset=tinny": ("Model 'unet' has no preset", "Did you mean 'tiny'?"),
    "U loss=dise": ("No loss is called", "Did you mean 'dice'?"),
    "U --data my clips": ("'clips' is not a setting.", "a path with spaces in quotes"),
    "U --data clisp": ("There is no folder", "Did you mean clips?"),
    "U --data 'clips\"'": ("There is no folder", "Did you mean clips?"),
    "U --data nowhere": ("There is no folder", "Check the path"),
    "U --data empty": ("empty is empty.", "Give the folder"),
    "U --data clips": ("No data set knows", "List your videos in a manifest.csv"),
    "U --data clips/a.mp4": ("No data set knows", "Give a folder of annotated videos"),
    "U --data a.zip": ("No data set knows", "Unpack the archive"),
    "U --config bad.yaml": ("Line 2 of bad.yaml cannot be read", ""),
    "U --config clips": ("clips is a folder.", "Give a YAML file"),
    "U --weights nothing.pt": ("The weights file", "medvid-run plugins weights"),
    "U --out runs/first": ("runs/first already holds a run.", "Choose another --out"),
    "U --out a.zip": ("a.zip is a file", "Choose another --out"),
    "--resume runs/frist": ("There is no runs/frist", "Did you mean runs/first?"),
    "predict runs/first": ("the following arguments are required: PATH", ""),
    "predict unet clips": ("There is no run", "Give a run directory"),
    "predict runs clips": ("runs holds no model", "Give a run directory"),
    "predict clips/a.mp4 runs/first": ("clips/a.mp4 is not a model", "Give a run directory"),
    "predict a.pth clips": ("a.pth is not a model", "medvid-run import a.pth"),
    "evaluate runs/first --split tset": ("argument --split: invalid choice: 'tset'", "maybe you meant 'test'?"),
    "report runs/first/run.json": ("runs/first/run.json is not a run", "Give the run directory, runs/first."),
}


@pytest.fixture
def desk(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in ("empty", "clips", "my clips", "runs/first"):
        Path(folder).mkdir(parents=True)
    for file in ("clips/a.mp4", "a.zip", "a.pth", "runs/first/run.json"):
        Path(file).write_text("{}")
    Path("bad.yaml").write_text("train:\n  epochs: [1\n")


@pytest.mark.usefixtures("desk")
@pytest.mark.parametrize("typed", MISTAKES)
def test_an_error_is_one_short_line_that_names_the_fault_and_then_what_to_do(refused, typed):
    message = refused(*shlex.split(re.sub("^U", "--model unet", typed)))
    fault, advice = MISTAKES[typed]
    assert re.match(f"{re.escape(fault)}.*{re.escape(advice)}", message.replace(os.sep, "/")), message
    assert "\n" not in message
    assert len(message.replace(str(Path.cwd()), "")) < 200


@pytest.mark.skipif(os.name == "nt", reason="there, these are ordinary paths")
@pytest.mark.usefixtures("desk")
def test_paths_written_for_windows(assert_mentions, monkeypatch):
    monkeypatch.setenv("HOME", str(Path.cwd()))
    assert advise_on_path(r".\runs\first", "") == "Did you mean ./runs/first?"
    assert advise_on_path(r"~\clips", "") == f"Did you mean {Path.cwd()}/clips?"
    assert_mentions(advise_on_path(r"Q:\nobody\data", ""), "not of Windows")
    assert_mentions(advise_on_path("Q:nobodydata", ""), "/ in place of \\", "shell")
