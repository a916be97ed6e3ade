"""The mean of several models is the mean of what each predicts by itself, for every task."""

import dataclasses

import pytest
import torch
from torch import nn

from medvid import Predictor, open_dataset
from medvid.prediction.ensemble import Ensemble
from medvid.prediction.loading import load
from medvid.prediction.pipeline import predict_case, segment_case
from medvid.prediction.windows import Windows
from medvid.runs.weights import describe_weights_by_name
from medvid_core import create_model, save_model
from medvid_core.config.settings import ClipConfig
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import CheckpointError
from medvid_core.io.json import write_json
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ClipSpec, OutputSpec

MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myocardium"))
OTHERS = (
    OutputSpec(name="view", task="classification", classes=("a", "b", "c")),
    OutputSpec(name="signs", task="multilabel", classes=("x", "y")),
    OutputSpec(name="ef", task="regression", classes=("ef",)),
    OutputSpec(name="grade", task="ordinal", classes=("low", "middle", "high")),
    OutputSpec(name="phase", task="frame_classification", classes=("s", "d")),
    OutputSpec(name="stall", task="anomaly", classes=("stall",)),
)


class Anything(nn.Module):
    """Predicts for every task something that depends on the video and on the seed."""

    def __init__(self, seed):
        super().__init__()
        self.weights = torch.randn(20, 3, generator=torch.Generator().manual_seed(seed))
        self.medvid = ModelInfo("medvid-core/unet", "1", {}, OTHERS, ClipSpec(frames=3), 3, (16, 16))

    def forward(self, batch):
        frames = batch["video"].mean((2, 3, 4))[..., None]
        found, at = {}, 0
        for output in OTHERS:
            width = len(output.classes) - (output.task == "ordinal")
            value = torch.sin(frames * self.weights[at : at + width, 0] * 9 + self.weights[at : at + width, 1])
            at += width
            of_frames = output.task in ("frame_classification", "anomaly")
            found[output.name] = value if of_frames else value.mean(1)
        found["stall"] = found["stall"][..., 0]
        return found


@pytest.fixture(scope="module")
def case():
    return open_dataset("echo-phantom", cases=1, frames=7, size=(32, 32)).cases[0]


def windows(model, overlap=1):
    info = model.medvid
    return Windows(
        ClipPlan(ClipConfig(frames=info.frames, size=info.size, overlap=overlap), info.clip), 2, torch.device("cpu")
    )


def test_every_task_is_averaged(case):
    models = [Anything(seed) for seed in range(3)]
    together = predict_case(Ensemble(models), OTHERS, case, windows(models[0]))
    alone = [predict_case(model, OTHERS, case, windows(model)) for model in models]
    assert together.keys() == {output.name for output in OTHERS}
    for name, value in together.items():
        torch.testing.assert_close(value, torch.stack([each[name] for each in alone]).mean(0), rtol=0, atol=1e-7)
        assert not torch.allclose(value, alone[0][name])


def unets(count=2, **changes):
    found = []
    for seed in range(count):
        torch.manual_seed(seed)
        found.append(create_model("unet", outputs=(MASK,), preset="tiny").eval())
    for name, value in changes.items():
        found[-1].medvid = dataclasses.replace(found[-1].medvid, **{name: value})
    return found


def test_masks_are_averaged_block_by_block(case):
    models = unets(3)
    together = list(segment_case(Ensemble(models), MASK, case, windows(models[0])))
    alone = [list(segment_case(model, MASK, case, windows(model))) for model in models]
    assert len(together) > 1
    assert [frame for block in together for frame in block.frames] == list(range(7))
    for number, block in enumerate(together):
        expected = torch.stack([blocks[number].probabilities for blocks in alone]).mean(0)
        torch.testing.assert_close(block.probabilities, expected, rtol=0, atol=1e-7)


