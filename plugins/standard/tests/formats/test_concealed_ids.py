"""Ids that repeat a patient's name or number become pseudonyms, and their files can still be found."""

import functools
import json
import os
import re
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image

from medvid import open_dataset
from medvid.cli.main import main
from medvid.cohort.folds import Folds
from medvid.cohort.identity import identify_patients
from medvid.cohort.index import index_data
from medvid.cohort.memory import CaseMemory
from medvid.cohort.pseudonymisation import pseudonymise_id, pseudonymise_index
from medvid.cohort.pseudonymisation.file_names import name_frames
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.recognition import recognise_patients
from medvid.cohort.splits.opening import open_data
from medvid.cohort.unlabelled import add_unlabelled
from medvid.prediction.videos import list_videos
from medvid.settings.composition import resolve_config
from medvid.system.console import keep_log
from medvid.testing.parity import load_module
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError
from medvid_core.io.tables import read_rows
from medvid_core.plugins import registry

files = load_module(Path(__file__).with_name("test_dicom.py"))
NAMES = ["Achterberg", "Bellweather", "Cavanaugh", "Delacroix", "Eastmond", "Farquhar", "Gallimore", "Hollister"]
QUICK = "--model cnn preset=tiny train.max_steps=1 train.workers=0 train.measure=false split.val=0"


def write_cine(path, seed=0, **tags):
    pixels = np.random.default_rng(seed).integers(0, 255, (4, 16, 16), np.uint8)
    return files.write(path, pixels, StudyInstanceUID=f"1.2.{seed}", **tags)


def case_of(path, name, **fields):
    source = Source(reader="dicom", paths=(str(path),))
    return Case(**{"case_id": name, "group_id": name, "frames": 4, "streams": {"video": source}} | fields)


@pytest.fixture
def export(tmp_path):
    for number, name in enumerate(NAMES):
        path = tmp_path / "data" / "ab"[number % 2] / f"{name}.dcm"
        write_cine(path, number, PatientName=f"{name}^Ann", PatientID=f"88400{number}")
    return tmp_path / "data"


def naming(folder):
    pattern = "|".join(NAMES).encode()
    found = (path for path in folder.rglob("*") if path.is_file())
    return {path.name for path in found if re.search(pattern, path.read_bytes() + bytes(path))}


@pytest.mark.parametrize(
    ("name", "number", "given", "is_renamed"),
    [
        ("Núñez^José", "", "ill/NUNEZ_1", True),
        ("Li^Wu", "", "WuLi2", True),
        ("Roe^Anna", "", "annaroe", True),
        ("Hollister^Ann", "", "ahollister-4ch", True),
        ("王^芳", "", "王芳_1", True),
        ("", "0088-4001", "echo884001", True),
        ("", "4711", "a/4711_b", True),
        ("Anonymous", "ANON884001", "884001", True),
        ("Roe^Anna", "4711", "heroes/14711", False),
        ("Anonymous", "1", "anonymous/1", True),
        ("Phantom^Cardiac", "patient0012", "cardiac-phantom/patient0012", True),
        ("", "P001", "P001", True),
        ("Walsh^Deidre", "", "Deidre_Walsh", True),
        ("Case^Justin", "", "case-2", True),
        ("Li^Bo", "", "li_4ch", True),
        ("Müller^Jan", "", "Mueller", True),
        ("Abernathy^Jane^2", "", "echoabernathy", True),
        ("", "1234567890123456", "1234567890123456", True),
        ("Anonymous", "ANONYMOUS", "ill/clip_1", False),
    ],
)
def test_which_ids_are_renamed(tmp_path, name, number, given, is_renamed):
    path = write_cine(tmp_path / "a", SpecificCharacterSet="ISO_IR 192", PatientName=name, PatientID=number)
    index = pseudonymise_index(Index(cases=(case_of(path, given),), outputs=()))
    (case,) = index.cases
    assert case.case_id == case.group_id == (pseudonymise_id(given) if is_renamed else given)
    assert index.paths == ({case.case_id: str(path)} if is_renamed else {})


def test_studies_other_files_of_the_patient_and_notes_follow(tmp_path):
    path = write_cine(tmp_path / "a", PatientName="Roe^Anna", PatientID="884001")
    film = Case(case_id="Roe/b", group_id="884001", frames=1, streams={"video": Source(reader="video", paths=("b",))})
    cases = (case_of(path, "Roe/a", group_id="884001", study_id="884001-2"), film)
    index = pseudonymise_index(
        Index(cases=cases, outputs=(), skipped={"Poe/c": "it is cut"}, notes=("see Roe/a, Roe.pdf",))
    )
    first, second = index.cases
    assert all(map(is_pseudonym, (first.study_id, first.group_id, second.case_id)))
    assert first.group_id == second.group_id
    assert tuple(map(str, index.notes)) == (f"see {first.case_id}, ...",)
    assert [index.paths[name] for name in index.skipped] == ["Poe/c"]


