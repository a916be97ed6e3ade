"""Any network of timm, by its repository or its file."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import timm
import torch
from safetensors.torch import save_file

from medvid.hub.matching import has_keys
from medvid.hub.published import find_weights
from medvid_core import Card, CheckpointError, ModelSpec
from medvid_standard.pretrained import RESNET18, RESNET50, TIMM

LISTED = replace(RESNET18, settings={"model.encoder": "resnet18"})
MODEL = ModelSpec(name="m", tasks=(), build="", recognises=TIMM, card=Card(weights=(LISTED,)))


@pytest.mark.parametrize("name", ["resnet18", "timm/resnet18", "timm/resnet18.a1_in1k"])
def test_a_listed_repository_stays_pinned(name):
    assert find_weights([MODEL], Path(name)).description == LISTED


def test_a_repository_brings_encoder_normalisation_size_and_terms():
    found = find_weights([MODEL], Path("timm/tf_efficientnet_lite0.in1k"))
    assert (found.is_named, found.source, found.description.repository) == (
        True,
        "timm",
        "timm/tf_efficientnet_lite0.in1k",
    )
    half = (0.5, 0.5, 0.5)
    assert found.description.settings == {"model.encoder": "tf_efficientnet_lite0", "clip.mean": half, "clip.std": half}
    assert (found.description.megabytes, found.description.restricted) == (19, False)
    assert find_weights([MODEL], Path("timm/convnextv2_atto.fcmae")).description.restricted
    with pytest.raises(CheckpointError, match=r"no pretrained network 'resnet18\.a1_in1x'\. Did you mean"):
        find_weights([MODEL], Path("timm/resnet18.a1_in1x"))


def test_a_file_is_known_by_its_config_or_its_name(tmp_path):
    def settings(name, source=None):
        save_file({"w": torch.ones(1)}, tmp_path / name)
        return find_weights([MODEL], tmp_path / name, source).description.settings

    config = {"architecture": "resnet34", "pretrained_cfg": {"mean": [0.1] * 3, "std": [0.2] * 3}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert settings("model.safetensors") == {
        "model.encoder": "resnet34",
        "clip.mean": (0.1,) * 3,
        "clip.std": (0.2,) * 3,
    }
    assert settings("resnet26.bt_in1k.safetensors")["model.encoder"] == "resnet26"
    assert settings("other.safetensors") == settings("model.safetensors", "upstream") == {}


@pytest.mark.parametrize(
    "name", ["resnet18", "resnet34", "resnet18d", "resnet50", "resnet101", "resnext50_32x4d", "seresnet50"]
)
def test_keys_tell_the_shared_resnets_from_their_relatives(name):
    with torch.device("meta"):
        state = timm.create_model(name).state_dict()
    assert [has_keys(state, each) for each in (RESNET18, RESNET50)] == [name == "resnet18", name == "resnet50"]
