"""Learning from videos without masks: what reaches the network, resuming, the plan, and what is remembered."""

import json
import shlex
import shutil
from types import SimpleNamespace

import numpy as np
import pydicom
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

from medvid import FrameByFrame, open_dataset, train
from medvid.cohort.lineage import Lineage
from medvid.media.augmenting.settings import AugmentConfig
from medvid.reports.next_round import _list_annotate_commands, choose_videos
from medvid.runs.records import read_unlabelled
from medvid.settings.parsing import parse_overrides
from medvid.training.loss_module import MarginalLoss
from medvid.training.teaching.perturbing import augment_geometry, augment_intensity, sample_boxes
from medvid.training.teaching.teacher import MeanTeacher, make_pseudo_labels
from medvid_core import plugins
from medvid_core.data.cases import UNLABELLED
from medvid_core.data.sampling import ChosenClip
from medvid_core.hookspecs import hookimpl
from medvid_core.io.tables import read_rows
from medvid_core.runs.stored import StoredRun
from medvid_core.training import TrainingMethod, step
from medvid_core.training.trainer import Trainer

SIDE = 32
DISC = (np.hypot(*(np.indices((SIDE, SIDE)) - SIDE / 2)) < 9).astype(np.uint8)
TINY = ("--model", "unet", "preset=tiny", "clip.frames=2", "clip.size=[32,32]", "train.batch_size=4", "split.val=0")
QUICK = (*TINY, "train.max_steps=8", "train.epochs=8", "train.workers=0", "evaluate.overlays=0")
TAUGHT = (*QUICK, "train.unlabelled=true", "augment.rotation_deg=10", "augment.brightness=0.2")


def write_videos(root, labelled, unlabelled=(), first=0):
    """Write a video of three frames for each name, such as ``p1a``, which without its last letter is the patient."""
    lines = ["file,mask,case_id,group_id"]
    masks = labelled if isinstance(labelled, dict) else dict.fromkeys(labelled, 255 * DISC)
    for name in (*masks, *unlabelled):
        frames = np.random.default_rng([first, *name.encode()]).integers(0, 90, (3, SIDE, SIDE), np.uint8) + 150 * DISC
        for kind, images in (("frames", frames), ("masks", [masks[name]] * 3 if name in masks else ())):
            for number, image in enumerate(images):
                (root / kind / name).mkdir(parents=True, exist_ok=True)
                Image.fromarray(image).save(root / kind / name / f"{number}.png")
        lines.append(f"frames/{name},{f'masks/{name}' * (name in masks)},{name},{name[:-1]}")
    (root / "manifest.csv").write_text("\n".join(lines))
    return root


def write_cine(file, patient, seed):
    cine = pydicom.Dataset()
    cine.SOPClassUID, cine.SOPInstanceUID = pydicom.uid.UltrasoundMultiFrameImageStorage, f"1.2.{seed + 1}"
    cine.PatientID, cine.StudyInstanceUID, cine.SeriesInstanceUID = patient, f"1.3.{seed + 1}", f"1.4.{seed + 1}"
    cine.set_pixel_data(np.random.default_rng(seed).integers(0, 255, (3, SIDE, SIDE), np.uint8), "MONOCHROME2", 8)
    file.parent.mkdir(exist_ok=True)
    cine.save_as(file, enforce_file_format=True)


