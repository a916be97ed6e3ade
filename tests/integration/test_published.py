"""A run says when its network is medvid's variant, and the published one can be planned."""

import json

import pytest
import torch

import medvid as package
from medvid.settings.composition import resolve_config
from medvid.settings.config_file import read_config_file
from medvid.training.inputs import build_model_info
from medvid.training.planner import resolve_run
from medvid.training.request import TrainingRequest
from medvid_core import OutputSpec, create_model, load_model, plugins, save_model
from medvid_core.errors import ConfigError
from medvid_core.io.tables import read_rows
from medvid_vivim.upstream import describe_variant

MASK = OutputSpec(name="mask", task="segmentation", classes=("a",))
LABEL = OutputSpec(name="label", task="classification", classes=("a", "b"))
PHANTOMS = {
    "segmentation": ("echo-phantom", "dataset.cases=4"),
    "classification": ("gait-phantom", "dataset.patients=4"),
}


def plan(model, output, *words):
    """Return the settings of a planned command, and what its model says about itself."""
    data, size = PHANTOMS[output.task]
    request = TrainingRequest(model=model, data=data, settings=[size, *words], print_config=True)
    composed = resolve_run(request)[0]
    return composed, build_model_info(composed, (output,), ()).variant


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "output", "weights"),
    [
        ("vivim", MASK, "segformer-b3"),
        pytest.param("medivista-sam", MASK, "sam-vit-base", marks=pytest.mark.exhaustive),
        pytest.param("two-stream", LABEL, "slow-r50-kinetics", marks=pytest.mark.exhaustive),
    ],
)
def test_the_command_that_a_variant_names_plans_the_published_network(model, output, weights):
    variant = plan(model, output)[1]
    assert variant.startswith("medvid's variant of")
    composed, variant = plan(model, output, variant.rpartition(" ")[2], "train.minutes=600")
    assert (variant, composed.config.preset, composed.weights.name) == ("", "auto", weights)


@pytest.mark.parametrize(("model", "output"), [("vivim", MASK), ("medivista-sam", MASK), ("two-stream", LABEL)])
def test_the_preset_full_is_no_variant(model, output):
    composed = resolve_config(plugins.registry(), model, None, ("preset=full",))
    assert build_model_info(composed, (output,), ()).variant == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "output", "key"),
    [
        ("vivim", MASK, "model.standardise"),
        pytest.param("unet", MASK, "model.local_contrast", marks=pytest.mark.exhaustive),
        pytest.param("medivista-sam", MASK, "model.pixel_attention", marks=pytest.mark.exhaustive),
        ("cnn-mamba", LABEL, "model.linear_probe"),
    ],
)
def test_a_setting_that_only_the_planned_network_has_keeps_the_plan_and_its_weights(model, output, key):
    composed = plan(model, output, "preset=auto", f"{key}=true", "train.minutes=60")[0]
    assert composed.settings[key] is True
    assert composed.plan.weights
    with pytest.raises(ConfigError, match="seed"):
        plan(model, output, "preset=auto", f"{key}=true", "seed=-1")


@pytest.mark.slow
def test_a_plan_does_not_claim_the_weights_that_the_user_has_declined(medvid, capsys):
    words = ("preset=auto", "model.linear_probe=true", "--weights", "random", "--print-config")
    medvid("--model", "cnn", "dataset=motion-phantom", *words)
    assert "network: random weights, with the recipe" in capsys.readouterr().out


def test_the_removed_setting_names_the_method():
    with pytest.raises(ConfigError, match=r"no train\.published_network\. Set train\.method=paper"):
        plan("vivim", MASK, "train.published_network=true")
    with pytest.raises(ConfigError, match=r"no train\.published_network\. Leave it out"):
        plan("unet", MASK, "train.published_network=true")


@pytest.mark.parametrize("name", ["released", "paper", "ovarian"])
def test_a_method_is_no_preset(name):
    with pytest.raises(ConfigError, match=rf"not a preset\. Set train\.method={name}"):
        resolve_config(plugins.registry(), "vivim", overrides=[f"preset={name}"])


@pytest.mark.slow
def test_a_cv_that_began_with_a_removed_preset_goes_on_as_the_error_says(medvid, refused, tmp_path):
    words = (
        "cv --model vivim --data echo-phantom --folds 2 --resamples 100 dataset.cases=8 dataset.size=[32,32] "
        "model.depths=[1,1,1,1] model.widths=[4,4,8,8] model.heads=[1,1,2,2] model.decoder_width=8 metrics=[dice] "
        "model.mamba_depths=[1,1,1,1] clip.size=[32,32] train.batch_size=2 train.max_steps=0 evaluate.overlays=0"
    )
    command = [*words.split(), "--out", tmp_path / "cv"]
    medvid(*command, "--max-folds", 1, "preset=full", "model.edge=true")
    config = tmp_path / "cv/fold0/config.yaml"
    config.write_text(config.read_text("utf-8").replace("preset: full", "preset: paper"), "utf-8")
    record = json.loads(config.with_name("run.json").read_text("utf-8"))
    record["origins"]["model.edge"] = "preset paper"
    config.with_name("run.json").write_text(json.dumps(record), "utf-8")

    assert "To go on with a cv or compare that began with it, set preset=full" in refused(*command, "preset=paper")
    medvid(*command, "preset=full")
    assert read_config_file(tmp_path / "cv/fold1/config.yaml")["model.edge"] is True


