"""The key is made once, kept private and never replaced."""

import hashlib
import json
import os
import re
import subprocess
import sys
from dataclasses import replace

import pytest

from medvid.cohort import pseudonyms, recognition
from medvid.cohort.contents import CaseContent
from medvid.cohort.memory import CaseMemory
from medvid.cohort.pseudonymisation import pseudonymise_index
from medvid.cohort.pseudonyms import get_key_path, key_fingerprint, pseudonym
from medvid.cohort.recognition import recognise_patients
from medvid.cohort.splits.assignment import split_cases
from medvid.experiments.cv.make_folds import make_folds
from medvid.settings.split import SplitConfig
from medvid_core.data.cases import Case, Index, Source
from medvid_core.errors import ConfigError


def remember(cases, clips):
    return CaseMemory.from_dict(json.loads("".join(CaseMemory.stream_json(cases, clips))))


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in ("MEDVID_KEY_FILE", "XDG_CONFIG_HOME", "APPDATA"):
        monkeypatch.delenv(name, raising=False)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    return tmp_path / "home"


def test_values_follow_rfc_2104(change_key):
    def by_hand(message):
        inner, outer = (bytes(byte ^ pad for byte in b"\xc3" * 32 + bytes(32)) for pad in (0x36, 0x5C))
        return hashlib.sha256(outer + hashlib.sha256(inner + message).digest()).hexdigest()

    change_key("c3")
    assert pseudonym("patient", " 007aB ") == by_hand(b"patient\x00007aB")[:16]
    assert key_fingerprint() == by_hand(b"fingerprint")[:8]
    assert pseudonym("study", " ") == ""


@pytest.mark.parametrize(
    ("system", "folder"),
    [("linux", ".config"), ("darwin", "Library/Application Support"), ("win32", "AppData/Roaming")],
)
def test_place(home, monkeypatch, system, folder):
    monkeypatch.setenv("XDG_CONFIG_HOME", "relative")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", system)
        found = get_key_path()
    assert found == home / folder / "medvid" / "key"


def test_processes_that_start_together_share_one_key(home):
    code = "from medvid.cohort.pseudonyms import *; print(flush=True); input(); print(key_fingerprint())"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    racers = [subprocess.Popen([sys.executable, "-c", code], text=True, **pipes) for _ in range(4)]
    for racer in racers:
        racer.stdout.readline()
    for racer in racers:
        print(file=racer.stdin, flush=True)
    said = [racer.communicate() for racer in racers]
    assert {out.strip() for out, _ in said} == {key_fingerprint()}
    assert sum("back it up" in err for _, err in said) == 1
    assert os.name == "nt" or get_key_path().stat().st_mode & 0o777 == 0o600


def test_the_loser_of_the_race_waits_for_the_winner(home, monkeypatch):
    get_key_path().parent.mkdir(parents=True)
    get_key_path().touch()
    monkeypatch.setattr(pseudonyms.os.path, "lexists", lambda _: False)
    monkeypatch.setattr(
        pseudonyms.time, "sleep", lambda _: get_key_path().write_bytes(b"\xef\xbb\xbf" + b"AB" * 32 + b"\r\n")
    )
    assert pseudonyms._load_key(get_key_path()) == b"\xab" * 32


def test_a_damaged_key_is_not_replaced(home):
    get_key_path().parent.mkdir(parents=True)
    get_key_path().write_text("abc")
    with pytest.raises(ConfigError, match=r"is damaged.*move it away"):
        key_fingerprint()
    assert get_key_path().rename(home / "old").read_text("utf-8") == "abc"
    assert key_fingerprint()


def cases(*patients):
    streams = {"video": Source(reader="video", paths=("a",))}
    return [Case(case_id=f"c{k}", group_id=name, frames=1, streams=streams) for k, name in enumerate(patients)]


def find_namesakes(memory, others):
    return recognise_patients(memory, others, ["c0"], False, None).suspected


def test_a_home_that_cannot_be_written(home, monkeypatch):
    home.touch()  # permissions do not stop root
    memory = remember(cases("ann", "bob", "ann"), {})
    assert [each.patient for each in memory.cases.values()] == ["#0", "#1", "#0"]
    assert "without a pseudonym key" in memory.describe_key_mismatch([])[0]
    with pytest.raises(ConfigError, match="Set MEDVID_KEY_FILE"):
        pseudonym("patient", "ann")
    monkeypatch.setenv("MEDVID_KEY_FILE", str(home.with_name("elsewhere") / "key"))
    assert pseudonym("patient", "ann")