LABELLED = [f"p{number}a" for number in range(5)]
OTHERS = [f"u{number}a" for number in range(8)]


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Five patients with a labelled and an unlabelled video each, and eight without any label."""
    return write_videos(tmp_path_factory.mktemp("data"), LABELLED, [*OTHERS, *(f"p{n}b" for n in range(5))])


def watch_batches(monkeypatch):
    """Return a list that receives every micro-batch from which a gradient is computed."""
    batches, compute_loss = [], step._compute_loss
    monkeypatch.setattr(step, "_compute_loss", lambda s, batch, c: batches.append(batch) or compute_loss(s, batch, c))
    return batches


@pytest.fixture(scope="module")
def taught(medvid, data, tmp_path_factory):
    out = tmp_path_factory.mktemp("taught") / "run"
    with pytest.MonkeyPatch.context() as patch:
        batches = watch_batches(patch)
        medvid(*TAUGHT, "--data", data, "train.ema=0.9", "--out", out)
    return SimpleNamespace(run=StoredRun(out), batches=batches)


def test_half_of_the_clips_are_unlabelled_after_the_warm_up_and_get_masks(taught):
    shares = [sum(name not in LABELLED for name in batch["case_id"]) for batch in taught.batches]
    assert shares == [0, 0, 2, 2, 2, 2, 2, 2]
    assert all(batch["mask_labelled"].all() for batch in taught.batches)
    assert all((batch["mask"] != UNLABELLED).flatten(1).any(1).all() for batch in taught.batches)


def test_the_record_counts_both_kinds_of_patients_and_leaves_nobody_out(taught):
    record = taught.run.record["dataset"]
    assert record["unlabelled"] == {"labelled_patients": 4, "patients": 8, "videos": 12}
    assert record["cases"] == {"train": 4, "val": 0, "test": 1}
    assert record["skipped"] == {}


def test_a_plan_teaches_a_network_of_ones_own(data, tmp_path, monkeypatch):
    batches, settings = watch_batches(monkeypatch), {"train.max_steps": 4, "train.measure": False, "clip.frames": 1}
    settings["train.unlabelled"] = True
    run = train(FrameByFrame(torch.nn.Conv2d(3, 1, 3, padding=1)), data=data, settings=settings, out=tmp_path / "run")
    assert set(batches[-1]["case_id"][1::2]) <= set(read_unlabelled(run))
    assert batches[-1]["mask_labelled"].all()


def test_no_frame_of_a_held_out_patient_reaches_the_network(medvid, data, tmp_path, monkeypatch):
    further = write_videos(tmp_path / "further", [], ["x0a"], first=1)
    for name in LABELLED:  # copies under other names, and other videos of the patients of these copies
        shutil.copytree(data / "frames" / name, further / "frames" / f"copy-{name}")
        shutil.copytree(write_videos(tmp_path / name, [], ["z"], ord(name[1])) / "frames/z", further / f"more-{name}")
        with open(further / "manifest.csv", "a") as file:
            file.write(f"\nframes/copy-{name},,copy-{name},alias-{name}\nmore-{name},,more-{name},alias-{name}")
    batches = watch_batches(monkeypatch)
    monkeypatch.setattr("medvid.planning.step_time.UNLABELLED_CLIP_REPEATS", 1)
    words = ("split.val=0.2", "train.max_steps=16", "train.epochs=16", f"train.unlabelled_data={further}")
    medvid(*QUICK, "--data", data, *words, "--out", tmp_path / "run")
    run = StoredRun(tmp_path / "run")
    trained = run.splits["train"]
    assert len(trained) == 3
    of_trained = [each for name in trained for each in (f"{name[:-1]}b", f"unlabelled/more-{name}")]
    assert set(read_unlabelled(run)) == {*OTHERS, "unlabelled/x0a", *of_trained}
    seen = {name for batch in batches for name in batch["case_id"]}
    assert set(trained) < seen <= {*trained, *read_unlabelled(run)}


@pytest.mark.slow
def test_each_fold_learns_only_from_the_videos_of_patients_that_it_does_not_test(medvid, data, tmp_path):
    medvid("cv", "--folds", 2, *TAUGHT, "--data", data, "train.max_steps=2", "--out", tmp_path / "cv")
    runs = StoredRun(tmp_path / "cv").runs
    assert len(runs) == 2
    for run in runs:
        assert set(read_unlabelled(run)) == {*OTHERS, *(f"{name[:-1]}b" for name in run.splits["train"])}


def test_loose_dicom_files_of_a_held_out_patient_are_recognised_by_their_headers(medvid, tmp_path):
    root = write_videos(tmp_path / "data", LABELLED)
    lines = ["file,mask,case_id,group_id"]
    for seed, name in enumerate(LABELLED):
        write_cine(root / f"{name}.dcm", name, seed)
        write_cine(tmp_path / "more" / f"{name}.dcm", name, 100 + seed)
        lines.append(f"{name}.dcm,masks/{name},{name},{name[:-1]}")
    (root / "manifest.csv").write_text("\n".join(lines))
    words = (f"train.unlabelled_data={tmp_path / 'more'}", "train.max_steps=1", "split.test=0.4", "split.same_ids=true")
    medvid(*QUICK, "--data", root, *words, "--out", tmp_path / "run")
    run = StoredRun(tmp_path / "run")
    assert len(read_unlabelled(run)) == len(run.splits["train"]) == 3


def kill_after_step_6(monkeypatch):
    save = Trainer.save

    def save_and_die(session):
        save(session)
        if session.state.step == 6:
            raise SystemExit(9)

    monkeypatch.setattr(Trainer, "save", save_and_die)


def assert_same_weights(one, other):
    torch.testing.assert_close(*(load_file(run / "model.safetensors") for run in (one, other)), rtol=0, atol=0)


@pytest.mark.slow
def test_a_killed_run_ends_with_the_same_weights_even_if_videos_are_added(medvid, taught, data, tmp_path, monkeypatch):
    moved = shutil.copytree(data, tmp_path / "data")
    with monkeypatch.context() as patch:
        kill_after_step_6(patch)
        with pytest.raises(SystemExit):
            medvid(*TAUGHT, "--data", moved, "train.ema=0.9", "--out", tmp_path / "run")
    write_videos(moved, LABELLED, ["a0a", *OTHERS, *(f"p{n}b" for n in range(5))])
    medvid("train", "--resume", tmp_path / "run")
    assert_same_weights(tmp_path / "run", taught.run)


_KILLED = """
import sys
from medvid.cli.main import main
from medvid_core.training import loop

