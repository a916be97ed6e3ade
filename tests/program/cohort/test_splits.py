"""Train, val and test: whole patients, every class where that can be, what the data set fixes is obeyed."""

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from medvid.cohort.contents import CaseContent
from medvid.cohort.index import index_data
from medvid.cohort.split_data import find_classes
from medvid.cohort.splits.assignment import restore_splits, split_cases
from medvid.cohort.splits.missing_classes import describe_missing_classes
from medvid.cohort.splits.opening import open_data
from medvid.cohort.splits.overlap import has_patient_overlap
from medvid.runs.flaws import collect_flaws
from medvid.settings.composition import resolve_config
from medvid.settings.split import SplitConfig
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec


def case(name, group=None, split=None) -> Case:
    return Case(case_id=name, group_id=group or name, frames=1, streams={}, split=split)


def ids(splits) -> dict[str, list[str]]:
    return {part: [one.case_id for one in cases] for part, cases in splits.items()}


FRACTIONS = st.tuples(st.floats(0, 0.49), st.floats(0, 0.49))


@settings(deadline=None)
@given(st.lists(st.integers(0, 12), min_size=1, max_size=40), FRACTIONS, st.integers(0, 2**32))
def test_no_patient_straddles_parts_and_no_case_is_lost(groups, fractions, seed):
    cases = [case(f"c{number}", f"p{group}") for number, group in enumerate(groups)]
    config = SplitConfig(val=fractions[0], test=fractions[1], seed=seed)
    if fractions[1] and len(set(groups)) == 1 and len(groups) > 1:
        with pytest.raises(DataError, match="are of one patient"):
            split_cases(cases, config)
        return
    splits = split_cases(cases, config)
    owner = {}
    for part, members in splits.items():
        for one in members:
            assert owner.setdefault(one.group_id, part) == part
    assert not has_patient_overlap(splits)
    assert sorted(one.case_id for part in splits.values() for one in part) == sorted(one.case_id for one in cases)
    assert splits["train"]
    number = len(set(groups))
    if fractions[1] and number >= 2:
        assert splits["test"]
    if all(fractions) and number >= 3:
        assert splits["val"]
    assert ids(splits) == ids(split_cases(cases, config))


@pytest.mark.slow
@settings(deadline=None)
@given(st.permutations([case(f"c{n}", f"p{n % 7}") for n in range(14)]))
def test_the_order_of_the_files_does_not_matter(cases):
    """A folder listed in another order gives the same parts."""
    in_order = sorted(cases, key=lambda one: one.case_id)
    found, expected = ids(split_cases(cases, SplitConfig())), ids(split_cases(in_order, SplitConfig()))
    assert {part: set(names) for part, names in found.items()} == {part: set(n) for part, n in expected.items()}


def test_fractions_are_those_of_the_whole():
    splits = split_cases([case(f"c{n:03}") for n in range(100)], SplitConfig(val=0.15, test=0.2))
    assert {part: len(cases) for part, cases in splits.items()} == {"train": 65, "val": 15, "test": 20}
    splits = split_cases([case(f"c{n:03}") for n in range(100)], SplitConfig(val=0, test=0))
    assert {part: len(cases) for part, cases in splits.items()} == {"train": 100, "val": 0, "test": 0}


def test_the_seed_of_the_split_changes_it():
    cases = [case(f"c{n}") for n in range(30)]
    assert ids(split_cases(cases, SplitConfig(seed=0))) != ids(split_cases(cases, SplitConfig(seed=1)))


def test_fixed_parts_are_obeyed():
    cases = [case("a", split="train"), case("b", split="val"), case("c", split="test"), case("d", split="train")]
    assert ids(split_cases(cases, SplitConfig())) == {"train": ["a", "d"], "val": ["b"], "test": ["c"]}


def test_validation_cases_are_taken_from_training_where_the_data_set_fixes_none():
    """Whole patients, and the test part stays what it is."""
    cases = [case(f"c{n}", f"p{n // 2}", "train") for n in range(20)] + [case("t", split="test")]
    splits = split_cases(cases, SplitConfig(val=0.2))
    assert ids(splits)["test"] == ["t"]
    assert len(splits["val"]) == 4
    assert {one.group_id for one in splits["val"]}.isdisjoint(one.group_id for one in splits["train"])
    one_patient = [case("a", "p", "train"), case("b", "p", "train"), case("t", split="test")]
    assert ids(split_cases(one_patient, SplitConfig()))["val"] == []


