"""One answer per study: the formulas, the fits, and the commands that count studies."""

import json
import shlex
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

from medvid.apply import predict
from medvid.prediction.pooling import bags
from medvid.prediction.studies import choose_pooling, describe_pooling, merge_into_studies, warn_of_pooling_choice
from medvid.settings.evaluation import StudyConfig
from medvid_core import Case, ConfigError, DataError, OutputSpec, load_model
from medvid_core.io.tables import read_rows
from medvid_standard.datasets import manifest
from medvid_standard.layers.fitted_pooling import by_attention, by_view

NUMBER = OutputSpec(name="y", task="regression", classes=("y",))
CLASS = OutputSpec(name="y", task="classification", classes=("normal", "ill"))
GRADE = OutputSpec(name="y", task="ordinal", classes=("none", "mild", "severe"))
LABELS = OutputSpec(name="y", task="multilabel", classes=("a", "b"))


def video(name, study="s", patient="p", **more):
    return Case(case_id=name, group_id=patient, study_id=study, frames=1, streams={}, **more)


@pytest.mark.parametrize(
    ("pool", "output", "answers", "wanted"),
    [
        ("mean", NUMBER, [[10], None, [20], [90]], [40]),
        ("median", NUMBER, [[10], [90], [20]], [20]),
        ("median", NUMBER, [[10], [90], [20], [30]], [25]),
        ("median", replace(CLASS, classes=tuple("abc")), np.eye(3).tolist(), [1 / 3] * 3),
        ("top", NUMBER, [[7]], [7]),
        ("top", LABELS, [[0.9, 0], [0.7, 0.2], [0, 0.4]], [0.8, 0.3]),
        ("top", CLASS, [[1, 0], [0.1, 0.9], [1, 0], [0.3, 0.7]], [0.2, 0.8]),
    ],
)
def test_formulas_in_any_order(pool, output, answers, wanted, monkeypatch):
    def answer(model, outputs, clip, windows):
        if answers[int(clip.case_id)] is None:
            raise DataError("damaged")
        return {"y": torch.tensor(answers[int(clip.case_id)]).float()}

    monkeypatch.setattr(bags, "predict_case", answer)
    monkeypatch.setattr(bags, "get_model_info", lambda model: SimpleNamespace(pooling={"top": 2}))
    clips = tuple(video(str(number)) for number in range(len(answers)))
    for order in (clips, clips[::-1]):
        assert getattr(bags, pool)(None, [output], video("s", clips=order), None)["y"].tolist() == pytest.approx(wanted)


def test_a_study_belongs_to_one_patient_and_counts_copies_once():
    videos = [
        video("a", view="A4C", recording="1"),
        video("copy", view="a4c", recording="1"),
        video("b", view="PLAX", targets={"y": 5.0}),
        video("c", patient="q", view="A4C"),
        video("d", study="t", view="PLAX"),
    ]
    pooling = choose_pooling(StudyConfig(views=("A4C",)), videos, [NUMBER])
    found = [(study.case_id, len(study.clips), study.targets) for study in merge_into_studies(videos, pooling)]
    assert found == [("p/s", 1, {"y": 5.0}), ("q/s", 1, {})]
    assert merge_into_studies(videos[:1], pooling, videos)[0].case_id == "p/s"
    assert describe_pooling(videos, pooling)[1].startswith("1 of 3 studies")