finish_step = loop._StepScheduler.finish_step

def finish_step_and_stop(schedule, *arguments):
    finish_step(schedule, *arguments)
    if schedule.state.step == 7:
        raise SystemExit(9)

loop._StepScheduler.finish_step = finish_step_and_stop
main(sys.argv[1:])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", [(), pytest.param(("train.shard=true", "train.batch_size=2"), marks=pytest.mark.exhaustive)]
)
def test_two_processes_teach_and_resume_to_the_bit(forked, data, tmp_path, words):
    words = ("--model", "vivim", *TAUGHT[2:], "--data", data, "train.ema=0.9", *words)
    (script := tmp_path / "killed.py").write_text(_KILLED)
    forked.run_two("-m", "medvid", *words, "--out", tmp_path / "whole")
    assert forked.run_two(script, *words, "--out", tmp_path / "killed", check=False).returncode
    assert StoredRun(tmp_path / "killed").status != "done"
    forked.run_two("-m", "medvid", "train", "--resume", tmp_path / "killed")
    assert StoredRun(tmp_path / "killed").record["hardware"]["processes"] == 2
    assert_same_weights(tmp_path / "killed", tmp_path / "whole")


def test_unreadable_videos_are_named_and_skipped(medvid, tmp_path):
    root = write_videos(tmp_path / "data", LABELLED, OTHERS[:1])
    for number in (1, 2):
        (root / "frames" / "u0a" / f"{number}.png").write_text("no image")
    shutil.copytree(root / "frames" / "p0a", tmp_path / "more" / "earlier" / "overlays")
    (tmp_path / "more" / "earlier" / "run.json").write_text("{}")
    (tmp_path / "more" / "broken.mp4").write_text("no video")
    shutil.copytree(write_videos(tmp_path / "x", [], ["xa"]) / "frames" / "xa", tmp_path / "more" / "sound")
    medvid(*QUICK, "--data", root, f"train.unlabelled_data={tmp_path / 'more'}", "--out", tmp_path / "run")
    notes = "\n".join(StoredRun(tmp_path / "run").record["notes"])
    assert "The run excludes unlabelled/broken" in notes
    assert "The case u0a is excluded" in notes
    assert read_unlabelled(StoredRun(tmp_path / "run")) == ["u0a", "unlabelled/sound"]
    assert "1 unlabelled video cannot be matched with the validation and test patients" in notes