def test_a_run_alone_does_not_confirm_a_guessed_id(change_key):
    memory, guess = remember(cases("ann"), {}).to_dict(), cases("bob", "ann")
    assert find_namesakes(CaseMemory.from_dict(memory), guess) == {"c1"}
    change_key()
    for claimed in (memory["key"], key_fingerprint(), None):
        assert not find_namesakes(CaseMemory.from_dict(memory | {"key": claimed}), guess)


def list_patients(named):
    """Return 12 patients with two videos each, of which every fifth has no fingerprint."""
    return tuple(
        Case(
            case_id=f"Doe{'abcdefghijkl'[n // 2]}x_{n}" if named == "case_id" else f"clip{n}",
            group_id=f"Doe{'abcdefghijkl'[n // 2]}x",
            frames=1,
            streams={"video": Source(reader="video", paths=(f"{n}.mp4",))},
            metadata={"surname": f"Doe{'abcdefghijkl'[n // 2]}x", "row": str(n)},
            recording=hashlib.sha256(bytes([n])).hexdigest() if n % 5 and n > 5 else "",
        )
        for n in range(24)
    )


def list_divisions(cases, group="patient"):
    """Return the rows in each split and in each fold, for several seeds."""
    rows = {case.case_id: case.metadata["row"] for case in cases}
    divisions = []
    for seed in range(3):
        config = SplitConfig(seed=seed, group=group)
        divisions += [[rows[case.case_id] for case in split] for split in split_cases(cases, config).values()]
        folds = make_folds(cases, (), [CaseContent(frozenset())] * len(cases), 3, config)
        divisions += [[rows[case_id] for case_id in fold] for fold in (*folds.test, *folds.val)]
    return divisions


@pytest.mark.parametrize("group", ["patient", "none"])
@pytest.mark.parametrize("named", ["case_id", "group_id"])
def test_splits_and_folds_of_concealed_videos_do_not_depend_on_the_key(change_key, tmp_path, named, group):
    index = Index(cases=list_patients(named), outputs=())
    mine = pseudonymise_index(index, tmp_path).cases
    change_key()
    theirs = pseudonymise_index(index, tmp_path).cases
    assert {getattr(case, named) for case in mine}.isdisjoint(getattr(case, named) for case in theirs)
    assert list_divisions(mine, group) == list_divisions(theirs, group)


def test_own_codes_that_look_like_pseudonyms_are_split_as_other_codes():
    def rename(pattern):
        return [
            replace(case, case_id=pattern.format(n), group_id=pattern.format(n // 2), metadata={"row": str(n)})
            for n, case in enumerate(list_patients("case_id"))
        ]

    assert list_divisions(rename("{:016x}")) == list_divisions(rename("P{:02}"))


def test_the_links_of_one_study_grow_with_its_patients_and_not_with_its_cases():
    study = [replace(case, study_uid="1.2") for case in cases(*["ann", "bob"] * 50)]
    memory = CaseMemory.from_cases(study)
    assert len(list(recognition._link_by_studies(memory, study))) == 4
    assert len(recognise_patients(memory, study, ["c0"], False, False).known_ids) == 100


def test_a_run_from_before_keys_still_knows_its_patients():
    ann = hashlib.blake2b(b"ann", key=b"\1", digest_size=16).hexdigest()
    memory = CaseMemory.from_dict({"salt": "01", "cases": {"c0": {"recording": "", "patient": ann}}})
    assert find_namesakes(memory, cases("bob", "ann")) == {"c1"}
    assert memory.describe_key_mismatch(cases("ann")) == []


@pytest.mark.slow
def test_a_phantom_needs_no_key_and_says_nothing_of_one(home, medvid, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    data = ("dataset.cases=7", "dataset.frames=2", "dataset.size=[32,32]")
    medvid("--model", "unet", "preset=tiny", *data, "train.max_steps=1", "evaluate.overlays=0", "--out", "run")
    medvid("evaluate", "run", "--split", "all", "--out", "scored")
    assert not re.search("key|secret|pseudonym", "".join(capsys.readouterr()))
    assert not get_key_path().exists()
    assert json.loads((tmp_path / "scored/summary.json").read_text("utf-8"))["dataset"]["learnt_by_the_run"]
    for page in ("run/report.html", "scored/evaluation.html"):
        assert "The data are synthetic" in (tmp_path / page).read_text("utf-8")
    assert key_fingerprint()
    assert "back it up" in capsys.readouterr().err  # whoever later needs a key is still told of it
