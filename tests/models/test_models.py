"""Models by name: what Python users and the commands share."""

import dataclasses
import json
import re

import pytest
import torch
from torch import nn

import medvid_core
from medvid import create_loss, create_metric, list_datasets, list_losses, list_metrics, open_dataset
from medvid.settings.resolved import select_usable_outputs
from medvid_core import (
    CheckpointError,
    ConfigError,
    OutputSpec,
    PluginError,
    config_from_upstream,
    create_model,
    import_weights,
    list_models,
    load_model,
    plugins,
    save_model,
)
from medvid_core.models.build import get_model_info, get_model_spec
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import RegistryEntry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ClipSpec, check_tasks

BINARY = OutputSpec(name="mask", task="segmentation", classes=("lesion",))
MULTI = OutputSpec(name="anatomy", task="segmentation", classes=("background", "lv", "myocardium"))


def test_what_is_installed_is_listed():
    assert "unet" in list_models()
    assert {"echo-phantom", "vtus", "vos", "manifest"} <= set(list_datasets())
    assert {"cross-entropy", "dice", "dice-ce"} <= set(list_losses())
    assert {"dice", "jaccard", "precision", "recall", "specificity", "f-measure", "mae"} <= set(list_metrics())


def test_every_public_name_can_be_imported_and_no_other():
    for name in medvid_core.__all__:
        assert getattr(medvid_core, name) is not None
    with pytest.raises(AttributeError, match="surprise"):
        medvid_core.surprise  # noqa: B018


@pytest.mark.parametrize("output", [BINARY, MULTI])
@pytest.mark.parametrize("frames", [1, 4])
def test_the_baseline_keeps_the_shapes_of_the_contract(output, frames):
    """[B,T,C,H,W] → [B,T,K,H,W] under the output's name; frame by frame, clip by clip."""
    torch.manual_seed(0)
    model = create_model("unet", outputs=(output,), preset="tiny").eval()
    video = torch.randn(2, frames, 3, 32, 48)
    found = model({"video": video})
    assert {name: tuple(value.shape) for name, value in found.items()} == {
        output.name: (2, frames, len(output.classes), 32, 48)
    }
    alone = model({"video": video[1:, :1]})[output.name]
    assert torch.allclose(alone[0, 0], found[output.name][1, 0], atol=1e-6)


def test_settings_win_over_the_preset():
    model = create_model("UNet", outputs=(BINARY,), preset="tiny", channels=(4, 4, 4))
    info = get_model_info(model)
    assert info.name == "medvid-standard/unet"
    assert (info.config["channels"], info.frames, info.size) == ((4, 4, 4), 3, (32, 32))
    assert isinstance(create_model("medvid-core/unet", outputs=(BINARY,), preset="tiny"), nn.Module)


def test_requests_that_cannot_be_met():
    def text(error, *arguments, **options):
        with pytest.raises(error) as info:
            create_model(*arguments, **options)
        return str(info.value)

    assert text(PluginError, "vit", outputs=(BINARY,)).startswith("No model is called 'vit'. ")
    assert text(ConfigError, "unet", outputs=(BINARY,), preset="huge") == (
        "Model 'unet' has no preset 'huge'. Choose one of tiny, small, full."
    )
    assert text(ConfigError, "unet", outputs=(BINARY,), chanels=(4,)) == (
        "Unknown setting model.chanels. Did you mean 'model.channels'?"
    )
    assert text(ConfigError, "unet", outputs=(BINARY,), dropout="much").startswith(
        "model.dropout='much' (given) cannot be used: "
    )
    score = OutputSpec(name="ef", task="regression", classes=("ef",))
    refusal = text(ConfigError, "unet", outputs=(score,))
    assert re.search(r"'unet'.* segmentation.* regression.*'ef'.* medvid-run annotate", refusal)
    assert text(ConfigError, "unet", outputs=(BINARY,), channels=(4,)).startswith(
        "Model 'unet' cannot be built with these settings: "
    )


def test_a_module_of_unknown_origin_is_refused(assert_mentions, tmp_path):
    for call in (get_model_info, lambda module: save_model(module, tmp_path / "m.safetensors")):
        with pytest.raises(CheckpointError) as info:
            call(nn.Linear(1, 1))
        assert_mentions(
            info.value,
            "not made by",
            "medvid_core.create_model",
            "medvid.train(module, data)",
            "medvid.clips(data, module)",
        )
    assert not list(tmp_path.iterdir())


def test_a_description_survives_json():
    info = get_model_info(create_model("unet", outputs=(MULTI,), preset="tiny"))
    again = ModelInfo.from_header(json.loads(json.dumps(info.to_header())))
    assert dataclasses.replace(again, config={}) == dataclasses.replace(info, config={})
    assert {
        key: tuple(value) if isinstance(value, list) else value for key, value in again.config.items()
    } == info.config