def test_a_further_folder_without_videos_is_refused(refused, data, tmp_path):
    message = refused(*QUICK, "--data", data, f"train.unlabelled_data={tmp_path / 'none'}", "--out", tmp_path / "run")
    assert message.startswith(f"train.unlabelled_data={tmp_path / 'none'} cannot be read.")


def test_the_clips_to_decode_do_not_grow_with_the_number_of_videos():
    def count_clips(videos):
        teacher = object.__new__(MeanTeacher)
        batches = SimpleNamespace(batch_size=3)
        teacher.session = SimpleNamespace(batches=batches, config=SimpleNamespace(seed=0))
        teacher.first_step, teacher.clip_count, teacher._cut_clip = 0, 30, lambda number: (number % videos, number)
        chosen = [teacher.choose_clips(number) for number in range(80)]
        assert sum(map(len, chosen)) == 80 * 3 // 2
        return len({clip for each in chosen for clip in each.values()})

    assert count_clips(30) == count_clips(3000) <= 30


def test_the_teacher_draws_the_likeliest_class_of_each_pixel():
    masks = torch.arange(2 * 3 * 5 * 7).view(2, 3, 5, 7) % 4
    assert torch.equal(make_pseudo_labels(torch.nn.functional.one_hot(masks).movedim(-1, 2).float()), masks)


def test_overflows_teach_nothing():
    logits = torch.tensor([0.1, -0.1, np.nan, np.inf]).view(1, 1, 1, 1, 4)
    assert make_pseudo_labels(logits).flatten().tolist() == [1, 0, UNLABELLED, UNLABELLED]


def test_a_clip_in_two_places_is_augmented_in_two_ways_and_its_padding_teaches_nothing(medvid, tmp_path, monkeypatch):
    root, batches = write_videos(tmp_path / "data", LABELLED, OTHERS[:1]), watch_batches(monkeypatch)
    monkeypatch.setattr("medvid.training.teaching.perturbing._PASTE_PROBABILITY", 0)
    medvid(*TAUGHT, "--data", root, "clip.frames=4", "train.max_steps=1", "--out", tmp_path / "run")
    (batch,) = batches
    assert batch["case_id"][1::2] == ["u0a", "u0a"]
    assert not torch.equal(batch["video"][1], batch["video"][3])
    assert (batch["mask"][1::2] != UNLABELLED).flatten(2).any(2).tolist() == [[True, True, True, False]] * 2


def test_masks_move_with_their_pictures_and_each_clip_in_its_own_way():
    torch.manual_seed(0)
    masks = torch.zeros(16, 2, 48, 64, dtype=torch.long)
    masks[:, 0, 10:30, 14:34], masks[:, 1, 20:36, 30:50] = 1, 1
    flips = {"horizontal_flip": 0.5, "vertical_flip": 0.5}
    config = AugmentConfig(rotation_deg=10, scale=0.12, translate=0.05, wide=0.5, deform=0.5, **flips)
    video, moved = augment_geometry(masks[:, :, None].expand(-1, -1, 3, -1, -1).float(), masks, config)
    assert ((video[:, :, 0] > 0.5) != (moved == 1)).sum() < 0.01 * masks.sum()
    assert set(moved.unique().tolist()) == {0, 1, UNLABELLED}
    assert len(moved.unique(dim=0)) == len(moved)


def test_a_turned_disc_stays_round_in_an_oblong_frame():
    disc = torch.from_numpy(np.hypot(*(np.indices((32, 96)) - [[[15.5]], [[47.5]]])) < 10).long().expand(8, 1, -1, -1)
    _, turned = augment_geometry(disc[:, :, None].float(), disc, AugmentConfig(rotation_deg=90))
    assert ((turned == 1) != disc).sum() < 0.1 * disc.sum()


