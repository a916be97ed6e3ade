"""Few or partial labels: scribbles, classes that some videos leave out, a handful of patients, and added labels."""

import re

import numpy as np
import pytest
from PIL import Image

import medvid
from medvid.cli.main import main
from medvid.cohort.contents import CaseContent
from medvid.cohort.index import index_dataset
from medvid.cohort.partial_labels import warn_of_missing_background, warn_of_partial_classes, warn_of_scribbles
from medvid.cohort.splits.assignment import split_cases
from medvid.faults import collect_data_errors
from medvid.planning.detail import measure_detail
from medvid.runs.flaws import SCRIBBLES_NOTE
from medvid.settings.split import SplitConfig
from medvid_core import Case, plugins
from medvid_core.errors import DataError
from medvid_core.specs import DatasetSpec, OutputSpec, resolve

QUICK = ["preset=tiny", "clip.frames=2", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0"]
PLANNED = ["--weights", "random", "train.max_steps=1", "clip.size=[32,32]", "evaluate.overlays=0", "train.workers=0"]
SIDE = 48
DISC = (np.hypot(*(np.indices((SIDE, SIDE)) - SIDE / 2)) < 14).astype(np.uint8)


def scribble(background=True):
    """Return a stroke across `DISC`, and one around it."""
    strokes = np.full_like(DISC, 255)
    strokes[[2, -3]] = strokes[:, [2, -3]] = 0 if background else 255
    strokes[SIDE // 2, 16:32] = 1
    return strokes


def write_patients(root, count, mask=255 * DISC, drawn=(0, 1)):
    """Write a video of two frames for each patient, with masks on the ``drawn`` frames."""
    lines = ["file,mask,case_id,group_id"]
    for number in range(count):
        frames = np.random.default_rng(number).integers(0, 90, (2, SIDE, SIDE), np.uint8) + 150 * DISC
        for kind, images in (("frames", dict(enumerate(frames))), ("masks", dict.fromkeys(drawn, mask))):
            (root / kind / f"v{number}").mkdir(parents=True, exist_ok=True)
            for frame, image in images.items():
                Image.fromarray(image).save(root / kind / f"v{number}" / f"{frame}.png")
        lines.append(f"frames/v{number},masks/v{number},v{number},p{number}")
    (root / "manifest.csv").write_text("\n".join(lines))
    return root


def list_cases(root, **settings):
    spec = plugins.registry().get(DatasetSpec, "manifest")
    return index_dataset(spec, root, resolve(spec.config)(**settings)).cases


@pytest.mark.parametrize(
    ("mask", "counts"), [(DISC, (0, 0)), (scribble(), (1, 0)), (scribble(background=False), (1, 1))]
)
def test_scribbles_are_told_from_whole_masks(tmp_path, mask, counts):
    cases = list_cases(write_patients(tmp_path, 3, mask), mask_ignore=255)
    assert (len(warn_of_scribbles(cases)), len(warn_of_missing_background(cases))) == counts


def test_scribbles_are_planned_as_the_structure_that_they_stand_for(tmp_path):
    whole, strokes = (
        measure_detail(list_cases(write_patients(tmp_path / name, 2, mask), mask_ignore=255), (SIDE, SIDE))
        for name, mask in (("whole", DISC), ("strokes", scribble()))
    )
    assert strokes.thickness == pytest.approx(whole.thickness, rel=0.3)
    assert strokes.interpolate_ceiling(0.25) > 0.9


def test_scores_on_scribbles_get_a_caution_and_those_on_whole_masks_do_not(tmp_path):
    strokes, whole = write_patients(tmp_path / "strokes", 4, scribble()), write_patients(tmp_path / "whole", 2, DISC)
    run = medvid.train("unet", strokes, [*QUICK, "dataset.mask_ignore=255"], out=tmp_path / "run")
    assert f"caution  {SCRIBBLES_NOTE}" in run.printed
    assert f"Caution:</strong> {SCRIBBLES_NOTE}" in run.report.read_text("utf-8")
    assert SCRIBBLES_NOTE.text in medvid.evaluate(run, out=tmp_path / "again").notes
    assert SCRIBBLES_NOTE.text not in medvid.evaluate(run, whole, split="all", out=tmp_path / "other").notes


@pytest.mark.parametrize(
    ("presence", "is_named"),
    [
        ([(1, 1)] * 3 + [(1, 0)] * 9, True),
        ([(1, 0.3)] * 3 + [(1, 0)] * 9, False),  # an instrument that passes
        ([(0, 1)] * 3 + [(1, 0)] * 9, False),  # another kind of lesion
        ([(1, 1)] * 9 + [(1, 0)] * 3, False),  # slices that end above the structure
        ([(1, 1)] * 3 + [(0, 0)] * 9, False),  # healthy patients
    ],
)
def test_a_class_that_most_videos_leave_out_is_named(presence, is_named):
    output = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "la"))
    contents = {f"v{number}": CaseContent(frozenset(), presence=each) for number, each in enumerate(presence)}
    named = [warning.partition(".")[0] for warning in warn_of_partial_classes([], contents, [output])]
    assert named == ["The class la is outlined in only 3 of 12 videos"] * is_named


