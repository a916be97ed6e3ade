"""Finding nothing scores badly, the ill class is positive, and class weights do not distort probabilities."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from PIL import Image
from sklearn.metrics import average_precision_score, recall_score
from torch import nn

import medvid
from medvid.evaluation.analysis.finished import read_finished
from medvid.evaluation.findings import list_findings
from medvid.fitting.calibration import CalibrationGoals, add_calibration
from medvid.own.metric_forms import MetricCall
from medvid.prediction.calibration import correct_for_class_weights
from medvid.prediction.ensemble import Ensemble
from medvid_core.io.tables import read_rows
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

QUICK = ["preset=tiny", "train.workers=0", "evaluate.overlays=0", "clip.adapt=false", "clip.size=[32,32]"]


def make_output(*classes, task="classification"):
    return OutputSpec(name="label", task=task, classes=classes)


def make_cases(probabilities, true):
    return [
        ScoredCase(
            case_id=str(n), group_id=str(n), predicted={"label": np.array(p)}, true={"label": np.array(y, float)}
        )
        for n, (p, y) in enumerate(zip(probabilities, true, strict=True))
    ]


@pytest.mark.parametrize(
    ("ill", "healthy"),
    [
        ("abnormal", "normal"),
        ("ASD", "nonASD"),
        ("cancer", "Healthy controls"),
        ("adenoma", "benign"),
        ("benign", "normal"),
        ("not normal", "normal"),
        ("affected", "unaffected"),
        ("ataxic_gait", "normal_gait"),
        ("effusion", "no effusion"),
    ],
)
@pytest.mark.parametrize("order", [1, -1])
def test_the_ill_class_is_positive_in_either_order(ill, healthy, order):
    output = make_output(*(ill, healthy)[::order])
    cases = make_cases([(0.5, 0.5)] * 5, [output.classes.index(name) for name in (ill, *[healthy] * 4)])
    assert task_of(output).list_findings(output) == (ill,)
    assert [finding.name for finding in list_findings(output, cases)] == [ill]
    assert medvid.create_metric("average-precision", [output]).summarise(cases)["average-precision"] == 0.2
    assert f"positive is {ill} " in task_of(output).about_positive(output)
    assert f"Positive in the ROC curve: {ill}." in task_of(output).pictures(output, cases)


def test_the_second_class_is_positive_if_the_names_do_not_tell():
    output = make_output("a2c", "a4c")
    assert [finding.name for finding in list_findings(output, make_cases([(0.5, 0.5)], [0]))] == ["a4c"]


def test_scikit_learn_takes_the_ill_class_for_positive_unless_it_is_told():
    output = make_output("abnormal", "normal")
    always_normal = torch.tensor([[0.1, 0.9]] * 4, dtype=torch.float64)
    true = torch.tensor([0, 1, 1, 1])
    assert MetricCall(recall_score, output)(always_normal, true) == 0
    assert MetricCall(average_precision_score, output)(always_normal, true) == 0.25
    assert MetricCall(partial(recall_score, pos_label=1), output)(always_normal, true) == 1


@pytest.mark.parametrize("task", ["classification", "multilabel"])
def test_calibration_and_thresholds_hold_for_corrected_probabilities(task):
    """The network's odds are nine times too high, by its weights, and then too sure."""
    random = np.random.default_rng(0)
    log_odds = random.normal(-2.5, 1.5, 3000)
    is_ill = random.random(3000) < 1 / (1 + np.exp(-log_odds))
    weighted = torch.tensor(2 * (log_odds + np.log(9))).sigmoid()[:, None]
    if task == "classification":
        output = make_output("healthy", "ill")
        weighted = torch.cat([1 - weighted, weighted], 1)
    else:
        output = make_output("ill", task=task)
    info = medvid.create_model("cnn", outputs=[output], preset="tiny").medvid
    info = replace(info, class_weights={"label": (1.0, 9.0)[-len(output.classes) :]})
    cases = make_cases(weighted.tolist(), is_ill if task == "classification" else is_ill[:, None])
    (fit,) = add_calibration(info, cases, "made-up data", CalibrationGoals()).calibration
    risk = correct_for_class_weights(info, {"label": fit.apply(output, weighted)})["label"][:, -1].numpy()
    assert np.abs(risk - 1 / (1 + np.exp(-log_odds))).mean() < 0.015
    assert fit.prior[-1] == pytest.approx(risk.mean())
    assert (risk[is_ill] >= next(iter(fit.thresholds["ill"].values())) - 1e-9).mean() == pytest.approx(0.9, abs=0.01)


def save(path, pixels):
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(pixels.astype(np.uint8)).save(path)


def write_videos(folder, count, frames):
    """Write videos of noise, and return the first cells of their rows."""
    for video in range(count):
        for frame in range(frames):
            save(
                folder / f"v{video}" / f"{frame}.png",
                np.random.default_rng([video, frame]).integers(255, size=(32, 32)),
            )
    return [f"v{video},p{video}" for video in range(count)]


class Blind(nn.Module):
    """It marks nothing."""

    def __init__(self):
        super().__init__()
        self.level = nn.Parameter(torch.tensor(-9.0))

    def forward(self, video):
        return 0 * video[:, :, :1] + self.level


