"""What Vivim on SegFormer cannot do: each error is followed, and then the network is built."""

from dataclasses import asdict

import pytest
import torch

from medvid.training.planner import resolve_run
from medvid.training.request import TrainingRequest
from medvid_core import ConfigError, OutputSpec, create_model

MASK = OutputSpec(name="mask", task="segmentation", classes=("a",))
PUBLISHED = "train.method=paper"
STARTS = [(PUBLISHED,), (PUBLISHED, "preset=auto"), ("preset=tiny",), ("preset=full",)]

pytestmark = pytest.mark.slow


def build(*words):
    """Return the network that a training with these settings would build, without its values."""
    data = ("dataset.cases=4", "dataset.frames=6", "dataset.size=[32,32]")
    request = TrainingRequest(model="vivim", data="echo-phantom", settings=(*data, *words), print_config=True)
    config = resolve_run(request)[0].config.model.config
    with torch.device("meta"):
        return create_model("vivim", outputs=[MASK], **asdict(config))


def refuse(*words):
    with pytest.raises(ConfigError) as error:
        build(*words)
    return str(error.value)


@pytest.mark.parametrize("wish", ["model.causal=true", "model.temporal_stage=true", "model.standardise=true"])
def test_the_published_network_leads_to_the_variant(wish):
    for start in STARTS:
        text = refuse(*start, wish)
        assert "published" in text
        assert "leave out train.method" in text or "Leave one of them out" in text
    model = build("preset=auto", wish)
    if wish == "model.causal=true":
        assert "cannot stream" in text
        assert model.initial_state(1) == {}


def test_a_trained_published_network_says_that_it_cannot_stream():
    with pytest.raises(ConfigError, match=r"published network.*cannot stream.*model\.causal=true: set preset=auto"):
        build("preset=tiny").initial_state(1)


def test_a_causal_variant_gets_its_stage():
    words = ("model.encoder=test_resnet", "model.causal=true")
    added = refuse(*words).partition(". Add ")[2].removesuffix(".").split()
    assert build(*words, *added).initial_state(1) == {}


def test_edges_need_a_network_without_a_temporal_stage():
    words = ("loss=structure", "loss.edge=paper", "model.edge=true", "model.edge_head=paper")
    staged = ("model.encoder=test_resnet", "model.temporal_stage=true", *words)
    assert "model.temporal_stage=false" in refuse(*staged)
    assert build(*staged, "model.temporal_stage=false").edge_channels == 2
    assert build("train.method=paper", *words).edge_channels == 2