def test_the_check_notices_scribbles_and_a_class_that_most_videos_leave_out(tmp_path, capsys):
    with_atrium = scribble()
    with_atrium[10, 16:32] = 2
    data = write_patients(tmp_path / "data", 6, scribble())
    for file in data.glob("masks/v[01]/*.png"):
        Image.fromarray(with_atrium).save(file)
    settings = ["dataset.classes=[background,lv,la]", "dataset.mask_ignore=255"]
    main(["data", "check", str(data), "--out", str(tmp_path / "check"), *settings])
    printed = " ".join("".join(capsys.readouterr()).split())
    assert "la is outlined in only 2 of 6 videos" in printed
    assert SCRIBBLES_NOTE.text in printed


def test_masks_on_some_frames_get_one_message(tmp_path):
    with pytest.raises(DataError, match=r"mask_sparse=true .* 4 more cases\.$") as error:
        list_cases(write_patients(tmp_path, 5, drawn=(0,)))
    assert "\n" not in str(error.value)


def test_faults_that_no_setting_mends_are_all_listed():
    def check_all():
        with collect_data_errors() as checked:
            for name in "abc":
                with checked():
                    raise DataError(f"{name} is damaged. Replace it.")

    with pytest.raises(DataError, match="There are 3 faults in the data"):
        check_all()


@pytest.mark.parametrize("seed", range(5))
def test_the_patients_of_earlier_test_cases_are_the_test_part(seed):
    cases = [Case(case_id=str(n), group_id=f"p{n // 2}", frames=1, streams={}) for n in range(60)]
    before = {case.case_id for case in split_cases(cases[:20:2], SplitConfig(seed=seed))["test"]}
    after = split_cases(cases, SplitConfig(seed=seed), earlier_test_ids=before)
    assert {case.group_id for case in after["test"]} == {f"p{int(name) // 2}" for name in before}
    assert len(after["test"]) == 2 * len(before)
    assert after["val"]


def test_an_earlier_test_case_is_not_kept_if_its_patient_was_learnt_from():
    cases = [Case(case_id=str(n), group_id=f"p{n}", frames=1, streams={}) for n in range(12)]
    learnt = set("01234")
    kept = split_cases(cases, SplitConfig(), seen_ids=learnt, earlier_test_ids={"2", "7"})["test"]
    assert [case.case_id for case in kept] == ["7"]
    drawn = split_cases(cases, SplitConfig(), seen_ids=learnt, earlier_test_ids={"2"})
    assert drawn == split_cases(cases, SplitConfig(), seen_ids=learnt)


@pytest.mark.slow
def test_added_labels_keep_the_test_patients_and_can_be_compared(tmp_path):
    data = write_patients(tmp_path / "data", 8)
    first = medvid.train("unet", data, QUICK, out=tmp_path / "first")
    write_patients(data, 24)
    second = medvid.train("unet", None, QUICK, weights=first, out=tmp_path / "second")
    assert second.splits["test"] == first.splits["test"]
    assert "Only 2 of 24 patients are tested, as in --weights. For more, change split.seed." in second.notes
    medvid.compare([first, second], out=tmp_path / "gain")
    table = (tmp_path / "gain" / "comparison.md").read_text("utf-8")
    assert all(f"unet ({len(run.splits['train'])} training cases)" in table for run in (first, second))

    drawn_anew = medvid.train("unet", None, [*QUICK, "split.seed=1"], weights=first, out=tmp_path / "third")
    assert len(drawn_anew.splits["test"]) == 5
    with pytest.raises(DataError, match="in their test cases"):
        medvid.compare([first, drawn_anew], out=tmp_path / "refused")


@pytest.mark.slow
def test_three_patients_are_all_trained_on_and_the_named_command_tests_each(tmp_path):
    words = ["--model", "unet", "--data", str(write_patients(tmp_path / "data", 3)), *PLANNED]
    main([*words, "split.test=0", "--out", str(tmp_path / "run")])
    run = medvid.StoredRun(tmp_path / "run")
    assert len(run.splits["train"]) == 3
    (command,) = re.findall(r"medvid-run (cv [^,]*), leave out split.test,", "\n".join(run.notes))
    main([*command.split(), *words, "--out", str(tmp_path / "cv")])
    assert sorted(row["case_id"] for row in medvid.StoredRun(tmp_path / "cv").cases) == ["v0", "v1", "v2"]
    assert len(medvid.StoredRun(tmp_path / "cv" / "final").splits["train"]) == 3


def test_the_check_takes_rows_without_a_mask_for_no_problem(assert_mentions, tmp_path, capsys):
    manifest = write_patients(tmp_path / "data", 8) / "manifest.csv"
    manifest.write_text(re.sub("masks/v[567]", "", manifest.read_text()))
    main(["data", "check", str(manifest), "--out", str(tmp_path / "check")])
    said = capsys.readouterr().out
    assert_mentions(said, "3 videos without masks", "v5, v6, v7")
    assert "problems:" not in said