@pytest.mark.parametrize("settings", [{}, {"group_column": "MRN"}])
def test_columns_of_names_and_record_numbers_count(tmp_path, settings):
    rows = ["file,label,Patient Name,MRN,site"]
    for number, name in enumerate(NAMES[:4]):
        write_cine(tmp_path / f"{name}.dcm", number, PatientName="", PatientID="")
        rows.append(f"{name}.dcm,{'ab'[number % 2]},Ann {name},88400{number},north")
    (tmp_path / "manifest.csv").write_text("\n".join(rows))
    cases = open_dataset(tmp_path, **settings).cases
    shown = str([(case.case_id, case.group_id, case.metadata) for case in cases])
    assert not re.search("|".join([*NAMES, r"\b88400\d\b"]), shown)
    assert {case.metadata["site"] for case in cases} == {"north"}


def test_a_file_of_folds_may_name_cases_as_the_user_does(export, tmp_path):
    given = [f"{'ab'[number % 2]}/{name}" for number, name in enumerate(NAMES)]
    folds = [{"test": part, "val": []} for part in (given[:4], given[4:])]
    (tmp_path / "folds.json").write_text(json.dumps({"folds": folds}))
    cases = open_dataset(export).cases
    tested = Folds.read(tmp_path / "folds.json", cases).get_splits(cases, 0)["test"]
    assert sorted(Path(case.streams["video"].paths[0]).stem for case in tested) == NAMES[:4]


def test_a_run_that_kept_a_patients_number_knows_its_pseudonym(tmp_path):
    path = write_cine(tmp_path / "a", PatientID="884001")
    memory = CaseMemory.from_dict(
        json.loads("".join(CaseMemory.stream_json([case_of(path, "first", group_id="884001")], {})))
    )
    later = pseudonymise_index(Index(cases=(case_of(path, "later", group_id="884001"),), outputs=())).cases
    assert is_pseudonym(later[0].group_id)
    assert recognise_patients(memory, later, ["first"], False, True).known_ids == {"later"}