def test_a_classifier_of_views_is_not_pooled():
    videos = [video("a", targets={"y": 0}), video("b", targets={"y": 1})]
    assert choose_pooling(StudyConfig(), videos, [CLASS]) == {}
    assert "videos of study s differ in y" in warn_of_pooling_choice(StudyConfig(), videos, [CLASS])[0]
    assert warn_of_pooling_choice(StudyConfig(pool="none"), videos, [CLASS]) == []
    with pytest.raises(ConfigError, match="videos of study s differ in y"):
        choose_pooling(StudyConfig(pool="mean"), videos, [CLASS])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("output", "truths", "answers"),
    [
        (NUMBER, (0.0, 2.0), ([0.0], [2.0])),
        (CLASS, (0, 1), ([0.9, 0.1], [0.1, 0.9])),
        (GRADE, (0, 1), ([0.1, 0.1], [0.9, 0.1])),
        (LABELS, ((0, np.nan), (1, np.nan)), ([0.1, 0.5], [0.9, 0.5])),
    ],
)
def test_fits_find_the_video_that_is_right(output, truths, answers, monkeypatch):
    monkeypatch.setattr(by_attention, "NUM_STEPS", 40)
    torch.manual_seed(0)
    studies = []
    for number in range(60):
        count = 2 + number % 3
        said = torch.tensor(answers)[[number % 2, *torch.randint(2, (count - 1,)).tolist()]]
        features = 0.1 * torch.randn(count, 4) + torch.eye(count)[:, :1]
        bag = bags.Bag(torch.ones(count, dtype=bool), ("good", *["bad"] * (count - 1)), {"y": said}, features)
        studies.append((bag, video("s", patient=str(number), targets={"y": truths[number % 2]})))
    scores = by_view.fit_view_scores(studies, [output])
    assert (scores["good"] - scores["bad"])[0].exp() > 10
    state = by_attention.fit_attention_state(studies[:50], [output], seed=0)
    assert (
        min(
            by_attention.compute_gated_attention(state, by_attention._make_attention_inputs(bag)).softmax(0)[0, 0]
            for bag, _ in studies[50:]
        )
        > 0.8
    )


@pytest.fixture
def words(tmp_path, monkeypatch):
    """Twelve studies without patient ids; every third lacks view B."""
    monkeypatch.chdir(tmp_path)
    rows, rng = ["file,study_id,view,ef,site"], np.random.default_rng(0)
    for study in range(12):
        for view in "AB"[: 1 + bool(study % 3)]:
            Image.fromarray(rng.integers(0, 30 + 20 * study, (32, 32), np.uint8)).save(f"{study}{view}.png")
            rows.append(f"{study}{view}.png,s{study},{view},{30 + study},{study % 2}")
    Path("manifest.csv").write_text("\n".join(rows))
    data = ("--data", "manifest.csv", "dataset.targets=[ef]", "metrics=[mae]", "split.test=0.3", "split.val=0.2")
    return ("--model", "cnn-mamba", *data, "preset=tiny", "train.max_steps=2", "evaluate.overlays=1")


def answers(table):
    return {row["case_id"]: float(row["predicted/ef"]) for row in read_rows(Path(table))}


@pytest.mark.slow
def test_commands_count_studies(words, medvid, refused, monkeypatch):
    monkeypatch.setattr(by_attention, "NUM_STEPS", 20)
    medvid(*words, "--out", "run")
    medvid("evaluate", "run", "study.pool=none", "--out", "videos")
    single = answers("videos/cases.csv")
    for study, answer in answers("run/cases.csv").items():
        own = [value for name, value in single.items() if f"s{name[:-1]}" == study]
        assert (len(own), answer) == (1 + bool(int(study[1:]) % 3), pytest.approx(np.mean(own)))
    assert answers("run/clips.csv") == pytest.approx(single)
    medvid("report", "run")
    assert "view B alone" in Path("run/report.html").read_text("utf-8")

    advice = refused("evaluate", "run", "study.pool=attention").partition("with: medvid-run ")[2]
    medvid(*shlex.split(advice.replace("RUN", "run")), "--out", "attention")
    model = load_model("attention")
    predict(model, "1A.png", "one", video=False)
    predict(model, "manifest.csv", video=False)
    predicted = answers("predictions/predictions.csv")
    assert len(predicted) == 12
    assert answers("attention/cases.csv").items() <= predicted.items()

    medvid("evaluate", "run", "--split", "all", "study.views=[b]", "--by", "site", "--out", "b")
    assert "8 of 12 studies got" in Path("b/evaluation.html").read_text("utf-8")
    Path("1A.png").write_bytes(Path("1A.png").read_bytes()[:200])
    medvid("evaluate", "attention", "--split", "all", "--out", "damaged")
    assert answers("damaged/cases.csv")["s1"] == pytest.approx(answers("b/cases.csv")["s1"])
    assert "1A is excluded from study" in str(json.loads(Path("damaged/summary.json").read_text("utf-8"))["notes"])


def notes(record):
    return " ".join(json.loads(Path(record).read_text("utf-8"))["notes"])


