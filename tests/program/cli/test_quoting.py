"""A printed command is handed on unchanged by the user's shell, and its settings by medvid."""

import ast
import json
import random
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from medvid.settings.parsing import format_value, parse_overrides, quote_setting
from medvid_core import errors
from medvid_core.caller import address_python_caller
from medvid_core.errors import shell_quote
from medvid_core.runs.stored import StoredRun

PARTS = [*" !\"#$%&'()*+,-./:;<=>?@[\\]^_`{|}~\t", *"ab7é患’“", "$HOME", "%PATH%", "$(echo x)", "${a}", "\\\\", ": "]
NAMES = ["007", "no", "1e3", "1.0e+3", "-.inf", "1.10", "null", "~", "", " a", "a ", "- a", "ab\tc\n", "a\x85", "#${a}"]
ROOT = Path(__file__).parents[3]
OWN_WORDS = {"command", "name", "num_patients", "other", "setting", "split", "pooling['pool']"}
"""What stands in commands without a call: numbers, medvid's own words, and words that were quoted before."""
ECHO = "import json, sys; print(json.dumps(sys.argv[1:]))"


def draw_words(count, parts=PARTS):
    generator = random.Random(0)
    return ["".join(generator.choices(parts, k=generator.randint(1, 6))) for _ in range(count)]


@pytest.fixture
def on_windows(monkeypatch):
    monkeypatch.setattr(errors, "sys", SimpleNamespace(platform="win32"))


