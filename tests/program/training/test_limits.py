"""A run may read only some of its cases and clips. They keep their parts, and nothing is left out in silence."""

import json
from collections import Counter
from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file

import medvid as api
from medvid.cohort.omitted import choose_omitted
from medvid.fitting import memory
from medvid.settings.composition import resolve_config
from medvid.training.epoch import limit_clips_per_case
from medvid_core import OutputSpec, plugins
from medvid_core.data.cases import Case, Source
from medvid_core.data.sampling import ClipItem
from medvid_core.errors import ConfigError
from medvid_core.io.tables import read_rows
from medvid_core.training.trainer import Trainer
from medvid_standard.prepare.staged import Staged

LIMITS = ("train.max_train_cases=3", "train.max_val_cases=1", "train.max_clips_per_case=1")
SHORT = ("preset=tiny", "train.max_steps=4", "train.epochs=99", "train.save_every_s=0", "evaluate.overlays=0")


def list_views(patients):
    video = {"video": Source(reader="frames")}
    return [
        Case(
            case_id=f"{patient}/{view}",
            group_id=str(patient),
            study_id="1",
            frames=2,
            streams=video,
            targets={"ef": 50},
        )
        for patient in range(patients)
        for view in ("2CH", "4CH")
    ]


def list_read(part, most, others=()):
    cases = list_views(40)
    config = resolve_config(plugins.registry(), "cnn-mamba", None, [f"train.max_{part}_cases={most}"]).config
    omitted = choose_omitted(
        {part: [*others, *cases]}, config, [OutputSpec(name="ef", task="regression", classes=("ef",))]
    )
    return [case.case_id.split("/") for case in cases if case.case_id not in omitted]


def test_training_reads_every_patient_before_any_twice_and_mixes_the_views():
    patients, views = zip(*list_read("train", 40), strict=True)
    assert len(set(patients)) == len(patients) == 40
    assert min(Counter(views).values()) >= 12


def test_videos_without_labels_take_no_place():
    unlabelled = [replace(case, case_id=f"other-{case.case_id}", targets={}) for case in list_views(100)]
    assert len(list_read("train", 10, unlabelled)) == 10


def test_a_rare_class_is_never_drawn_away():
    label = OutputSpec(name="label", task="classification", classes=("healthy", "ill"))
    cases = [replace(case, targets={"label": int(number % 100 == 7)}) for number, case in enumerate(list_views(500))]
    config = resolve_config(plugins.registry(), "cnn-mamba", None, ["train.max_train_cases=40"]).config
    omitted = choose_omitted({"train": cases}, config, [label])
    assert Counter(case.targets["label"] for case in cases if case.case_id not in omitted) == {0: 35, 1: 5}


def test_own_loops_get_the_training_clips_of_a_run_and_whole_test_videos():
    settings = ["preset=tiny", "dataset.cases=10", "dataset.frames=8", "clip.sampling=all"]

    def count(split, *limits):
        return len(api.clips("echo-phantom", model="unet", split=split, settings=[*settings, *limits]))

    assert (count("train", *LIMITS), count("test", *LIMITS)) == (3, count("test"))


def test_a_stored_limit_of_the_test_is_dropped(tmp_path):
    stored = tmp_path / "config.yaml"
    settings = resolve_config(plugins.registry(), "cnn-mamba", None, []).config.to_dict()
    del settings["train"]["max_windows"]
    settings["train"]["max_test_cases"] = 16
    stored.write_text(json.dumps(settings), "utf-8")
    assert resolve_config(plugins.registry(), config_file=stored).config.train.max_windows == 0


def test_a_limit_of_the_test_in_a_users_own_file_is_refused(tmp_path):
    (tmp_path / "own.yaml").write_text("train:\n  max_test_cases: 16\n", "utf-8")
    with pytest.raises(ConfigError, match="max_test_cases"):
        resolve_config(plugins.registry(), "cnn-mamba", config_file=tmp_path / "own.yaml")