@pytest.mark.slow
def test_only_the_private_table_names_patients(export, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    commands = {
        "run": f"train {QUICK} --data data",
        "scored": "evaluate run",
        "predicted": "predict run data",
        "checked": "data check data",
    }
    for out, command in commands.items():
        main([*command.split(), "--out", out])
        assert naming(tmp_path / out) == {"paths.csv"}
        assert len(list(read_rows(tmp_path / out / "paths.csv"))) == len(NAMES)
        assert os.name != "posix" or not (tmp_path / out / "paths.csv").stat().st_mode & 0o077
    main(["data", "pack", "data", "--out", "packed"])
    assert not naming(tmp_path / "packed")


@pytest.mark.slow
def test_a_cv_from_before_pseudonyms_goes_on_with_its_ids(export, tmp_path):
    command = [*f"cv {QUICK} --folds 2 --resamples 100".split(), "--data", str(export), "--out", str(tmp_path / "cv")]
    main([*command, "--max-folds", "1", "split.keep_ids=true"])
    config, record = tmp_path / "cv/fold0/config.yaml", tmp_path / "cv/fold0/run.json"
    settings = yaml.safe_load(config.read_text("utf-8"))
    about = json.loads(record.read_text("utf-8"))
    del settings["format"], settings["split"]["keep_ids"], about["origins"]["split.keep_ids"]
    config.write_text(yaml.safe_dump(settings), "utf-8")
    record.write_text(json.dumps(about), "utf-8")
    main(command)
    assert sorted(row["case_id"][2:] for row in read_rows(tmp_path / "cv/cases.csv")) == NAMES


@pytest.fixture
def numbered(tmp_path):
    """A manifest whose patients and files are named by record numbers. The last two have no mask."""
    folder = tmp_path / "data"
    folder.mkdir()
    rows = ["file,mask,MRN"]
    Image.fromarray(255 * np.tri(16, dtype=np.uint8)).save(folder / "mask.png")
    for number in range(6):
        pixels = np.random.default_rng(number).integers(0, 255, (16, 16), np.uint8)
        Image.fromarray(pixels).save(folder / f"88400{number}_a.png")
        rows.append(f"88400{number}_a.png,{'mask.png' if number < 4 else ''},88400{number}")
    (folder / "manifest.csv").write_text("\n".join(rows))
    return folder


def test_record_numbers_that_name_the_patients_are_concealed_in_unlabelled_videos_too(numbered):
    composed = resolve_config(registry(), "unet", str(numbered), ["dataset.group_column=MRN"])
    data = add_unlabelled(composed, open_data(composed))
    assert [case.group_id for case in data.unlabelled] == [pseudonymise_id("884004"), pseudonymise_id("884005")]
    assert all(is_pseudonym(case.case_id) for case in data.unlabelled)
    assert "cannot be matched" not in str(data.notes)


def test_record_numbers_that_name_the_patients_are_concealed_in_predictions(numbered):
    index = list_videos(resolve_config(registry(), "unet", str(numbered), ["dataset.group_column=MRN"]))
    assert [case.group_id for case in index.cases] == [pseudonymise_id(f"88400{number}") for number in range(6)]
    assert "88400" not in str([(case.case_id, case.metadata) for case in index.cases])


def test_a_row_without_its_record_number_is_concealed_like_the_others(numbered):
    table = numbered / "manifest.csv"
    table.write_text(table.read_text().replace("mask.png,884003", "mask.png,"))
    index = list_videos(resolve_config(registry(), "unet", str(numbered), ["dataset.group_column=MRN"]))
    assert [case.case_id for case in index.cases] == [pseudonymise_id(f"88400{number}_a") for number in range(6)]
    assert all(is_pseudonym(case.group_id) for case in index.cases)
    assert [name_frames(case) for case in index.cases] == [["00000"]] * 6


@pytest.mark.parametrize(("middle", "second"), [("b_884001", "00001"), ("b", "b")])
def test_any_image_that_names_the_patient_makes_masks_numbered(middle, second):
    source = Source(reader="frames", paths=tuple(f"clip/{name}.png" for name in ("a", middle, "c")))
    case = Case(case_id="clip", group_id="p1", frames=3, streams={"video": source}, metadata={"MRN": "884001"})
    (concealed,) = pseudonymise_index(Index(cases=(case,), outputs=())).cases
    assert name_frames(concealed)[1] == second


def list_rows(names, **columns):
    """Return cases with these ids, and with one cell of each column."""
    return tuple(
        Case(
            case_id=name,
            group_id=name,
            frames=1,
            streams={"video": Source(reader="video", paths=(f"data/{name}.mkv",))},
            metadata={column: cells[number] for column, cells in columns.items()},
        )
        for number, name in enumerate(names)
    )


def test_every_cell_is_concealed_but_no_category_or_number_that_is_spelt_alike():
    columns = {"patient_name": ["Justin Case", "Bo", "Test"], "mrn": ["1", "2", "1234567890123456"]}
    others = {"arm": ["case", "case", "control"], "ed_frame": ["1", "2", "3"]}
    index = pseudonymise_index(Index(cases=list_rows(["va", "vb", "vc"], **columns, **others), outputs=()))
    assert [case.case_id for case in index.cases] == ["va", "vb", "vc"]
    for column, cells in columns.items():
        assert [case.metadata[column] for case in index.cases] == list(map(pseudonymise_id, cells))
    for column, cells in others.items():
        assert [case.metadata[column] for case in index.cases] == cells


def test_messages_keep_their_words_and_counts():
    cases = list_rows(
        ["Case", "1", "vc"], patient_name=["Justin Case", "Anonymous", "Test Patient"], mrn=["7", "1", "x"]
    )
    ordinary = "1 case of a patient is unknown in the test, such as Anonymous: set split.test or the column case_id"
    index = pseudonymise_index(Index(cases=cases, outputs=(), notes=(ordinary, "Case and vc are Justin Case, not '1'")))
    assert index.notes == (
        ordinary,
        f"{pseudonymise_id('Case')} and {index.cases[2].case_id} are {pseudonymise_id('Justin Case')}, "
        f"not '{pseudonymise_id('1')}'",
    )


def test_an_anonymisers_constant_joins_nobody_after_it_is_concealed(numbered):
    cells = ["Anonymous", "Anonymous", "Ann Roe", "Ann Roe", "Bo Li", "Cy Wu"]
    rows = [f"88400{number}_a.png,{'ab'[number % 2]},{cell}" for number, cell in enumerate(cells)]
    (numbered / "manifest.csv").write_text("\n".join(["file,label,patient_name", *rows]))
    index = open_dataset(numbered)
    assert "Anonymous" not in str([case.metadata for case in index.cases])
    for cases in (index.cases, identify_patients(index).cases):  # as when shards are read
        groups = [case.group_id for case in cases]
        assert (len(set(groups)), groups[2]) == (5, groups[3])


@pytest.mark.parametrize(("named", "is_renamed"), [(["Roe", "Poe", "Doe"], True), (["Roe", "vb", "vc"], False)])
def test_a_name_in_another_spelling_is_concealed_if_most_files_are_named_after_patients(named, is_renamed):
    cases = list_rows([*named, "WangFang"], surname=["Roe", "Poe", "Doe", "王"])
    assert is_pseudonym(pseudonymise_index(Index(cases=cases, outputs=())).cases[3].case_id) == is_renamed


def test_an_unreadable_case_keeps_its_id_only_if_it_is_named_like_the_others():
    cases = list_rows(["clip1", "clip2"], surname=["Roe", "Poe"])
    index = pseudonymise_index(Index(cases=cases, outputs=(), skipped={"clip3": "it is cut", "Doe": "Doe is cut"}))
    assert index.skipped == {"clip3": "it is cut", pseudonymise_id("Doe"): f"{pseudonymise_id('Doe')} is cut"}
    assert index.paths == {pseudonymise_id("Doe"): "Doe"}


def test_an_error_keeps_a_word_after_which_a_folder_of_frames_is_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = Source(reader="frames", paths=tuple(str(tmp_path / "case" / name) for name in ("0.png", "1.png")))
    case = Case(case_id="case", group_id="p", frames=2, streams={"video": source}, metadata={"surname": "Case"})
    pseudonymise_index(Index(cases=(case,), outputs=()), tmp_path)
    label = f"<{pseudonymise_id('case')}/video"
    error = DataError(f"In this case, {tmp_path / 'case'} lacks case/1.png.")
    assert str(error) == f"In this case, {label}> lacks {label}/1>."


def test_an_error_names_a_file_only_if_the_ids_are_kept(numbered):
    for word, name in (("false", f"<{pseudonymise_id('884000_a')}/video>"), ("true", "884000_a.png")):
        case = index_data(resolve_config(registry(), "unet", str(numbered), [f"split.keep_ids={word}"])).cases[0]
        hidden = (numbered / "884000_a.png").rename(numbered.with_name("away"))
        with pytest.raises(DataError, match=name):
            read_images(case.streams["video"], [0])
        hidden.rename(numbered / "884000_a.png")


@pytest.mark.slow
def test_runs_that_show_some_names_go_on_with_them(export, tmp_path, monkeypatch):
    rows = [f"{'ab'[number % 2]}/{name}.dcm,{'ab'[number % 2]},Ann {name}" for number, name in enumerate(NAMES)]
    (export / "manifest.csv").write_text("\n".join(["file,label,group_id", *rows]))
    shown = {"a/Achterberg", "b/Bellweather", "Ann Achterberg", "Ann Cavanaugh"}
    command = [*f"cv {QUICK} --folds 2 --resamples 100".split(), "--data", str(export), "--out", str(tmp_path / "cv")]
    with monkeypatch.context() as patch:  # as release 0.9.0, which took some names for placeholders
        conceal_others = functools.partial(pseudonymise_index, always_shown=set(map(pseudonymise_id, shown)))
        patch.setattr("medvid.cohort.index.pseudonymise_index", lambda index, root, _: conceal_others(index, root))
        main([*command, "--max-folds", "1"])
    fold = tmp_path / "cv/fold0"
    splits = (fold / "splits.json").read_text("utf-8")
    main(["train", "--resume", str(fold)])
    assert (fold / "splits.json").read_text("utf-8") == splits
    main(command)
    rows = list(read_rows(tmp_path / "cv/cases.csv"))
    assert len(rows) == len(NAMES)
    assert {row[column] for row in rows for column in ("case_id", "group_id") if not is_pseudonym(row[column])} == shown
    main(["evaluate", str(fold), "--out", str(tmp_path / "scored")])
    assert len(list(read_rows(tmp_path / "scored/cases.csv"))) == len(json.loads(splits)["test"])
    assert naming(tmp_path / "scored") == {"paths.csv"}


@pytest.mark.parametrize("header", ["patient_name,other", "group_id,patient_name"])
def test_a_note_on_two_spellings_of_a_name_quotes_neither(numbered, header):
    names = ["Ann Roe", "Ann Roe", "ANN ROE", "Bo Poe", "Cy Doe", "Di Moe"]
    rows = [f"88400{number}_a.png,{'ab'[number % 2]},{name},{name.title()}" for number, name in enumerate(names)]
    (numbered / "manifest.csv").write_text("\n".join([f"file,label,{header}", *rows]))
    notes = str(open_dataset(numbered, group_column=header.partition(",")[0]).notes)
    assert "are treated as one patient" in notes
    assert "roe" not in notes.lower()


def test_only_the_terminal_names_the_files_of_data_that_cannot_be_opened(export, tmp_path, capsys):
    for path in export.rglob("*.dcm"):
        path.write_bytes(path.read_bytes()[:200])
    with pytest.raises(SystemExit):
        main(["data", "check", str(export), "--out", str(tmp_path / "checked")])
    assert NAMES[0] in "".join(capsys.readouterr())
    assert "The reason may name patients" in (tmp_path / "checked/check.html").read_text("utf-8")
    with pytest.raises(DataError, match=NAMES[0]), keep_log(tmp_path / "checked"):
        open_dataset(export)
    assert "The reason may name patients" in (tmp_path / "checked/log.txt").read_text("utf-8")
    assert naming(tmp_path / "checked") == set()