def test_a_patient_named_in_one_row_holds_for_the_study(words):
    Path("merged.csv").write_text("file,study_id,group_id,label\n1A.png,s,p,a\n1B.png,s,,a\n2A.png,t,,b")
    for read in (manifest.index, manifest.unlabelled):
        assert [case.group_id for case in read(Path("merged.csv"), manifest.ManifestConfig()).cases] == ["p", "p", "t"]


@pytest.mark.slow
def test_views_are_never_ignored_in_silence(words, medvid, refused):
    assert "study.views needs one prediction" in refused(*words, "study.views=[A]", "study.pool=none")
    medvid(*words, "study.views=[a,BB]", "--out", "run")
    assert "No video has the view 'BB'" in notes("run/run.json")
    assert "the view 'a'" not in notes("run/run.json")
    medvid("evaluate", "run", "study.pool=none", "--split", "all", "--out", "videos")
    assert "8 video(s) name no such view" in notes("videos/summary.json")


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_refit_notices_other_parts(words, medvid):
    medvid(*words, "dataset.label_column=site", "--out", "run")
    refit = ("--config", "run/config.yaml", "train.max_steps=0", "--weights", "run/model.safetensors")
    medvid(*refit, "dataset.labels=[0,1]", "--out", "same")
    assert Path("same/splits.json").read_text("utf-8") == Path("run/splits.json").read_text("utf-8")
    assert "of 12 patients" not in notes("same/run.json")
    medvid(*refit, "split.test=0.5", "--out", "other")
    assert "4 of 12 patients" in notes("other/run.json")


@pytest.mark.exhaustive
@pytest.mark.slow
def test_attention_does_not_depend_on_the_cache_of_features(words, medvid, monkeypatch):
    uneven = {"w": torch.ones(by_attention.ATTENTION_WIDTH, 1), "std": torch.ones(1)}
    monkeypatch.setattr(
        by_attention, "fit_attention_state", lambda *given: next(by_attention._train_attention(*given)) | uneven
    )
    medvid(*words[2:], "--model", "probe", "model.tuning=frozen", "study.pool=attention", "--out", "run")
    for out in ("cold", "warm"):
        medvid("evaluate", "run", "--split", "all", "cache=new", "--out", out)
    assert Path("cold/clips.csv").read_text("utf-8") == Path("warm/clips.csv").read_text("utf-8")


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("pool", ["views", "attention"])
def test_folds_comparisons_and_processes(pool, words, medvid, refused, forked):
    medvid(*words, "train.max_steps=10", "split.test=0", "--out", "first")  # it learns from everybody
    words = (*words, f"study.pool={pool}", "train.max_steps=0", "--weights", "first/model.safetensors")
    assert "Leave --final out" in refused("cv", *(w for w in words if "split.test" not in w), "--final")
    words = (*words, "split.keep_shared=true")
    folds = (*(w for w in words if "split.test" not in w), "train.max_steps=2")  # so that the folds' models differ
    medvid("cv", *folds, "--folds", "2", "--resamples", "100", "--out", "cv")
    assert sorted(answers("cv/cases.csv")) == sorted(f"s{number}" for number in range(12))
    assert "that made --weights was trained" in Path("cv/cv.md").read_text("utf-8")
    assert "were not scored" not in Path("cv/cv.md").read_text("utf-8")
    each = []
    for number, model in enumerate(("cv", "cv/fold0", "cv/fold1")):
        medvid("predict", model, "manifest.csv", "--no-video", "--out", f"p{number}")
        each.append(answers(f"p{number}/predictions.csv")["s1"])
    assert each[1] != each[2]
    assert each[0] == pytest.approx(np.mean(each[1:]))
    medvid(*words, "--out", "one")
    forked.run_two("-m", "medvid", *words, "--out", "two")
    assert answers("two/cases.csv") == pytest.approx(answers("one/cases.csv"), abs=1e-3)
    medvid(*words, "study.pool=median", "--out", "median")
    medvid("compare", "median", "one", "--no-cost", "--resamples", "100", "--out", "compared")
    assert "A case is a study" in next(Path("compared").glob("*.md")).read_text("utf-8")
    medvid(*words, "study.pool=none", "--out", "none")
    assert "studies and videos" in refused("compare", "one", "none", "--out", "refused")