def test_unlabelled_clips_get_only_the_changes_that_the_settings_ask_for():
    video, masks = torch.rand(4, 2, 3, 16, 16), torch.randint(3, (4, 2, 16, 16))
    torch.testing.assert_close(augment_geometry(video, masks, AugmentConfig()), (video, masks))
    torch.testing.assert_close(augment_intensity(video, AugmentConfig()), video)
    mirrored = augment_geometry(video, masks, AugmentConfig(horizontal_flip=1))
    torch.testing.assert_close(mirrored, (video.flip(-1), masks.flip(-1)))
    gains = (augment_intensity(video / 2, AugmentConfig(brightness=0.2)) / (video / 2)).flatten(1)
    assert gains.std(1).max() < 0.01 < gains[:, 0].std()


def test_half_of_the_unlabelled_clips_get_a_box_of_a_third_to_three_quarters_of_each_side():
    torch.manual_seed(0)
    boxes = sample_boxes(200, (24, 48), torch.device("cpu"))[:, 0]
    boxes = boxes[boxes.flatten(1).any(1)]
    heights, widths = boxes.any(2).sum(1), boxes.any(1).sum(1)
    assert 80 < len(boxes) < 120
    assert (heights.min(), heights.max(), widths.min(), widths.max()) == (8, 18, 16, 36)


def test_a_rehearsal_times_the_teacher(medvid, data, tmp_path, monkeypatch):
    class Rehearsed(BaseException):
        pass

    def end_rehearsal(teacher, batch):
        raise Rehearsed(batch["case_id"])

    monkeypatch.setattr(MeanTeacher, "_run_teacher", end_rehearsal)
    monkeypatch.setattr("medvid.planning.timing_cache.probe_load", lambda device: {"host_s": 0.004})
    words = ("--weights", "random", "clip.size=[32,32]", "train.unlabelled=true", f"cache={tmp_path / 'cache'}")
    with pytest.raises(Rehearsed, match="rehearsal"):
        medvid("--model", "unet", "--data", data, *words, "--out", tmp_path / "run")


@pytest.mark.parametrize(
    ("others", "words", "said"),
    [
        (8, (), "train.unlabelled=true"),
        (2, (), "2 unlabelled videos will not be used (5 patients with labels, and 2 without), because they are fewer"),
        (8, ("train.minutes=2",), "because the run is too short"),
        (8, ("train.max_steps=499",), "because the run is too short"),
        (8, ("train.unlabelled=false",), "train.unlabelled=false"),
        (8, ("preset=tiny",), "train.unlabelled=null"),
    ],
)
def test_the_plan_uses_unlabelled_videos_where_they_may_help(medvid, tmp_path, capsys, others, words, said):
    root = write_videos(tmp_path, LABELLED, OTHERS[:others])
    medvid("--model", "unet", "--data", root, "--weights", "random", "--print-config", *words)
    assert said in capsys.readouterr().out


@pytest.mark.parametrize(("patients", "is_taught"), [(19, "true"), (20, "false")])
def test_the_plan_teaches_only_beside_few_labelled_patients(medvid, tmp_path, capsys, patients, is_taught):
    root = write_videos(tmp_path, *([f"{kind}{number}a" for number in range(patients)] for kind in "pu"))
    medvid("--model", "unet", "--data", root, "--weights", "random", "--print-config", "split.test=0", "split.val=0")
    assert f"train.unlabelled={is_taught}" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("frames", "masks"),
    [
        ("JPEGImages/{}", "Annotations/{}"),
        ("Train/{}", "Train_GT/{}"),
        ("rawframes/benign/{}", "masks/benign/{}"),
        ("Frame/{}", "GT/{}"),
    ],
)
def test_videos_without_masks_are_found_in_every_layout(medvid, data, tmp_path, capsys, frames, masks):
    for name in (*LABELLED[:3], *OTHERS[:4]):
        shutil.copytree(data / "frames" / name, tmp_path / frames.format(name))
    for name in LABELLED[:3]:
        shutil.copytree(data / "masks" / name, tmp_path / masks.format(name))
    medvid("--model", "unet", "--data", tmp_path, "--weights", "random", "--print-config")
    assert "pseudo-labels for 4 unlabelled videos" in capsys.readouterr().out


