"""What commands show by default, on a terminal and elsewhere, and what the log of a run keeps."""

import io
import re
import signal
import subprocess
import sys
import warnings
from types import SimpleNamespace

import pytest
from PIL import Image

from medvid import OutputSpec, create_model, evaluate, predict
from medvid.settings.plan import Plan
from medvid.system.console import keep_log, open_console, wrap_line
from medvid.system.header import show_notes
from medvid.system.progress import Progress
from medvid.training.header import print_header, print_import_report
from medvid_core.plan import Choice
from medvid_core.remarks import Remark
from medvid_core.runs.stored import StoredRun
from medvid_medivista_sam.importer import SamReport
from medvid_scan import backends

DATA = ("dataset.cases=7", "dataset.frames=4", "dataset.size=[32,32]")
QUICK = ("--model", "unet", "preset=tiny", *DATA, "train.max_steps=2", "evaluate.overlays=0")


@pytest.fixture(autouse=True)
def quiet(monkeypatch, tmp_path):
    monkeypatch.delenv("MEDVID_VERBOSE")
    monkeypatch.chdir(tmp_path)


class Terminal(io.TextIOWrapper):
    def isatty(self):
        return True


@pytest.fixture
def on_terminal(medvid):
    """Run a command on a plain terminal with 80 columns and a code page of Windows, and return what it shows."""

    def run(*words):
        screen = Terminal(io.BytesIO(), "cp437", newline="\n", write_through=True)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TERM", "dumb")
            patch.setenv("COLUMNS", "80")
            patch.setattr(sys, "stdout", screen)
            patch.setattr(sys, "stderr", screen)
            medvid(*words)
        text = screen.buffer.getvalue().decode("cp437")
        if "--verbose" not in words:
            assert max(map(len, text.splitlines())) <= 80, text
            assert "\\u" not in text
        return text

    return run


@pytest.mark.slow
def test_training_ends_with_the_table_the_report_and_the_next_command(on_terminal):
    text = on_terminal(*QUICK, "split.test=0.45", "--out", "my run")
    run = StoredRun("my run")
    record = run.record
    best = max(record["baselines"].values(), key=lambda values: values["dice"])
    row = next(line for line in text.splitlines() if "(lv): Dice" in line).replace(" to ", " ")
    expected = [record["results"]["dice/lv"], *record["intervals"]["dice/lv"], best["dice/lv"]]
    assert [float(cell) for cell in row.split()[-4:]] == pytest.approx(expected, abs=1e-3)
    assert f"watch    {run.report}\n" in text
    assert "caution  The model does not beat this baseline.\n" in text
    assert text.rstrip().endswith(f'report   {run.report}\npredict  medvid-run predict "my run" VIDEO')
    for detail in ("test dice ", "validation dice ", "output   "):
        assert detail not in text
        assert detail in (run / "log.txt").read_text("utf-8")