@pytest.mark.parametrize(
    ("cases", "text"),
    [
        (
            [case("a", split="train"), case("b")],
            "name a split and some do not.*'b'",
        ),
        (
            [case("a", split="train"), case("b", split="tset")],
            "'b'.*'tset'.*train, val, test",
        ),
        (
            [case("a", "p", "train"), case("v", split="val"), case("b", "p", "test")],
            "all 1 training cases.*split.keep_shared=true",
        ),
        (
            [replace(case(name, "p", split), recording="r") for name, split in (("a", "train"), ("b", "test"))],
            "training case 'a' and the test case 'b' are the same recording",
        ),
        ([case("a", split="test")], "no training case.*val or test"),
    ],
)
def test_parts_that_cannot_be_right_are_refused(cases, text):
    with pytest.raises(DataError, match=text):
        split_cases(cases, SplitConfig())


def test_a_test_set_alone_can_be_scored():
    """Scoring needs no training case: an external test set has none."""
    splits = split_cases([case("a", split="test"), case("b", split="test")], SplitConfig(), training=False)
    assert ids(splits) == {"train": [], "val": [], "test": ["a", "b"]}


def test_recorded_parts_hold_when_cases_are_added():
    """A case added later can turn no training case into a test case."""
    cases = [case(f"c{n:02}") for n in range(10)]
    recorded = ids(split_cases(cases, SplitConfig()))
    more = [case("b0"), *cases, case("z")]
    assert ids(restore_splits(more, recorded)) == recorded
    assert ids(split_cases(more, SplitConfig())) != recorded


def test_clips_of_one_patient_are_divided_only_where_it_is_asked_for(assert_mentions):
    """Nothing can be held out of one patient; that is said with what to do, and done by name alone."""
    cases = [case(f"c{number}", "p") for number in range(10)]
    with pytest.raises(DataError) as info:
        split_cases(cases, SplitConfig())
    assert_mentions(info.value, "10 cases", "one patient", "'p'", "split.test=0", "split.group=none")
    splits = split_cases(cases, SplitConfig(group="none"))
    assert [len(splits[part]) for part in ("train", "val", "test")] == [7, 1, 2]
    assert {one.group_id for part in splits.values() for one in part} == {"p"}  # whose they are is not forgotten
    assert has_patient_overlap(splits)
    assert len(split_cases(cases, SplitConfig(test=0, val=0))["train"]) == 10


# --- classes ------------------------------------------------------------------------------------------------------


DIAGNOSIS = OutputSpec(name="dx", task="classification", classes=tuple("abcde"))
SIGNS = OutputSpec(name="signs", task="multilabel", classes=tuple("abcde"))
STALL = OutputSpec(name="stall", task="anomaly", classes=("stall",))


def diagnosed(counts, **fixed) -> list[Case]:
    """So many patients of each class, with one case each; of some the part that the data fix, by id."""
    return [
        Case(
            case_id=f"{label}{n}",
            group_id=f"{label}{n}",
            frames=1,
            streams={},
            targets={"dx": DIAGNOSIS.classes.index(label)},
            split=fixed.get(f"{label}{n}", "train") if fixed else None,
        )
        for label, count in zip(DIAGNOSIS.classes, counts, strict=False)
        for n in range(count)
    ]


def counted(splits) -> dict[str, Counter]:
    return {part: Counter(one.case_id[0] for one in cases) for part, cases in splits.items()}


def told(cases, splits, outputs=(DIAGNOSIS,), drawn=True) -> list[str]:
    contents = {one.case_id: CaseContent(find_classes(one, outputs)) for one in cases}
    return list(map(str, describe_missing_classes(splits, outputs, contents, drawn)))


@settings(deadline=None)
@given(st.lists(st.integers(0, 12), min_size=2, max_size=5), st.integers(0, 1000), st.floats(0.1, 0.3))
def test_every_class_is_trained_on_then_tested_then_validated_on(counts, seed, share):
    """One patient of a class is trained on, a second tested, a third validated on, as far as the parts have room."""
    cases = diagnosed(counts)
    if sum(counts) < 2 or max(counts) < 2:
        return
    splits = split_cases(cases, SplitConfig(seed=seed, test=share, val=share), outputs=(DIAGNOSIS,))
    found = counted(splits)
    present = {label for label, count in zip("abcde", counts, strict=False) if count}
    assert found["train"].keys() == present
    left = dict(zip("abcde", counts, strict=False))
    for part in ("test", "val"):
        able = {label for label, count in left.items() if count >= 2}
        assert len(found[part].keys() & able) >= min(len(able), len(splits[part]))
        left = {label: count - found[part][label] for label, count in left.items()}


def test_parts_are_alike():
    """Sixty normal and forty ill patients: the best of ten draws is off by a patient or two."""
    splits = split_cases(diagnosed([60, 40]), SplitConfig(), outputs=(DIAGNOSIS,))
    found = counted(splits)
    assert [sum(each.values()) for each in found.values()] == [65, 15, 20]
    assert 11 <= found["test"]["a"] <= 13
    assert 8 <= found["val"]["a"] <= 10