def test_a_plugin_chooses_frames_and_changes_the_batch(medvid, data, tmp_path, monkeypatch):
    class Backwards(TrainingMethod):
        def __init__(self, session):
            self.case = session.training_cases[0]

        def choose_clips(self, step):
            return {3: ChosenClip(self.case, (2, -1))}

        def change_batch(self, batch, step):
            return {**batch, "noise": torch.rand(())}

    class Plugin:
        @hookimpl
        def medvid_method(self, session):
            return Backwards(session)

    batches, manager = watch_batches(monkeypatch), plugins.registry().manager
    manager.register(plugin := Plugin())
    try:
        medvid(*QUICK, "--data", data, "train.max_steps=2", "--out", tmp_path / "run")
    finally:
        manager.unregister(plugin)
    assert [batch["frame_index"][3].tolist() for batch in batches] == [[2, 0]] * 2
    assert batches[0]["frame_real"][3].tolist() == [True, False]
    assert batches[0]["noise"] != batches[1]["noise"]


def test_evaluate_tells_patients_seen_without_labels_from_labelled_ones(medvid, taught, tmp_path):
    root = write_videos(tmp_path / "data", [taught.run.splits["train"][0], "u0a", "u1a", "n0a"])
    medvid("evaluate", taught.run, "--data", root, "--out", tmp_path / "out")
    summary = json.loads((tmp_path / "out" / "summary.json").read_text("utf-8"))
    assert summary["dataset"]["cases"] == 3
    assert any("2 case(s) in training, but without labels: u0a, u1a" in note for note in summary["notes"])
    assert "seen_unlabelled" in summary["flaws"]


@pytest.mark.slow
def test_a_student_of_predicted_masks_is_not_tested_on_its_teachers_patients(medvid, taught, tmp_path):
    trained = taught.run.splits["train"]
    videos = write_videos(tmp_path / "videos", [], [*trained, *OTHERS[:2], "n0a", "n1a"])
    medvid("predict", taught.run, videos, "--no-video", "--out", tmp_path / "masks")
    words = (f"dataset.videos={videos}", "train.max_steps=1", "split.test=0.25")
    medvid(*QUICK, "--data", tmp_path / "masks", *words, "--out", tmp_path / "student")
    assert StoredRun(tmp_path / "student").splits["test"] == ["n0a", "n1a"]
    assert (tmp_path / "student" / StoredRun.INHERITED).is_file()


@pytest.mark.slow
def test_the_next_round_through_annotate_keeps_the_test_patients_and_can_be_compared(
    medvid, taught, data, tmp_path, capsys
):
    chosen, out = list(taught.run.record["to_outline"]["videos"])[:2], tmp_path / "annotated"
    medvid("annotate", data, "--model", taught.run, "--only", *chosen, "--out", out)
    assert "has no mask" not in "".join(capsys.readouterr())
    assert (out / StoredRun.INHERITED).is_file()
    medvid(*TAUGHT, "--weights", taught.run, "--data", out, "train.max_steps=1", "--out", tmp_path / "next")
    after = StoredRun(tmp_path / "next")
    assert after.splits["test"] == taught.run.splits["test"]
    assert set(after.splits["train"]) == {*taught.run.splits["train"], *chosen}
    assert set(read_unlabelled(after)) == set(read_unlabelled(taught.run)) - set(chosen)
    assert after.record["dataset"]["test_fingerprint"] == taught.run.record["dataset"]["test_fingerprint"]


