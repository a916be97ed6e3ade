"""What a file declares reaches its case, and what it leaves open reaches the user."""

from medvid.cohort.notes import collect_case_notes
from medvid_core.data.readers.info import CineInfo

INFO = CineInfo(3, 10.0, (0.5, 0.25), (0.0, 0.05, 0.2), "patient", "study", notes=("the rate varies",))


def test_a_case_has_all_that_its_file_declares():
    case = INFO.case(case_id="a", streams={}, group_id="", fps=None)
    assert (case.frames, case.fps, case.spacing, case.times_s) == (3, 10.0, (0.5, 0.25), (0.0, 0.05, 0.2))
    assert (case.group_id, case.study_uid, case.notes) == ("patient", "study", ("the rate varies",))


def test_a_given_rate_replaces_the_times_of_the_file():
    case = INFO.case(case_id="a", streams={}, group_id="mine", fps=25.0, notes=("more",))
    assert (case.group_id, case.fps, case.times_s, case.notes) == ("mine", 25.0, (), ("the rate varies", "more"))


def test_a_video_without_a_patient_is_its_own_group():
    assert CineInfo(3).case(case_id="a", streams={}).group_id == "a"


def test_a_note_is_said_once_with_its_cases():
    cases = [INFO.case(case_id=name, streams={}) for name in "ab"] + [CineInfo(1).case(case_id="c", streams={})]
    assert list(map(str, collect_case_notes(cases))) == ["the rate varies (2 cases: a, b)"]


def test_many_notes_that_differ_only_in_numbers_are_said_once(assert_mentions):
    cases = [CineInfo(1, notes=(f"{n} frames repeat",)).case(case_id=f"c{n}", streams={}) for n in range(2, 6)]
    assert len(collect_case_notes(cases[:3])) == 3
    (remark,) = collect_case_notes(cases)
    assert_mentions(remark.text, "2 frames repeat", "first case")
    assert remark.cases == ("c2", "c3", "c4", "c5")