def test_a_run_directory_loads_as_its_model(tiny_run):
    """From the directory or the file; in evaluation mode; with everything needed to use it."""
    model, same = load_model(tiny_run), load_model(str(tiny_run / "model.safetensors"))
    assert not model.training
    info = get_model_info(model)
    assert (info.frames, info.size, info.outputs[0].classes) == (3, (32, 32), ("background", "lv", "myocardium"))
    for one, other in zip(model.parameters(), same.parameters(), strict=True):
        assert torch.equal(one, other)


def test_imports_the_model_does_not_know():
    model = create_model("unet", outputs=(BINARY,), preset="tiny")
    with pytest.raises(ConfigError) as info:
        import_weights(model, "x.pth")
    assert str(info.value) == "Model 'unet' imports no weights of the kind 'upstream'. Known: timm."
    with pytest.raises(ConfigError) as info:
        config_from_upstream("unet", {})
    assert str(info.value) == "Model 'unet' has no upstream configuration to translate."


def test_data_sets_and_metrics_by_name(vtus, tmp_path):
    assert len(open_dataset("echo-phantom", cases=3).cases) == 3
    assert [case.case_id for case in open_dataset(vtus()).cases] == ["a", "b", "c", "d"]
    with pytest.raises(PluginError) as info:
        open_dataset(tmp_path / "absent")
    assert str(info.value).startswith(f"No dataset is called '{tmp_path}")
    with pytest.raises(PluginError) as info:
        create_metric("dise", (BINARY,))
    assert str(info.value).startswith("No metric is called 'dise'. Did you mean 'dice'?")


LABEL = OutputSpec(name="label", task="classification", classes=("benign", "malignant"))


def test_losses_and_metrics_refuse_tasks_they_do_not_do():
    for call, kind, name, advice in (
        (create_loss, "Loss", "dice", 'Set loss=auto, or leave the rest out with "outputs=[mask]".'),
        (create_metric, "Metric", "jaccard", "metrics=auto"),
    ):
        assert call(name, [BINARY])
        with pytest.raises(ConfigError, match=f"^{kind} {name!r}.* segmentation.* classification.*'label'") as info:
            call(name, [BINARY, LABEL])
        assert advice in str(info.value)


def test_the_outputs_a_model_can_use():
    """Data with masks and labels serve a model of either; data with labels alone do not serve U-Net."""
    spec = get_model_spec("unet")
    assert select_usable_outputs(spec, (LABEL, BINARY)) == (BINARY,)
    for none in ((LABEL,), ()):
        with pytest.raises(ConfigError):
            select_usable_outputs(spec, none)
    check_tasks(spec, [BINARY])


def test_clip_settings_come_from_the_recipe_and_then_the_preset(monkeypatch):
    """As in training: frames, size and stride; the model's own settings as well."""
    recipe = {"clip.stride": 3, "clip.frames": 7, "clip.size": [64, 48], "model.dropout": 0.25, "train.epochs": 2}
    spec = dataclasses.replace(
        get_model_spec("unet"), name="recipe-net", recipe=recipe, presets={"full": {}, "long": {"clip.frames": 9}}
    )
    registry = plugins.registry()
    monkeypatch.setitem(registry.provided, "model", [*registry.provided["model"], RegistryEntry("acme", "1", spec)])
    full, long = (
        get_model_info(create_model("recipe-net", outputs=(BINARY,), preset=name, channels=(4, 4, 4)))
        for name in ("full", "long")
    )
    assert (full.stride, full.frames, full.size, full.config["dropout"]) == (3, 7, (64, 48), 0.25)
    assert (long.stride, long.frames) == (3, 9)


def test_the_run_of_a_model_file(tmp_path):
    """A folder may be called checkpoints and be no run's."""
    file = tmp_path / "checkpoints" / "best.safetensors"
    assert StoredRun.of_model(file).path == file.parent
    (tmp_path / "run.json").write_text("{}")
    assert StoredRun.of_model(file).path == tmp_path
    assert StoredRun.of_model(tmp_path / "model.safetensors").path == tmp_path


def test_a_description_keeps_the_flag_among_the_numbers_of_an_alarm():
    rule = {"threshold": 0.5, "false_alarms_per_hour": 2, "patients": 12, "is_armed": False}
    output = OutputSpec(name="odd", task="anomaly", classes=("normal", "odd"))
    info = ModelInfo("unet", "1", {}, (output,), ClipSpec(), 4, (32, 32), alarms={"odd": rule})
    assert ModelInfo.from_header(json.loads(json.dumps(info.to_header()))).alarms == {"odd": rule}