@pytest.mark.parametrize("preset", ["auto", "ovarian"])
def test_a_stored_run_keeps_its_settings_and_gets_no_method(preset, tmp_path):
    words = ["preset=full", "loss=focal-tversky", "clip.blend=mean", "augment.preset=medium", "optimizer.lr=0.0002"]
    before = resolve_config(plugins.registry(), "vivim", overrides=words)
    stored = {**before.config.to_dict(), "preset": preset}
    stored["train"]["published_network"] = True
    (tmp_path / "config.yaml").write_text(json.dumps(stored), "utf-8")
    after = resolve_config(plugins.registry(), config_file=tmp_path / "config.yaml", is_resumed=True)
    assert after.method is None
    assert after.settings == {**before.settings, "preset": "auto" if preset == "auto" else "full"}


@pytest.mark.slow
def test_the_published_network_takes_the_settings_of_the_user():
    words = ["dataset.cases=4", "train.method=paper", "train.minutes=600", "model.details=8"]
    composed = resolve_run(TrainingRequest(model="vivim", data="echo-phantom", settings=words, print_config=True))[0]
    assert (composed.config.train.method, composed.config.model.config.details) == ("paper", 8)


@pytest.mark.slow
def test_a_run_names_its_variant_and_what_a_setting_has_cost(medvid, capsys, vtus, tmp_path):
    words = ("model.encoder=test_resnet", "clip.size=[32,32]", "clip.frames=2", "train.max_steps=1", "loss=dice-ce")
    medvid(
        "--model",
        "vivim",
        "--data",
        vtus(),
        *words,
        "train.minutes=1",
        "evaluate.overlays=0",
        "--out",
        tmp_path / "run",
    )
    shown = capsys.readouterr().err
    assert "Without preset=auto, train.minutes has no effect" in shown
    assert "variant  medvid's variant of Vivim, a U-Net on test_resnet with Mamba layers. The published" in shown
    assert "Because of model.encoder, this run uses preset=full, and has no time budget, planned sizes or pre" in shown
    assert "variant of Vivim, a U-Net on test_resnet" in (tmp_path / "run" / "report.html").read_text("utf-8")


@pytest.mark.parametrize("part", ["whole", "inner"])
def test_a_compiled_model_is_saved_and_loaded(tmp_path, part):
    model = create_model("unet", outputs=(MASK,), preset="tiny")
    weights = model.state_dict()
    if part == "inner":
        model.net = torch.compile(model.net, backend="eager")
    save_model(torch.compile(model, backend="eager") if part == "whole" else model, tmp_path / "model.safetensors")
    torch.testing.assert_close(load_model(tmp_path / "model.safetensors").state_dict(), weights, rtol=0, atol=0)


@pytest.mark.slow
def test_prediction_overlaps_its_windows_as_the_run_did(medvid, vtus, tmp_path):
    words = ("preset=tiny", "clip.overlap=2", "train.max_steps=1", "evaluate.overlays=0")
    medvid("--model", "vivim", "--data", (data := vtus()), *words, "--out", tmp_path / "run")
    predictor = package.Predictor.load((tmp_path / "run" / "model.safetensors").rename(tmp_path / "m.safetensors"))
    asked = ({}, {"overlap": 1}, {"settings": ["clip.overlap=0"]})
    assert [predictor.open(data, **each).windows.clip.overlap for each in asked] == [2, 1, 0]
    medvid("evaluate", tmp_path / "m.safetensors", "--data", data, "--out", tmp_path / "scores")
    assert json.loads((tmp_path / "scores" / "summary.json").read_text("utf-8"))["overlap"] == 2


@pytest.mark.slow
def test_a_planned_run_without_held_out_cases_scores_few_and_no_baselines(medvid, tmp_path):
    data = ("dataset.cases=12", "dataset.frames=2", "dataset.size=[32,32]", "split.test=0", "split.val=0")
    words = ("preset=auto", "--weights", "random", "train.max_steps=1", "clip.size=[32,32]", "evaluate.overlays=0")
    medvid("--model", "unet", *data, *words, "--out", tmp_path / "run")
    record = json.loads((tmp_path / "run" / "run.json").read_text("utf-8"))
    assert (len([*read_rows(tmp_path / "run" / "cases.csv")]), record["baselines"]) == (8, {})
    assert any(note.startswith("Only 8 of 12 training cases are scored") for note in record["notes"])


@pytest.mark.parametrize(
    ("config", "is_published"),
    [
        ({"decoder_width": 768, "depths": [3, 4, 18, 3], "widths": []}, True),
        ({"decoder_width": 8}, False),
        ({"conv_width": 2}, False),
        ({"heads": [1, 1, 1, 1]}, False),
        ({"reductions": [4, 4, 2, 1]}, False),
    ],
)
def test_a_vivim_of_any_other_size_is_a_variant(config, is_published):
    assert (describe_variant(config) == "") == is_published