@settings(deadline=None, max_examples=25)
@given(st.permutations(diagnosed([6, 4, 2, 1])))
def test_neither_order_nor_what_a_model_predicts_changes_the_parts(cases):
    config, outputs = SplitConfig(seed=3), (DIAGNOSIS,)
    found, expected = (
        split_cases(cases, config, outputs=outputs),
        split_cases(sorted(cases, key=str), config, outputs=outputs),
    )
    assert {part: set(names) for part, names in ids(found).items()} == {p: set(n) for p, n in ids(expected).items()}


def test_patients_who_all_differ_cannot_be_tested(assert_mentions):
    """Each advice of the error is followed."""
    cases = diagnosed([1, 1, 1])
    with pytest.raises(DataError) as info:
        split_cases(cases, SplitConfig(), outputs=(DIAGNOSIS,))
    assert_mentions(info.value, "No patient", "3", "dx: a, dx: b, dx: c", "split.test=0")
    assert len(split_cases(cases, SplitConfig(test=0), outputs=(DIAGNOSIS,))["train"]) == 3
    assert split_cases(diagnosed([2, 1, 1]), SplitConfig(), outputs=(DIAGNOSIS,))["test"]


def test_what_parts_lack_is_told_with_what_helps(assert_mentions):
    """Each advice is followed, after which nothing is left to tell of that part."""
    lone = diagnosed([9, 9, 1])
    outputs = (OutputSpec(name="dx", task="classification", classes=("a", "b", "c")),)
    splits = split_cases(lone, SplitConfig(val=0.2), outputs=outputs)
    (note,) = told(lone, splits, outputs)
    assert_mentions(note, "No test case", "dx: c", "result", "Add patients")
    more = diagnosed([9, 9, 3])
    assert told(more, split_cases(more, SplitConfig(val=0.2), outputs=outputs), outputs) == []

    few = diagnosed([4, 4, 4])
    said = told(few, split_cases(few, SplitConfig(test=0.1, val=0.3), outputs=outputs), outputs)
    assert_mentions(said[0], "result", "more patients", "split.test")
    assert told(few, split_cases(few, SplitConfig(test=0.3, val=0.3), outputs=outputs), outputs) == []


def test_parts_that_the_data_fix_are_obeyed_and_what_they_lack_is_told(assert_mentions):
    outputs = (OutputSpec(name="dx", task="classification", classes=("a", "b", "c")),)
    cases = diagnosed([4, 2, 2], a0="test", a1="val", c0="test", c1="test", b0="val")
    splits = split_cases(cases, SplitConfig(), outputs=outputs)
    assert ids(splits)["test"] == ["a0", "c0", "c1"]
    untrained, untested = told(cases, splits, outputs, drawn=False)
    assert_mentions(untrained, "No training case", "dx: c", "training split")
    assert_mentions(untested, "No test case", "dx: b", "test split")


def test_a_model_of_anomalies_may_learn_from_normal_videos_alone():
    cases = [
        Case(case_id=f"c{n}", group_id=f"c{n}", frames=1, streams={}, targets={"stall": int(n > 5)}, split=split)
        for n, split in enumerate(["train"] * 5 + ["val", "test", "test"])
    ]
    said = told(cases, split_cases(cases, SplitConfig()), (STALL,), drawn=False)
    assert [line.partition(":")[0] for line in said] == [
        "No test case holds stall",
        "No validation case holds stall",
    ]
    assert "stall: normal: the result" in said[0]
    contents = {one.case_id: CaseContent(find_classes(one, (STALL,))) for one in cases}
    remarks = describe_missing_classes(split_cases(cases, SplitConfig()), (STALL,), contents, False)
    assert collect_flaws(remarks) == {"untested_classes": said[:1]}


def test_one_label_too_many_in_a_small_cohort_is_told():
    """Four patients with a sign of their own beside a common one: three train, so that one sign is lost."""
    cases = [
        Case(
            case_id=f"c{n}",
            group_id=f"c{n}",
            frames=1,
            streams={},
            targets={"signs": tuple(float(k in (n, 4)) for k in range(5))},
        )
        for n in range(4)
    ]
    splits = split_cases(cases, SplitConfig(val=0), outputs=(SIGNS,))
    lost = splits["test"][0].case_id[-1]
    note = told(cases, splits, (SIGNS,))[0]
    assert note.startswith(f"No training case holds signs: {'abcd'[int(lost)]}: ")
    assert "split.test=0 split.val=0" in note
    assert told(cases, split_cases(cases, SplitConfig(val=0, test=0), outputs=(SIGNS,)), (SIGNS,)) == []


def test_a_sampled_split_of_only_skipped_cases_is_refused_with_the_reason():
    resolved = resolve_config(registry(), "unet", overrides=["preset=tiny"])
    index = index_data(resolved)
    cases = tuple(replace(indexed_case, split=None) for indexed_case in index.cases)
    skipped = {skipped_case.case_id: "the file is damaged" for skipped_case in cases}
    with pytest.raises(DataError, match="the file is damaged"):
        open_data(resolved, replace(index, cases=cases, skipped=skipped))
