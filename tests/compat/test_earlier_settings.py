"""Stored settings have a format, and those without one keep the defaults of release 0.8.0."""

import dataclasses
import json
import lzma
import runpy
from pathlib import Path

import pytest
import yaml

import medvid
from medvid.settings.composition import resolve_config
from medvid.settings.config_file import read_config_file
from medvid.settings.stored import format_config
from medvid_core import OutputSpec, plugins
from medvid_core.config.legacy_defaults import FORMAT, read_earlier_defaults
from medvid_core.errors import CheckpointError, ConfigError
from medvid_core.io import checkpoint
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo

RELEASES = {
    path.name.removesuffix(".json.xz"): json.loads(lzma.decompress(path.read_bytes()))["settings"]
    for path in Path(__file__).with_name("stored").glob("0.[1-8].0.json.xz")
}
MASKS = [OutputSpec(name="mask", task="segmentation", classes=("lv",))]


def list_frozen():
    return {f"{owner}.{name}": value for owner, own in read_earlier_defaults().items() for name, value in own.items()}


@pytest.fixture(scope="module")
def todays_settings():
    return runpy.run_path(str(Path(__file__).with_name("surface.py")))["offered"]()["settings"]


@pytest.fixture
def change_the_recipe(monkeypatch):
    """Give U-Net other defaults than it had, as a later release may."""
    provided = plugins.registry().find("model", "unet")
    recipe = {**provided.spec.recipe, "model.coarsest": 16, "clip.rare_share": 0.5, "augment.deform": 0.3}
    changed = dataclasses.replace(provided, spec=dataclasses.replace(provided.spec, recipe=recipe))
    models = [changed if each is provided else each for each in plugins.registry().provided["model"]]
    monkeypatch.setitem(plugins.registry().provided, "model", models)


def test_the_table_has_the_defaults_of_the_release():
    frozen = list_frozen()
    released = {key: default for key, (default, _) in RELEASES["0.8.0"].items() if key in frozen}
    assert len(released) == 346
    assert {key: frozen[key] for key in released} == released


@pytest.mark.parametrize("release", RELEASES)
def test_the_table_has_every_setting_that_a_stored_file_can_lack(release, todays_settings):
    """If this fails, add your setting to earlier_defaults.yaml, with the value that behaves as release 0.8.0 did."""
    owners = {key.rpartition(".")[0] for key in RELEASES[release]}
    known = [key for key in todays_settings if key.rpartition(".")[0] in owners]
    lacking = {key for key in known if key not in RELEASES[release] or key.startswith("model ")}
    assert lacking - list_frozen().keys() == set()


def test_the_table_has_no_setting_that_is_gone(todays_settings):
    assert list_frozen().keys() - todays_settings.keys() == set()


def test_a_better_default_does_not_change_a_stored_run(stored, request):
    file = stored / "interrupted" / "config.yaml"
    before = resolve_config(plugins.registry(), config_file=file).settings
    request.getfixturevalue("change_the_recipe")
    assert resolve_config(plugins.registry(), "unet", overrides=["preset=tiny"]).settings["clip.rare_share"] == 0.5
    assert resolve_config(plugins.registry(), config_file=file).settings == before


@pytest.mark.usefixtures("change_the_recipe")
def test_a_file_that_is_written_by_hand_gets_todays_defaults(tmp_path):
    (tmp_path / "mine.yaml").write_text("model: unet\nclip:\n  frames: 2\n")
    assert resolve_config(plugins.registry(), config_file=tmp_path / "mine.yaml").settings["clip.rare_share"] == 0.5


def test_a_configuration_states_its_format_and_a_later_one_is_refused(tmp_path):
    composed = resolve_config(plugins.registry(), "unet", overrides=["preset=tiny"])
    file = tmp_path / "config.yaml"
    file.write_text(format_config(composed.config))
    assert yaml.safe_load(file.read_text())["format"] == FORMAT
    assert read_config_file(file) == composed.settings
    file.write_text(file.read_text().replace(f"format: {FORMAT}", f"format: {FORMAT + 1}", 1))
    with pytest.raises(ConfigError, match=r"config\.yaml was written by a later version of medvid"):
        read_config_file(file)


def test_a_model_file_states_all_its_settings_and_their_format(tmp_path):
    medvid.save_model(medvid.create_model("unet", outputs=MASKS, preset="tiny"), tmp_path / "model.safetensors")
    tensors, header = checkpoint.read(tmp_path / "model.safetensors")
    assert header["settings_format"] == FORMAT
    assert header["model"]["config"].keys() >= read_earlier_defaults()["model medvid-standard/unet"].keys()
    checkpoint.write(tmp_path / "model.safetensors", tensors, header | {"settings_format": FORMAT + 1})
    with pytest.raises(CheckpointError, match="written by a later version of medvid"):
        medvid.load_model(tmp_path / "model.safetensors")


def test_an_earlier_model_gets_the_frozen_defaults_and_keeps_the_name_that_its_predictions_know():
    written = get_model_info(medvid.create_model("unet", outputs=MASKS, preset="tiny")).to_dict()
    written["config"] = {"channels": [4, 8]}
    written["preprocess"] = {"name": "gait", "stride": 2}
    info = ModelInfo.from_header({"model": written})
    assert info.config == {**read_earlier_defaults()["model medvid-standard/unet"], "channels": [4, 8]}
    assert info.preprocess == {"name": "gait", "stride": 2, "rate": 0.0, "needs_walk": False}
    assert info.to_dict() == written
    assert ModelInfo.from_header(info.to_header()) == info