def split_as_on_windows(line):
    """Return the arguments of a program, by Microsoft's "Parsing C command-line arguments"."""
    words = [""]
    is_quoted = False
    pieces = re.findall(r'\\*"|\\+|.', line, re.DOTALL)
    while pieces:
        piece = pieces.pop(0)
        if piece in " \t" and not is_quoted:
            words.append("")
        elif not piece.endswith('"'):
            words[-1] += piece
        else:
            words[-1] += "\\" * (piece.count("\\") // 2)
            if piece.count("\\") % 2:
                words[-1] += '"'
            elif is_quoted and pieces[:1] == ['"']:
                words[-1] += pieces.pop(0)
            else:
                is_quoted = not is_quoted
    return words


@pytest.mark.skipif(sys.platform == "win32", reason="words are quoted for Windows")
@pytest.mark.parametrize("shell", ["sh", "bash", "bash -i", "zsh", "zsh -f -i -o extendedglob"])
def test_a_posix_shell_hands_on_every_word(shell, tmp_path):
    if not shutil.which(shell.split()[0]):
        pytest.skip(f"{shell} is not installed")
    parts = [part for part in PARTS if part != "\t" or "-i" not in shell]  # at a prompt, a tab completes a word
    words = [*draw_words(1500, parts), "", "=ls", "a=~", "~root", "a[b]", "{a,b}", "a\nb"]
    (tmp_path / "ab").touch()  # for a wildcard to find
    line = " ".join(map(shell_quote, [sys.executable, "-c", ECHO, *words]))
    done = subprocess.run(
        shell.split(),
        input=f"{line}\n",
        cwd=tmp_path,
        env={"HOME": str(tmp_path), "PATH": "/usr/bin:/bin", "PYTHONUTF8": "1"},
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        start_new_session=True,  # an interactive shell must not take the terminal
    )
    assert json.loads(done.stdout) == words


def test_cmd_hands_on_every_word(on_windows):
    words = draw_words(3000, [part for part in PARTS if part not in "`“"])
    line = " ".join(map(shell_quote, words))
    assert split_as_on_windows(line) == words
    assert not re.search(r'[&|<>^()"]', re.sub(r'"[^"]*"', "", line))  # cmd.exe acts on these outside of quotes
    assert not re.search(r"%\w+%", line)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pwsh"), reason="PowerShell is not installed")
def test_powershell_hands_on_every_word(on_windows, tmp_path):
    drawn = draw_words(1000, [part for part in PARTS if part not in '"*?[]~'])  # outside Windows, it expands wildcards
    words = [f"a{word}" for word in drawn] + [word for word in drawn if not re.search(r"^-|[$%]|\\$", word)]
    words += ['say "a"', "$a", "$(echo x)", "%PATH%", r"\\server\c$\a b", "a=[b,c]"]
    script = tmp_path / "echo.ps1"
    script.write_text("& " + " ".join(map(shell_quote, [sys.executable, "-c", ECHO, *words])), "utf-8-sig")
    assert json.loads(subprocess.check_output(["pwsh", "-NoProfile", "-File", script])) == words


@pytest.mark.parametrize(
    ("word", "printed"),
    [
        (r"C:\runs\Größe-1", r"C:\runs\Größe-1"),
        (r"C:\R&D\Jane's (2)", '"C:\\R&D\\Jane\'s (2)"'),
        ("50% done", '"50% done"'),
        (r"D:\budget$2026", r'D:\budget$"2026"'),
    ],
)
def test_usual_words_stay_readable_on_windows(on_windows, word, printed):
    assert shell_quote(word) == printed


def test_the_standard_library_would_leave_words_to_the_shells_of_windows(on_windows):
    words = [r"C:\R&D", "budget$2026", "metrics=[a,b]"]
    assert subprocess.list2cmdline(words).split() == words
    assert all('"' in shell_quote(word) for word in words)


@pytest.mark.skipif(sys.platform == "win32", reason="words are quoted for Windows")
def test_a_command_that_was_printed_elsewhere_works_on_windows_unlike_that_of_shlex():
    words = ["my run", "metrics=[a,b]"]
    assert split_as_on_windows(" ".join(map(shell_quote, words))) == words
    assert split_as_on_windows(shlex.join(words)) == ["'my", "run'", "'metrics=[a,b]'"]


def test_a_path_does_not_become_an_option():
    assert shell_quote(Path("./-run")) == "./-run"
    assert shell_quote("--out") == "--out"


def test_medvid_reads_a_printed_value_back():
    for name in [*NAMES, *draw_words(600, [part for part in PARTS if part not in "’“\t"])]:
        read = parse_overrides([f"model.one={format_value(name)}", f"model.two={format_value([name, name])}"])
        assert [str(each) for each in (read["model.one"], *read["model.two"])] == [name] * 3  # 7 is a number until then


@pytest.mark.skipif(sys.platform == "win32", reason="words are quoted for Windows")
def test_a_setting_passes_the_shell_and_medvid():
    names = ["wall, inner", "Patient's #", "$5", "null", "007"]
    assert parse_overrides(shlex.split(quote_setting("dataset.classes", names))) == {"dataset.classes": names}


def find_unquoted(source):
    """Yield what an f-string puts into a command, or into the list of a setting that it advises, without quoting it."""
    for node in ast.walk(ast.parse(source)):
        before = ""
        for part in node.values if isinstance(node, ast.JoinedStr) else ():
            if isinstance(part, ast.Constant):
                before += part.value
                continue
            expression = ast.unparse(part.value)
            in_command = re.search(r"medvid-run( (?!\S*[.,;:] )\S+)* \S*$", before)
            in_list = re.search(r"\b([Ss]et|[Aa]dd) [\w.]+=\[$", before)
            is_safe = re.fullmatch(r"(shell_quote|quote_setting)\(.*|(\w+\.)?[A-Z_]+", expression)
            if (in_command or in_list) and not is_safe:
                yield expression
            before += "word"


def test_an_unquoted_word_is_found():
    source = """f"Set a.b=[{one}]. Type: medvid-run predict {shell_quote(run)} --out {two}. See {log}" """
    assert list(find_unquoted(source)) == ["one", "two"]


@pytest.mark.slow
def test_no_command_holds_an_unquoted_word():
    sources = [path for pattern in ("medvid*/**/*.py", "plugins/*/medvid_*/**/*.py") for path in ROOT.glob(pattern)]
    assert sources
    for path in sources:
        if re.search(r"medvid-run |=\[", source := path.read_text("utf-8")):
            assert set(find_unquoted(source)) <= OWN_WORDS, f"use shell_quote or quote_setting in {path}"


@pytest.mark.parametrize("run", ["a b", "Jane's $5", "a"])
def test_python_is_told_the_folder_and_not_its_quotes(run):
    with address_python_caller():
        assert StoredRun(run).resume_hint == f"medvid.train(resume={run!r})"