def write_masks(folder, shown_frames):
    rows = [f"{cells},m{video}" for video, cells in enumerate(write_videos(folder, 8, 4))]
    for video, frame in np.ndindex(8, 4):
        save(folder / f"m{video}" / f"{frame}.png", np.pad(np.full((8, 8), 255 * (frame < shown_frames)), 12))
    (folder / "manifest.csv").write_text("\n".join(["file,group_id,mask", *rows]))
    return folder


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shown_frames", "words", "first", "value"),
    [(1, [], "dice-present", 0), (4, [], "dice", 0), (1, ["metrics=[dice]"], "dice", 0.75)],
    ids=["absent", "always present", "the user's choice"],
)
def test_an_instrument_that_is_never_found_scores_zero(tmp_path, shown_frames, words, first, value):
    settings = [*QUICK, "train.max_steps=1", "clip.frames=1", "dataset.classes=[forceps]", "train.lesions=[]", *words]
    run = medvid.train(Blind(), write_masks(tmp_path / "data", shown_frames), settings, out=tmp_path / "run")
    again = medvid.evaluate(run, model=Blind(), out=tmp_path / "again")
    for record in (run.record, again.record):
        assert next(iter(record["results"].items())) == (first, value)
    assert run.record["baselines"]["untrained"].keys() == run.record["results"].keys()
    assert run.record["best"]["value"] == value
    assert all(run.record["metrics"].get(name, True) for name in ("dice", "jaccard", "f-measure"))
    assert not run.record["metrics"].get("mae")


class Prior(nn.Module):
    """It sees nothing, and so learns how common the loss makes each class."""

    def __init__(self, per_frame=False):
        super().__init__()
        self.logits = nn.Parameter(torch.zeros(2))
        self.per_frame = per_frame

    def forward(self, video):
        return self.logits.expand(*video.shape[: 1 + self.per_frame], 2).clone()


@pytest.mark.slow
@pytest.mark.parametrize("per_frame", [False, True])
def test_class_weights_change_the_decision_but_not_the_probability(tmp_path, per_frame):
    """A fifth is ill. With a weight of eight, the network gives that two thirds."""
    data = tmp_path / "data"
    cells = write_videos(data, 15, 5)
    parts = ["train"] * 10 + ["test"] * 5
    labels = ["ill" if video % 5 == 0 else "well" for video in range(15)]
    if per_frame:
        labels = ["0-0:ill;1-4:well"] * 15
    rows = map(",".join, zip(cells, parts, labels, strict=True))
    (data / "manifest.csv").write_text(
        "\n".join([f"file,group_id,split,{'frame_labels' if per_frame else 'label'}", *rows])
    )
    settings = [
        *QUICK,
        "clip.frames=5",
        "clip.stride=1",
        "split.val=0",
        "loss=by-task",
        "loss.class_weights=[8,1]",
        "train.batch_size=10",
    ]
    settings += ["train.epochs=40", "optimizer.name=sgd", "optimizer.lr=0.2", "optimizer.weight_decay=0"]
    network = Prior(per_frame)
    run = medvid.train(network, data, settings, out=tmp_path / "run")
    again = medvid.evaluate(run, model=network, out=tmp_path / "again")
    (output,) = run.record["dataset"]["outputs"]
    name = output["name"]
    for folder, record in ((tmp_path / "run", run.record), (tmp_path / "again", again.record)):
        row = next(read_rows(folder / ("frames.csv" if per_frame else "cases.csv")))
        assert float(row[f"p/{name}/ill"]) == pytest.approx(0.2, abs=0.02)
        assert float(row[f"weighted/{name}/ill"]) == pytest.approx(2 / 3, abs=0.03)
        assert row[f"predicted/{name}"] == "ill"
        assert record["results"]["frame-accuracy" if per_frame else "accuracy"] == pytest.approx(0.2)
    for case in read_finished(tmp_path / "run").scored.values():  # as cv, compare and report read it
        assert (case.get_weighted(name).argmax(-1) == 0).all()
        assert case.predicted[name][..., 0] == pytest.approx(0.2, abs=0.02)


def test_an_ensemble_is_corrected_once_and_decides_as_before():
    output = make_output("healthy", "ill")
    models = [medvid.create_model("cnn", outputs=[output], preset="tiny").eval() for _ in range(2)]
    frames = np.random.default_rng(0).integers(255, size=(4, 32, 32, 3), dtype=np.uint8)
    before = medvid.Predictor.load(Ensemble(models), device="cpu")(frames, fps=25)
    for model in models:
        model.medvid = replace(model.medvid, class_weights={"label": (1.0, 9.0)})
    after = medvid.Predictor.load(Ensemble(models), device="cpu")(frames, fps=25)
    healthy, ill = before.probabilities["label"].values()
    assert after.probabilities["label"]["ill"] == pytest.approx(ill / (ill + 9 * healthy))
    assert after.row["weighted/label/ill"] == pytest.approx(ill)
    assert after.labels == before.labels


@pytest.mark.slow
def test_clips_on_rare_events_do_not_raise_their_probability(tmp_path):
    rows = [f"{cells},0-4:well;5-5:ill;6-9:well" for cells in write_videos(tmp_path / "data", 10, 10)]
    (tmp_path / "data/manifest.csv").write_text("\n".join(["file,group_id,frame_labels", *rows]))
    settings = [*QUICK, "clip.frames=1", "clip.sampling=random", "clip.per_case=8", "clip.rare_share=0.5"]
    settings += ["split.val=0", "train.batch_size=16", "train.epochs=15", "optimizer.name=sgd", "optimizer.lr=0.1"]
    run = medvid.train(Prior(per_frame=True), tmp_path / "data", [*settings, "loss=by-task"], out=tmp_path / "run")
    name = run.record["dataset"]["outputs"][0]["name"]
    row = next(read_rows(tmp_path / "run/frames.csv"))
    assert float(row[f"weighted/{name}/ill"]) > 0.3
    assert float(row[f"p/{name}/ill"]) == pytest.approx(0.1, abs=0.03)