@pytest.mark.slow
def test_the_log_goes_on_after_a_stop_and_scripts_keep_their_lines(medvid, capsys, monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        patch.setattr(Progress, "show_step", lambda _, step, loss: signal.raise_signal(signal.SIGINT))
        with pytest.raises(SystemExit):
            medvid(*QUICK, "train.max_steps=4", "--out", "run")
    medvid("--resume", "run")
    out, err = capsys.readouterr()
    assert not out
    assert "output   run\n" in err
    assert "validation dice" not in err
    assert err.count("chosen on a single patient") == 1  # not again after the stop
    assert re.search(r"\ntest dice [\d.]+; untrained [\d.]+; constant [\d.]+\n$", err)
    log = (tmp_path / "run" / "log.txt").read_text("utf-8")
    assert re.search("(?s)training unet.*Stopped at step.*resumes  at step.*validation dice.*test dice", log)
    assert [line for line in err.splitlines() if line.removeprefix("medvid-run: ") not in log] == []


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.posix
def test_two_processes_print_and_log_once(tmp_path):
    launch = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    words = [*launch, "--nproc-per-node=2", "-m", "medvid", *QUICK, "train.batch_size=2", "--out", "run"]
    done = subprocess.run(words, capture_output=True, encoding="utf-8", timeout=300)
    assert done.returncode == 0, done.stderr
    for text in (done.stderr, (tmp_path / "run" / "log.txt").read_text("utf-8")):
        assert [text.count(part) for part in ("training unet", "watch  ", "1 test case of", "test dice")] == [1] * 4


@pytest.mark.slow
def test_cross_validation_has_a_line_for_each_fold_and_one_table(on_terminal, tmp_path):
    text = on_terminal("cv", *QUICK, "--folds", "2", "--resamples", "100", "--out", "cv")
    assert [text.count(part) for part in ("test dice", "watch  ", "device  ", "medvid-run predict")] == [2, 2, 1, 1]
    assert re.search(r"7 cases of 7 patients +result +95 % interval +baseline\nDice .*\n.*lv", text)
    assert text.count("caution  The model does not beat this baseline") == 1
    assert "| ---" not in text
    assert "device  " in (tmp_path / "cv" / "fold1" / "log.txt").read_text("utf-8")


def test_evaluate_lists_all_metrics_for_scripts_and_on_request(medvid, on_terminal, tiny_run, capsys):
    words = ("evaluate", tiny_run, "evaluate.overlays=0", "--out")
    results = StoredRun(tiny_run).record["results"]
    line = f"dice/lv                      {results['dice/lv']:.4f}\n"
    medvid(*words, "piped")
    out = capsys.readouterr().out
    assert line in out
    assert [each.split()[0] for each in out.splitlines()] == list(results)
    assert line in on_terminal(*words, "verbose", "--verbose")
    text = on_terminal(*words, "brief")
    assert line not in text
    assert "(lv): Dice" in text
    assert text.endswith("evaluation.html\n")
    assert line in StoredRun("brief").path.joinpath("log.txt").read_text("utf-8")


def test_the_list_of_plugins_and_the_check_of_data_fit_a_terminal(on_terminal):
    brief, whole = on_terminal("plugins", "list"), on_terminal("plugins", "list", "--verbose")
    assert [name for name in re.findall(r"(?m)^  (\S+)", whole) if name not in brief] == []
    assert brief.count("\n") < whole.count("\n") / 3
    assert "7 of 7 patients" in on_terminal("data", "check", "echo-phantom", *DATA)


@pytest.mark.parametrize(("terms", "is_shown"), [("Apache-2.0", False), ("MIT, for research only", True), ("", True)])
def test_the_header_keeps_time_and_restrictions(tiny_run, capsys, terms, is_shown):
    plan = Plan((Choice("network", "a U-Net"), Choice("size", "48 x 48"), Choice("schedule", "about 9 min")))
    weights = {"name": "theirs", "terms": terms, "trained_on": ""}
    record = StoredRun(tiny_run).record | {"plan": plan.to_dict(), "weights": weights}
    capsys.readouterr()
    with open_console("train"):
        print_header(Progress(), record)
    text = capsys.readouterr().err
    assert re.findall(r"(?m)^plan +(.*)", text) == ["network: a U-Net", "schedule: about 9 min"]
    assert ("terms  " in text) == is_shown


@pytest.mark.parametrize("command", ["train", "cv"])
def test_a_methods_differences_are_counted_once_and_logged(tiny_run, capsys, tmp_path, command):
    method = {"source": "a paper", "differences": ["clip.frames=2 instead of 5", "no mirroring"]}
    record = StoredRun(tiny_run).record | {"method": method}
    capsys.readouterr()
    with open_console(command), keep_log(tmp_path):
        for _ in range(2):
            print_header(Progress(), record)
    text = capsys.readouterr().err
    assert text.count("follows  the method of a paper, with 2 differences, which the report lists\n") == 1
    assert "no mirroring" not in text
    assert "differs  no mirroring" in (tmp_path / "log.txt").read_text("utf-8")
    if command == "cv":
        labels = [line.split()[0] for line in text.splitlines()]
        assert labels == ["follows", "weights:", "predicts", "device", "watch", "watch"]


@pytest.mark.parametrize("fault", [None, "install a compiler"])
def test_the_header_says_if_the_scan_is_slow_or_no_walker_is_found(tiny_run, capsys, monkeypatch, fault):
    monkeypatch.setattr(backends, "explain_unavailability", {"triton": fault}.get)
    scan, plan = backends.choose_backend("auto", "cuda"), Plan((Choice("walker", "whole frames"),))
    record = {
        "scan": {"backend": scan.name, "reason": scan.reason, "is_routine": scan.is_routine},
        "plan": plan.to_dict(),
    }
    capsys.readouterr()
    with open_console("train"):
        print_header(Progress(), StoredRun(tiny_run).record | record)
    text = capsys.readouterr().err
    assert (fault in text) if fault else ("scan  " not in text)
    assert "whole frames" in text


@pytest.mark.parametrize(("num_notes", "num_shown"), [(0, 0), (1, 1), (4, 4), (5, 3)])
def test_warnings_and_the_first_notes_are_shown_and_each_once(capsys, tmp_path, num_notes, num_shown):
    texts = [f"step {number} was done" for number in range(num_notes)]
    notes = [Remark("note", text) for text in texts]
    leak = Remark("caution", "a leak", cases=("a",))
    with open_console("cv"), keep_log(tmp_path):
        show_notes(Progress(), ["add patients", *notes, leak, "add patients", *notes])
    shown = ["add patients", *texts[:num_shown], "a leak (1 case: a)"]
    if num_shown < num_notes:
        shown.append("The report and the log have 2 more notes.")
    assert capsys.readouterr().err.splitlines() == [f"note     {line}" for line in shown]
    log = (tmp_path / "log.txt").read_text("utf-8")
    assert all(text in log for text in texts)


def test_the_kind_of_a_line_decides_whether_it_is_repeated_and_not_its_words(capsys):
    with open_console("cv"):
        for _ in range(2):
            Progress().say("in any words", "once")
            Progress().say("plan     a message")
    assert capsys.readouterr().err.splitlines() == ["in any words", "plan     a message", "plan     a message"]


def test_an_import_shows_only_its_caveat(capsys):
    with open_console("train"):
        print_import_report(Progress(), SamReport(source="meta", initialised=("head",), caveat="SAM is unused."), True)
    assert capsys.readouterr().err == "Note: SAM is unused.\n"


def test_predict_says_its_lines_to_a_subclass_of_progress():
    said = []

    class Own(Progress):
        def say(self, line, kind="message", stdout=False):
            said.append(line)

    Image.new("RGB", (32, 32), "grey").save("a.gif")
    label = OutputSpec(name="label", task="classification", classes=("a", "b"))
    predict(create_model("cnn-mamba", outputs=[label], preset="tiny"), "a.gif", "out", video=False, progress=Own())
    assert any(line.startswith("scan ") for line in said)


def test_standard_output_need_only_write_and_flush(tiny_run, monkeypatch):
    written = []
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", SimpleNamespace(write=written.append, flush=lambda: None))
        evaluate(tiny_run, settings=["evaluate.overlays=0"], out="scores", verbose=True)
    assert "dice/lv " in "".join(written)


@pytest.mark.parametrize(("value", "shown"), [("1", "a detail\n"), ("0", ""), ("", "")])
def test_the_environment_can_ask_for_details(monkeypatch, capsys, value, shown):
    monkeypatch.setenv("MEDVID_VERBOSE", value)
    with open_console("train"):
        Progress().say("a detail", "detail")
    assert capsys.readouterr().err == shown


def test_the_log_outlasts_a_failing_disk_and_keeps_warnings_and_errors(tmp_path, recwarn):
    @keep_log(tmp_path / "run")
    def fail():
        Progress().say("心臓 \udcff \x1b[2J", "detail")
        (tmp_path / "run").mkdir()
        warnings.warn("mind this", stacklevel=1)
        raise ValueError("a bug")

    with pytest.raises(ValueError, match="a bug"):
        fail()
    log = (tmp_path / "run" / "log.txt").read_text("utf-8")
    assert re.search(r"(?s)心臓 \\udcff \\x1b\[2J.*warning  mind this.*Traceback.*ValueError: a bug", log)
    assert "mind this" in str(recwarn.pop(UserWarning).message)


def test_prose_is_wrapped_but_commands_and_paths_are_not():
    assert wrap_line("note     one two three four", 22) == "note     one two three\n         four"
    assert wrap_line("  one two three", 10) == "  one two\n    three"
    for line in (
        'predict  medvid-run predict "my long run" VIDEO',
        "watch    my long run/report.html",
        "page     a b/c d/e.html",
        'note     "dataset.classes=[left ventricle,left atrium]"',
        "note     'dataset.classes=[a\t$b,Jane'\"'\"'s own class]'",
        "needs    /bin/python -m pip install timm monai",
    ):
        assert wrap_line(line, 22) == line
