"""A model remembers the patients of all runs that it descends from."""

import json
import shutil

import numpy as np
import pytest
import yaml
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid.cohort.lineage import Lineage
from medvid.cohort.splits.assignment import split_cases
from medvid.runs.flaws import collect_flaws
from medvid.runs.records import read_identities
from medvid.settings.composition import resolve_config
from medvid.settings.split import SplitConfig
from medvid.training.inherited_settings import list_data_settings
from medvid.training.request import TrainingRequest
from medvid_core import Case, StoredRun, plugins
from medvid_core.errors import DataError

QUICK = ["preset=tiny", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0"]


def write_hospital(root, numbers, patient=lambda number: number):
    """Write a clip for each number. Its pictures depend on the number, and its name on the folder too."""
    lines = ["case_id,file,label,group_id"]
    for number in numbers:
        (clip := root / f"{root.name}-{number}").mkdir(parents=True)
        for frame, picture in enumerate(np.random.default_rng(number).integers(0, 255, (2, 32, 32), np.uint8)):
            Image.fromarray(picture).save(clip / f"{frame}.png")
        lines.append(f"{clip.name},{clip.name},{'ab'[number % 2]},person{patient(number)}")
    (root / "manifest.csv").write_text("\n".join(lines))
    return root


def list_numbers(*ids):
    return {int(name.rpartition("-")[2]) for names in ids for name in names}


@pytest.fixture(scope="module")
def family(tmp_path_factory):
    """Two runs on different patients, of which the second starts from the first, and the numbers they learnt from."""
    home = tmp_path_factory.mktemp("family")
    first = medvid.train("cnn", write_hospital(home / "north", range(8)), QUICK, out=home / "first")
    data = write_hospital(home / "south", range(8, 16))
    second = medvid.train("cnn", data, QUICK, weights=first / first.BEST, out=home / "second")
    return first, second, list_numbers(*(run.splits[part] for run in (first, second) for part in ("train", "val")))


@pytest.mark.parametrize("seed", range(5))
def test_the_test_part_keeps_its_size_without_learnt_patients(seed):
    cases = [Case(case_id=str(n), group_id=f"p{n // 2}", frames=1, streams={}) for n in range(40)]
    config = SplitConfig(seed=seed)
    usual = split_cases(cases, config)
    tested = split_cases(cases, config, seen_ids=set(map(str, range(30))))["test"]
    assert len(tested) == len(usual["test"])
    assert min(int(case.case_id) for case in tested) >= 30
    for learnt in (usual["train"] + usual["val"], cases):
        assert split_cases(cases, config, seen_ids={case.case_id for case in learnt}) == usual


@pytest.mark.slow
def test_a_third_generation_knows_everyone_after_the_folders_are_gone(family, tmp_path):
    first, second, learnt = family
    parent, pooled = shutil.copytree(second, tmp_path / "parent"), write_hospital(tmp_path / "pooled", range(6, 20))
    third = medvid.train("cnn", pooled, [*QUICK, "split.test=0.3"], weights=parent, out=tmp_path / "third")
    shutil.rmtree(parent)
    assert len(list_numbers(third.splits["test"]) - learnt) == len(third.splits["test"]) == 4

    later = write_hospital(tmp_path / "later", [0, 1, 2, 103, 104, 105, 150], lambda number: number % 100)
    scored = medvid.evaluate(third, later, ["evaluate.overlays=0", "split.same_ids=true"])
    assert {number % 100 for number in list_numbers(row["case_id"] for row in scored.table())} == {
        *range(6),
        50,
    } - learnt

    inherited = (third / third.INHERITED).read_text("utf-8")
    assert not any(word in inherited for word in ("north", "south", "person"))
    main(["push", str(third), str(tmp_path / "shared"), "--license", "mit"])
    hashes = [case[key] for case in read_identities(first)["cases"].values() for key in ("patient", "recording")]
    for file in (third.model_file, *(tmp_path / "shared").iterdir()):
        content = file.read_bytes()
        assert not any(
            text.encode() in content for text in (read_identities(first)["salt"], *hashes, "north-", "pooled-")
        )


@pytest.mark.slow
def test_folds_test_only_strangers_and_their_mean_remembers(family, tmp_path):
    _, second, learnt = family
    data, strangers = write_hospital(tmp_path / "pooled", range(8, 20)), set(range(8, 20)) - learnt
    with pytest.raises(DataError, match=r"Fewer than 10 patients can be tested.*split.keep_shared=true"):
        medvid.cross_validate("cnn", data, QUICK, weights=second, folds=10, out=tmp_path / "many")
    folds = medvid.cross_validate("cnn", data, QUICK, weights=second, folds=2, out=tmp_path / "cv")
    assert list_numbers(*(run.splits["test"] for run in folds.runs)) == strangers
    scored = medvid.evaluate(folds, write_hospital(tmp_path / "copy", range(8)), ["evaluate.overlays=0"])
    assert list_numbers(row["case_id"] for row in scored.table()) == set(range(8)) - learnt


@pytest.mark.slow
def test_a_run_without_a_copy_is_traced_to_its_parent_or_says_that_it_cannot_be(family, tmp_path):
    _, second, _ = family
    old = StoredRun(shutil.copytree(second, tmp_path / "old"))
    (old / old.INHERITED).unlink()
    assert Lineage.from_weights(old.model_file) == Lineage.from_weights(second.model_file)
    old.record["begun_from"]["sha256"] = "of a file that has been replaced"
    (old / old.RECORD).write_text(json.dumps(old.record))
    for file in (old.model_file, shutil.copy(old.model_file, tmp_path / "alone.safetensors")):
        (note,) = collect_flaws(Lineage.from_weights(file).describe_gaps([]))["unknown_patients"]
        assert "cannot be recognised" in note


@pytest.mark.slow
def test_patients_of_pretraining_stay_out_of_the_test(tmp_path):
    unlabelled, first = write_hospital(tmp_path / "unlabelled", range(8)), StoredRun(tmp_path / "first")
    (unlabelled / "manifest.csv").unlink()
    main(["pretrain", "--data", str(unlabelled), "--out", str(first), *QUICK])
    data, words = write_hospital(tmp_path / "labelled", range(10)), [*QUICK, "split.test=0.5"]
    run = medvid.train("probe", data, words, weights=first / "encoder.safetensors", out=tmp_path / "second")
    assert list_numbers(run.splits["test"]) == list_numbers(first.splits["test"]) | {8, 9}
    assert any(note.startswith("Only 3 of 10 patients are tested") for note in run.notes)


@pytest.fixture
def earlier(tmp_path):
    """A run's settings as releases up to 0.8.0 wrote them, and a second hospital."""
    data = write_hospital(tmp_path / "north", range(4))
    write_hospital(tmp_path / "south", range(4, 8))
    stored = json.loads(json.dumps(resolve_config(plugins.registry(), "cnn", str(data), QUICK).config.to_dict()))
    del stored["split"]["keep_shared"], stored["split"]["keep_ids"], stored["dataset"]["accept_guesses"]
    run = StoredRun(tmp_path / "run")
    run.path.mkdir()
    (run / run.CONFIG).write_text(yaml.safe_dump(stored))
    (run / run.RECORD).write_text("{}")
    return run


def list_exceptions(composed):
    config = composed.config
    return [config.split.keep_shared, config.split.keep_ids, config.dataset.config.accept_guesses]


def test_the_exceptions_of_a_run_hold_for_its_own_data_only(earlier, tmp_path):
    def read(data, *words):
        return list_exceptions(resolve_config(plugins.registry(), None, data, words, earlier.config_file))

    south = str(tmp_path / "south")
    assert read(None) == read(str(tmp_path / "north")) == [True, True, True]
    assert read(south) == read(None, f"dataset.root={south}") == [False, False, False]
    assert read(south, "split.keep_shared=true") == [True, False, False]
    assert list_exceptions(TrainingRequest(data=south).compose_resumed(earlier.path)) == [True, True, True]


def test_training_from_a_run_inherits_only_the_exceptions_that_its_user_made(earlier):
    def inherit():
        words = list_data_settings(earlier.path, None, {})
        return list_exceptions(resolve_config(plugins.registry(), "cnn", None, words))

    assert inherit() == [False, False, False]
    (earlier / earlier.RECORD).write_text(json.dumps({"origins": {"split.keep_ids": "command line"}}))
    assert inherit() == [False, True, False]


@pytest.mark.slow
def test_a_run_on_a_published_split_is_scored_elsewhere_on_new_patients_only(tmp_path):
    data = write_hospital(tmp_path / "north", range(8))
    run = medvid.train("cnn", data, [*QUICK, "split.keep_shared=true"], out=tmp_path / "run")
    learnt = min(list_numbers(run.splits["train"]))
    scored = medvid.evaluate(run, write_hospital(tmp_path / "south", [learnt, 20, 21, 22]), ["evaluate.overlays=0"])
    assert list_numbers(row["case_id"] for row in scored.table()) == {20, 21, 22}
