"""Records name the flaws of their test by codes, whatever the notes say. Releases up to 0.6 left only the notes."""

import json
import pickle

import pytest

from medvid.runs.flaws import Flaw, collect_flaws, read_flaws

NO_KEY = "only recordings are compared, so other recordings of its patients may go unnoticed"
NO_FOLDER = "the folder of a run that made them was not found, so its patients cannot be recognised"
RELEASED_NOTES = [  # as the releases began them: never reword these
    ("straddling", "clips of one patient are on both sides of the split (split.group=none)"),
    ("learnt_before", "the run that made --weights was trained or validated on some of the test cases"),
    ("seen_unlabelled", "--weights has seen 1 test case(s) without labels, which may flatter them: a"),
    ("seen_unlabelled", "the model has seen the patients of 1 case(s) in training, but without labels: a"),
    ("unknown_patients", "there is no record of the recordings the model was trained on: these may be among them"),
    ("unknown_patients", f"the run began without a pseudonym key: {NO_KEY}"),
    ("unknown_patients", f"the initial weights: {NO_FOLDER}"),
    ("model_labelled", "the scores rest on model-labelled masks: they show agreement with the model that made these"),
    ("scribbles", "most pixels of the masks are unlabelled, as with scribbles"),
    ("untested_classes", "no test case holds dx: c: the result says nothing about it"),
    ("skipped_cases", "left out a: the mask has value 7"),
    ("skipped_cases", "… and 2 more cases left out, see run.json"),
]


@pytest.mark.parametrize(("code", "note"), RELEASED_NOTES)
def test_the_wording_counts_only_in_records_without_codes(code, note):
    notes = ["no validation case holds dx: c", note]
    assert read_flaws({"notes": notes}) == {code: [note]}
    assert read_flaws({"notes": notes, "flaws": {}}) == {}


def test_the_marks_of_new_notes_count_and_not_their_wording():
    marked = pickle.loads(pickle.dumps(Flaw.SCRIBBLES.make_warning("only strokes")))
    notes = [marked, *(note for _, note in RELEASED_NOTES)]
    record = {"notes": notes, "flaws": collect_flaws(notes, {})}
    assert collect_flaws(["another note"], record) == {"scribbles": ["only strokes"]}


def test_a_resumed_run_of_an_earlier_release_keeps_its_flaws():
    code, note = RELEASED_NOTES[0]
    notes = [note, Flaw.SCRIBBLES.make_warning("only strokes")]
    stored = json.loads(json.dumps({"notes": list(map(str, notes)), "flaws": collect_flaws(notes, {"notes": [note]})}))
    assert collect_flaws(stored["notes"], stored) == {code: [note], "scribbles": ["only strokes"]}
