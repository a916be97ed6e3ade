"""A derived model carries a recipe and settings of its own."""

import pickle
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import medvid
from medvid import ConfigError, OutputSpec, Predictor
from medvid.experiments.compare.row_planning import plan_training_rows
from medvid.experiments.train_many import resolve_first_config, resolve_row_config
from medvid.own.models import register_model_temporarily
from medvid.settings.composition import resolve_config
from medvid.settings.explanation import explain_settings
from medvid.settings.method import describe_method
from medvid.training import benchmark
from medvid.training.planner import resolve_run
from medvid.training.request import TrainingRequest
from medvid_core import plugins
from medvid_core.specs import Row, Table

MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "a"))
PHANTOM = ["dataset.cases=6", "dataset.frames=2", "dataset.size=[32,32]", "outputs=[mask]"]
QUICK = [*PHANTOM, "preset=tiny", "train.max_steps=1", "evaluate.overlays=0", "evaluate.changed_cases=0"]
QUICK += ["metrics=[dice]", "train.workers=0"]


def smoothness(logits, target):
    return logits.diff(dim=-1).square().mean()


def deepen(network, head_layers):
    width = network.head.in_channels
    network.head = nn.Sequential(*(nn.Conv2d(width, width, 1) for _ in range(head_layers)), network.head)


def derive_deep(head_layers=2, **recipe):
    return medvid.derive("unet", name="deep", change=deepen, recipe=recipe, settings={"model.head_layers": head_layers})


def derive_smooth(weight=0.1):
    return medvid.derive("vivim", name="smooth", recipe={"loss": ["structure", (smoothness, weight)]})


def compose_for(model, *words):
    with register_model_temporarily(model) as name:
        return resolve_config(plugins.registry(), name, overrides=words)


@pytest.mark.parametrize("word", ["preset=small", "preset=full", "train.method=paper"])
def test_the_recipe_lies_between_the_base_model_and_the_user(word):
    ours = medvid.derive("vivim", name="ours", recipe={"optimizer.lr": 0.0321, "clip.frames": 3})
    composed = compose_for(ours, word, "clip.frames=7")
    assert (composed.config.optimizer.lr, composed.config.clip.frames) == (0.0321, 7)
    assert str(composed.origins["optimizer.lr"]) == "derived model ours"
    assert composed.config.model.name == "vivim"


def test_a_term_extends_the_loss_of_a_method_whose_network_stays():
    composed = compose_for(derive_smooth(), "train.method=paper")
    assert composed.config.loss.name == "structure + 0.1*own-smoothness"
    assert (composed.settings["loss.structure.edge"], composed.settings["model.edge"]) == ("paper", True)
    method = describe_method(composed)
    assert "changed_network" not in method
    assert any("own-smoothness" in difference for difference in method["differences"])


def test_the_users_choices_take_the_place_of_what_they_rule_out():
    ours = medvid.derive("vivim", name="ours", recipe={"train.method": "ovarian", "loss": "focal", "loss.gamma": 3})
    assert compose_for(ours).method.name == "ovarian"
    assert compose_for(ours, "preset=tiny").method is None
    assert "loss.gamma" not in compose_for(ours, "loss=dice").settings
    assert compose_for(ours, "loss=[dice,focal]").settings["loss.focal.gamma"] == 3
    assert compose_for(ours, "loss.focal.gamma=1").settings["loss.gamma"] == 1


def test_a_new_setting_is_shown_checked_and_stored(tmp_path):
    composed = compose_for(derive_deep(), "model.head_layers=3")
    assert "model.head_layers=3" in explain_settings(composed)
    assert pickle.loads(pickle.dumps(composed.config.model.config)) == composed.config.model.config
    with pytest.raises(ConfigError, match=r"model\.head_layers='many'.*must be an integer"):
        compose_for(derive_deep(), "model.head_layers=many")
    with pytest.raises(ConfigError, match=r"Unknown key 'model\.head_layer'.*model\.head_layers"):
        compose_for(derive_deep(), "model.head_layer=3")
    network = medvid.create_model(derive_deep(), outputs=[MASK], preset="tiny", head_layers=3)
    medvid.save_model(network, file := tmp_path / "model.safetensors")
    assert len(medvid.load_model(file, derive_deep()).head) == 4