def test_models_that_differ_are_not_averaged():
    with pytest.raises(CheckpointError, match=r"cannot be averaged: they differ in frames \(3 and 4\)"):
        Ensemble(unets(frames=4))
    other = OutputSpec(name="mask", task="segmentation", classes=("background", "rv"))
    with pytest.raises(CheckpointError, match="they differ in outputs"):
        Ensemble(unets(outputs=(other,)))
    mean = dataclasses.replace(MASK, center=(1.0,))  # of the training cases: differs between folds
    assert len(Ensemble(unets(outputs=(mean,)))) == 2


def test_folds_are_averaged_although_only_the_later_ones_name_their_initial_weights():
    """As in a cross-validation with --weights FILE that 0.1.0 began."""
    weights = describe_weights_by_name("start.safetensors")
    assert Ensemble(unets(weights=weights)).medvid.weights == weights


def test_models_from_different_initial_weights_are_not_averaged():
    models = unets(weights=describe_weights_by_name("start.safetensors"))
    models[0].medvid = dataclasses.replace(models[0].medvid, weights=describe_weights_by_name("other.safetensors"))
    with pytest.raises(CheckpointError, match="they differ in weights"):
        Ensemble(models)


def test_an_ensemble_reports_the_initial_weights_and_terms_of_all_members(tmp_path):
    """The first started at random, the second names its file only in its record, and the third knows its terms."""
    models = unets(3)
    published = {"name": "resnet18", "terms": "research only", "trained_on": "ImageNet", "datasets": ""}
    models[2].medvid = dataclasses.replace(models[2].medvid, weights=published)
    for number, model in enumerate(models):
        save_model(model, tmp_path / f"fold{number}" / "model.safetensors")
    write_json(tmp_path / "fold1" / "run.json", {"format": 2, "status": "done", "begun_from": {"file": "own.pt"}})
    write_json(tmp_path / "splits.json", {"folds": [{"test": [name], "val": []} for name in "abc"]})
    write_json(tmp_path / "cv.json", {"runs": ["fold0", "fold1", "fold2"]})
    assert load(tmp_path).initial_weights == {**published, "name": "random and own.pt and resnet18"}
    write_json(tmp_path / "cv.json", {"runs": ["fold2", "fold2"]})
    assert load(tmp_path).initial_weights == published


def test_a_folder_of_folds_is_loaded_as_one(tmp_path):
    for number, model in enumerate(unets()):
        save_model(model, tmp_path / f"fold{number}" / "model.safetensors")
    write_json(tmp_path / "splits.json", {"folds": [{"test": ["a"], "val": []}, {"test": ["b"], "val": []}]})
    with pytest.raises(CheckpointError, match=r"not finished.*cv\.json.*medvid-run cv"):
        load(tmp_path)
    write_json(tmp_path / "cv.json", {"runs": ["fold0", "fold1"]})
    loaded = load(tmp_path)
    assert isinstance(loaded.model, Ensemble)
    assert not loaded.model.training
    assert loaded.runs == (tmp_path / "fold0", tmp_path / "fold1")
    assert loaded.home == tmp_path
    assert StoredRun(tmp_path / "fold0").runs == ()
    assert load(tmp_path / "fold0").home == tmp_path / "fold0"


def test_a_list_of_models_is_an_ensemble_if_they_fit(tmp_path):
    frames = torch.randint(256, (4, 32, 32), dtype=torch.uint8)
    files = [tmp_path / f"{name}.safetensors" for name in "abc"]
    for file, output in zip(files, (OTHERS[0], OTHERS[0], OTHERS[1]), strict=True):
        save_model(create_model("cnn", outputs=[output], preset="tiny"), file)
    alone = [Predictor.load(file)(frames).scored.predicted["view"] for file in files[:2]]
    assert (alone[0] != alone[1]).any()
    torch.testing.assert_close(Predictor.load(files[:2])(frames).scored.predicted["view"], sum(alone) / 2)
    assert not Predictor.load(files[:1]).is_ensemble
    for members, said in (
        (files, r"a\.safetensors and .*c\.safetensors cannot be averaged: they differ in outputs .*signs"),
        ([files[0], files[0]], "twice"),
        ([], "is empty"),
        ([files[0], nn.Identity()], "save_model first"),
    ):
        with pytest.raises(CheckpointError, match=said):
            Predictor.load(members)
