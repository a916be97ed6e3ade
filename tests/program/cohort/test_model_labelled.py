"""Training learns from model-labelled masks; parts and scores rest on drawn ones."""

from dataclasses import replace

import pytest

from medvid.cohort.contents import CaseContent
from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.folds import Folds
from medvid.cohort.splits.assignment import split_cases
from medvid.cohort.splits.opening import try_splitting
from medvid.evaluation.staleness.check import check_result
from medvid.evaluation.staleness.inputs import CurrentData, ResultInputs
from medvid.experiments.cv.make_folds import make_folds
from medvid.settings.split import SplitConfig
from medvid.training.resume import ResumeState
from medvid.training.resume.index import restore_index
from medvid_core import Case, Index, OutputSpec, Source
from medvid_core.data.cases import drop_masks
from medvid_core.errors import DataError
from medvid_core.io.json import write_json
from medvid_core.runs.stored import StoredRun

MASK = OutputSpec(name="mask", task="segmentation", classes=("lesion",))
CONTENT = CaseContent(frozenset({"mask: lesion"}), (0.1,), (1.0,), 4)
STREAMS = {"video": Source(reader="x:video"), "mask": Source(reader="x:mask")}


def cohort(drawn, undrawn):
    """Cases d0, d1, … with frame 2 drawn, and m0, m1, … with no drawn frame."""
    kinds = {f"d{n}": (0, 1, 3) for n in range(drawn)} | {f"m{n}": (0, 1, 2, 3) for n in range(undrawn)}
    return [Case(case_id=k, group_id=k, frames=4, streams=STREAMS, model_labelled=v) for k, v in kinds.items()]


def parts(cases, seed=0, **more):
    contents = {case.case_id: CONTENT for case in cases}
    found = split_cases(cases, SplitConfig(seed=seed), True, (MASK,), contents, **more)
    return tuple("".join(case.case_id[0] for case in found[part]) for part in ("train", "val", "test"))


def test_the_field_follows_the_frames():
    (case,) = cohort(1, 0)
    assert (
        case.drop_model_labels().labelled,
        case.drop_model_labels().model_labelled,
        case.drop_model_labels().annotated,
    ) == ((2,), (), (2,))
    assert replace(case, labelled=(0, 2), model_labelled=(0,)).drop_model_labels().labelled == (2,)
    assert case.select_frames([2, 3], [0, 1], STREAMS).model_labelled == (1,)
    assert drop_masks(case).model_labelled == ()
    prints = {fingerprint(Index(cases=(each,), outputs=())) for each in (case, replace(case, model_labelled=()))}
    assert len(prints) == 2


@pytest.mark.parametrize(
    ("drawn", "undrawn", "expected"),
    [
        (1, 1, ("m", "", "d")),
        (1, 2, ("mm", "", "d")),
        (2, 0, ("d", "", "d")),
        (2, 1, ("m", "d", "d")),
        (3, 0, ("d", "d", "d")),
        (5, 4, ("dddmmmm", "d", "d")),
        (0, 3, ("m", "m", "m")),
    ],
)
def test_patients_without_a_drawn_mask_stay_in_training(drawn, undrawn, expected):
    assert {parts(cohort(drawn, undrawn), seed) for seed in range(5)} == {expected}


def test_they_are_held_out_on_request_or_for_their_labels():
    cases = cohort(1, 5)
    assert "m" in "".join(parts(cases, model_labelled=True)[1:])
    assert "m" in "".join(parts([replace(case, targets={"grade": 1}) for case in cases])[1:])


def test_a_fixed_part_without_a_drawn_mask_is_refused():
    cases = [replace(case, split="test" if case.only_model_labelled else "train") for case in cohort(2, 1)]
    with pytest.raises(DataError, match=r"None of the 1 test case.* manual mask.*evaluate.model_labelled=true"):
        try_splitting(cases, (MASK,), {case.case_id: CONTENT for case in cases})


def test_every_fold_trains_on_them(tmp_path):
    cases = cohort(2, 2)
    write_json(tmp_path / "folds.json", make_folds(cases, (MASK,), [CONTENT] * 4, 2, SplitConfig()).to_dict())
    folds = Folds.read(tmp_path / "folds.json")
    folds.check(cases, "folds.json")
    assert sorted(folds.test) == [("d0",), ("d1",)]
    assert all({"m0", "m1"} < folds.get_split_ids(fold)["train"] for fold in (0, 1, None))
    with pytest.raises(DataError, match="2 patients with manual masks cannot be divided into 3 folds"):
        make_folds(cases, (MASK,), [CONTENT] * 4, 3, SplitConfig())
    assert not make_folds(cases, (MASK,), [CONTENT] * 4, 3, SplitConfig(), model_labelled=True).training_only


def test_a_run_that_took_them_for_drawn_resumes_so_and_is_joined_with_no_new_one(tmp_path, monkeypatch):
    now = Index(cases=tuple(cohort(2, 1)), outputs=(MASK,))
    then = replace(now, cases=tuple(replace(case, model_labelled=()) for case in now.cases))
    for begun in (then, now):
        past = ResumeState(tmp_path, {}, frozenset(), frozenset(), None, fingerprint(begun))
        assert restore_index(past, now).cases == begun.cases
    (tmp_path / StoredRun.RECORD).touch()
    monkeypatch.setattr(StoredRun, "training_record", {"dataset": {"fingerprint": fingerprint(then)}})
    with pytest.raises(DataError, match=r"model-labelled.*another --out"):
        check_result(tmp_path, ResultInputs(data=CurrentData(now, now.outputs)))


@pytest.mark.parametrize(("model_labelled", "expected"), [(False, {"d"}), (True, {"d", "m"})])
def test_folds_of_nnunet_validate_on_masks_that_are_scored(tmp_path, model_labelled, expected):
    cases = cohort(4, 8)
    names = [case.case_id for case in cases]
    folds = [{"train": [name for name in names if name != val], "val": [val]} for val in ("d0", "d1")]
    write_json(tmp_path / "splits_final.json", folds)
    contents = dict.fromkeys(names, CONTENT)
    kinds = set()
    for seed in range(8):
        config = SplitConfig(file=str(tmp_path / "splits_final.json"), fold=0, val=0.3, seed=seed)
        splits = split_cases(cases, config, True, (MASK,), contents, model_labelled)
        kinds.update(case.case_id[0] for case in splits["val"])
        assert len(splits["train"]) + len(splits["val"]) == 11
    assert kinds == expected