def test_create_model_follows_the_recipe_and_builds_the_base_model():
    ours = medvid.derive("vivim", name="ours", recipe={"model.mixer": "attention"})
    info = medvid.create_model(ours, outputs=[MASK], preset="tiny").medvid
    assert (info.name, info.config["mixer"]) == ("medvid-vivim/vivim", "attention")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "does not differ"),
        ({"recipe": ["loss=dice"]}, "recipe has the type list"),
        ({"recipe": {"split.test": 0.5}}, "Set it when you train"),
        ({"recipe": {"weights": "dinov2-small"}}, r"weights=NAME.*compare.*model\.encoder"),
        ({"settings": {"model.head_layers": 2}}, "Nothing reads"),
        ({"change": deepen, "settings": {"train.epochs": 2}}, "go into recipe"),
        ({"change": deepen, "settings": {"model.head_layers": None}}, "does not tell its type"),
        ({"change": deepen, "settings": {"model.depth": 2}}, r"Write def change\(network, depth\)"),
        ({"change": lambda network, mixer: None, "settings": {"model.mixer": "gru"}}, r"has model\.mixer already"),
    ],
)
def test_what_cannot_work_is_refused_at_once(arguments, message):
    with pytest.raises(ConfigError, match=message):
        medvid.derive("vivim", name="ours", **arguments)


def test_a_plugin_names_its_loss():
    with plugins.is_loading.set(True), pytest.raises(ConfigError, match="medvid_losses"):
        derive_smooth()


@pytest.mark.slow
def test_it_is_planned_like_its_base_model():
    words = [*PHANTOM, "train.measure=false", "model.head_layers=1"]
    with register_model_temporarily(derive_deep(**{"loss": "focal", "clip.size": [48, 48]})) as name:
        request = TrainingRequest(model=name, data="echo-phantom", settings=words, weights=Path("random"))
        config = resolve_run(request)[0].config
    assert (config.preset, config.loss.name, config.clip.size) == ("auto", "focal", (48, 48))


@pytest.mark.slow
def test_rows_share_a_plan_whatever_their_recipes_and_new_settings(monkeypatch, tmp_path):
    def rehearse(composed, cases, seconds):
        return {"training_s": 0.01 + 0.05 * composed.settings.get("model.head_layers", 0), "clip_gb": 0.01}

    monkeypatch.setattr("medvid.planning.timing_cache.probe_load", lambda device: {"host_s": 0.01})
    monkeypatch.setattr(benchmark, "benchmark_run", rehearse)
    words = [*PHANTOM, "train.minutes=2", f"cache={tmp_path / 'cache'}", "model.head_layers=1"]
    request = TrainingRequest(data="echo-phantom", settings=words, weights=Path("random"))
    rows = (Row("one", model="deep"), Row("four", {"model.head_layers": 4}, "deep"), Row("base", model="unet"))
    with register_model_temporarily(derive_deep(**{"optimizer.lr": 0.0321})):
        planned = plan_training_rows(Table(summary="", rows=rows), ["deep", "unet"], request, tmp_path)
        first = resolve_first_config(planned, request.data)
        one, four, base = (resolve_row_config(row, first) for row in planned)
    assert one.settings == base.settings | {"model.name": "deep", "model.head_layers": 1, "optimizer.lr": 0.0321}
    assert four.settings == one.settings | {"model.head_layers": 4}
    assert str(base.origins["optimizer.lr"]).startswith("plan")
    assert base.plan.timings["rehearsals"][0]["measured"]["training_s"] == pytest.approx(0.21, rel=0.2)


@pytest.mark.slow
def test_a_run_of_a_recipe_needs_no_code_to_predict_and_notices_an_edit(tmp_path):
    run = medvid.train(derive_smooth(), None, QUICK, out=tmp_path / "run")
    frames = np.zeros((4, 32, 32), np.uint8)
    assert np.array_equal(Predictor.load(run)(frames).masks, Predictor.load(run, model=derive_smooth())(frames).masks)
    assert medvid.evaluate(run).record["results"] == run.record["results"]
    with pytest.raises(ConfigError, match=r"when smooth had loss\.name=.*0\.1\*.* now it has .*0\.2\*"):
        medvid.train(derive_smooth(0.2), resume=run)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_comparison_is_reused_until_a_recipe_or_a_default_is_edited(tmp_path):
    def compare(ours):
        return medvid.compare({"Base": "unet", "Ours": ours}, "echo-phantom", QUICK, folds=2, out=tmp_path / "out")

    compare(derive_deep(loss=["dice", smoothness]))
    assert "training run" not in compare(derive_deep(loss=["dice", smoothness])).printed
    for edited, key in ((derive_deep(), "loss"), (derive_deep(3, loss=["dice", smoothness]), "model.head_layers")):
        with pytest.raises(ConfigError, match=f"was trained with {key}"):
            compare(edited)


def test_an_optimiser_in_a_recipe_is_sent_to_the_call():
    with pytest.raises(ConfigError, match="Give the call the argument optimizer="):
        medvid.derive("unet", name="ours", recipe={"optimizer": torch.optim.SGD})