@pytest.mark.slow
def test_a_model_that_has_learnt_from_one_window_answers_from_all(medvid, tmp_path):
    words = ("dataset.patients=10", "dataset.frames=16", "clip.frames=4", "clip.stride=1", "clip.sampling=all")
    words += ("clip.windows=1000", "train.max_windows=1")
    clips = api.clips("motion-phantom", model="cnn", split="train", settings=["preset=tiny", *words])
    medvid("--model", "cnn", "--data", "motion-phantom", *SHORT, *words, "--out", tmp_path / "run")
    assert len(clips) == len(json.loads((tmp_path / "run" / "splits.json").read_text("utf-8"))["train"])
    assert api.load_model(tmp_path / "run").medvid.windows == 1000


@pytest.mark.slow
def test_a_memory_is_filled_from_the_videos_that_are_read(medvid, tmp_path, monkeypatch):
    sizes, reservoir = set(), memory._Reservoir
    monkeypatch.setattr(memory, "_Reservoir", lambda size, seed: sizes.add(size) or reservoir(size, seed))
    words = (
        "--model",
        "cnn-mamba",
        "--data",
        "motion-phantom",
        "dataset.question=stall",
        "preset=tiny",
        "model.anomaly=memory",
    )
    words += ("model.encoder=none", "model.motion_size=16", "dataset.patients=24", "evaluate.overlays=0")
    medvid(*words, "train.max_train_cases=6", "--out", tmp_path / "run")
    assert min(sizes) >= len(api.load_model(tmp_path / "run").motions.entries) / 6


def test_a_study_is_scored_whole():
    assert list(Counter(patient for patient, _ in list_read("val", 9)).values()) == [2] * 5


@given(st.lists(st.integers(1, 40), min_size=1, max_size=6), st.integers(1, 8))
def test_the_clips_that_remain_are_spread_over_their_video(lengths, most):
    kept = limit_clips_per_case([ClipItem(case, n) for case, length in enumerate(lengths) for n in range(length)], most)
    for case, length in enumerate(lengths):
        starts = [item.start for item in kept if item.case == case]
        assert len(set(starts)) == len(starts) == min(most, length)
        gaps = [later - earlier for earlier, later in zip([-1, *starts], [*starts, length], strict=True)]
        assert max(gaps) <= length / len(starts) + 1


def test_single_clips_of_many_videos_show_the_whole_heartbeat():
    kept = limit_clips_per_case([ClipItem(case, start) for case in range(200) for start in range(20)], 1)
    assert {item.start for item in kept} == set(range(20))


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ("--model", "unet", "dataset.cases=20", "dataset.frames=8", "clip.sampling=all"),
        ("--model", "cnn-mamba", "dataset.patients=20", "model.frozen=true", "model.linear_probe=true"),
        ("--model", "two-stream", "dataset.patients=20", "dataset.frames=16"),
    ],
    ids=["masks", "a probe", "a preprocessor"],
)
def test_a_limited_run_says_so_and_resumes_and_scores_the_whole_test(medvid, tmp_path, monkeypatch, words):
    prepared, prepare = [], Staged.prepare
    monkeypatch.setattr(
        Staged, "prepare", lambda own, cases, *more: prepared.extend(cases) or prepare(own, cases, *more)
    )
    words = (*words, *SHORT, *LIMITS, f"cache={tmp_path / 'cache'}")
    medvid(*words, "--out", run := tmp_path / "whole")
    record, splits = (json.loads((run / name).read_text("utf-8")) for name in ("run.json", "splits.json"))
    read = {part: set(splits[part]) - set(splits["omitted"]) for part in ("train", "val", "test")}
    assert [len(ids) for ids in read.values()] == [3, 1, len(splits["test"])]
    assert {row["case_id"] for row in read_rows(run / "cases.csv")} == read["test"]
    assert {case.case_id for case in prepared} == (set().union(*read.values()) if "two-stream" in words else set())
    assert record["dataset"]["omitted"]["test"] == 0
    assert f"of which the run has read 3 + 1 + {len(splits['test'])}" in (run / "report.html").read_text("utf-8")

    def save_and_die(session, save=Trainer.save):
        save(session)
        if session.state.step == 2:
            raise SystemExit(9)

    with monkeypatch.context() as patch:
        patch.setattr(Trainer, "save", save_and_die)
        with pytest.raises(SystemExit):
            medvid(*words, "--out", tmp_path / "killed")
    medvid("--resume", tmp_path / "killed")
    resumed, whole = (load_file(tmp_path / name / "model.safetensors") for name in ("killed", "whole"))
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