def test_folds_test_patients_seen_without_labels_rather_than_labelled_ones(taught, tmp_path):
    trained, weights = taught.run.splits["train"], taught.run.model_file
    cases = open_dataset(str(write_videos(tmp_path, [*trained, *OTHERS[:3], "n0a"]))).cases
    lineage = Lineage.from_run_inputs(weights, str(tmp_path))
    config = SimpleNamespace(data_root=str(tmp_path), split=SimpleNamespace(same_ids=None))
    assert lineage.find_untestable(cases, config, min_patients=1) == {*trained, *OTHERS[:3]}
    assert lineage.find_untestable(cases, config, min_patients=3) == set(trained)


def test_the_report_names_videos_to_outline_and_the_command(taught, data):
    found = taught.run.record["to_outline"]
    assert len(set(found["videos"].values())) == 5
    assert set(found["videos"]) <= set(read_unlabelled(taught.run))
    (command,) = found["commands"]
    assert command.startswith(f"medvid-run annotate {data} --page --model ")
    assert command.endswith(" ".join(["--only", *found["videos"]]))
    assert "Videos to outline next" in taught.run.report.read_text("utf-8")


def test_the_command_to_outline_can_be_pasted_into_a_shell():
    given = {"dataset.classes": ["left ventricle", "wall, inner"], "dataset.group_column": "Patient's #"}
    (command,) = _list_annotate_commands("run", {"dataset.root": "my data"}, given, [SimpleNamespace(case_id="a")])
    assert parse_overrides(shlex.split(command)[3:5]) == given


def test_the_videos_to_outline_are_of_different_patients_and_new_ones_come_first():
    videos = [SimpleNamespace(group_id=name) for name in "abcdefgh" * 3]
    patients = [video.group_id for video in choose_videos(videos, set("abcde"))]
    assert len(patients) == len(set(patients)) == 5
    assert set(patients[:3]) == set("fgh")


def test_a_class_that_was_not_outlined_costs_no_more_than_background():
    def compute_loss(logits, case_id):
        def cross_entropy(outputs, batch):
            return {"loss": -outputs["mask"].log_softmax(2)[:, :, 0].sum()}

        loss = MarginalLoss(cross_entropy, "mask", {"partial": (2,)})
        return loss({"mask": torch.tensor(logits).view(1, 1, 3, 1, 1)}, {"case_id": [case_id]})["loss"].item()

    assert compute_loss([0.0, 0.0, 9.0], "partial") == pytest.approx(compute_loss([9.0, 0.0, 0.0], "partial"))
    assert compute_loss([0.0, 0.0, 9.0], "partial") < 0.001
    assert compute_loss([0.0, 9.0, 0.0], "partial") > 8
    assert compute_loss([0.0, 0.0, 9.0], "whole") > 8


@pytest.mark.slow
def test_a_partial_class_is_scored_only_where_it_was_outlined(medvid, refused, tmp_path):
    both = DISC.copy()
    both[:4] = 2
    root = write_videos(tmp_path / "data", {name: both if name < "p2" else DISC for name in LABELLED})
    words = (*QUICK, "--data", root, "dataset.classes=[background,lv,la]", "split.test=0", "train.max_steps=2")
    assert "Did you mean" in refused(*words, "train.partial_classes=[laa]", "--out", tmp_path / "wrong")
    medvid(*words, "train.partial_classes=[la]", "--out", tmp_path / "run")
    assert not any("outlined in only" in note for note in StoredRun(tmp_path / "run").record["notes"])
    scoring = ("evaluate", tmp_path / "run", "--split", "all", "--out", tmp_path / "scores")
    assert "cannot be mapped" in refused(*scoring, "evaluate.map=[~lv]")
    medvid(*scoring)
    for folder in ("run", "scores"):
        rows = list(read_rows(tmp_path / folder / "cases.csv"))
        assert [row["case_id"] for row in rows if row["dice/la"] not in ("", "nan")] == ["p0a", "p1a"]
        assert all(row["dice"] == row["dice/lv"] for row in rows[2:])
