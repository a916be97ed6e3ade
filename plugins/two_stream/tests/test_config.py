"""Settings: refusals, what a configuration reads, and the translation of the original's."""

import subprocess
import sys

import pytest

from medvid.cli.main import main
from medvid.settings.composition import resolve_config
from medvid.settings.stored import format_config
from medvid_core import plugins
from medvid_core.errors import ConfigError
from medvid_two_stream.config import (
    CNNLSTMConfig,
    CrossAttentionConfig,
    TwoStreamConfig,
    count_channels,
    from_upstream,
    list_cross_attention_inputs,
    list_single_stream_inputs,
    list_two_stream_inputs,
)


@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({"trunk": "slow_r5"}, r"model\.trunk='slow_r5'.*compact.*timm.*mean 'slow_r50'"),
        ({"inputs": ()}, r"model\.inputs=\(\).*one or more"),
        ({"inputs": ("rgb", "rgb")}, r"model\.inputs=\('rgb', 'rgb'\).*different"),
        ({"inputs": ("rbg",)}, r"model\.inputs: 'rbg'.*mean 'rgb'"),
        ({"inputs": ("rgb+masked-rgb",)}, r"'rgb\+masked-rgb'.*twice"),
        ({"inputs": ("flow+flow",)}, r"'flow\+flow'.*twice"),
        ({"fusion": "sums"}, r"model\.fusion='sums'.*separate, sum, concat, learnt.*mean 'sum'"),
        ({"inputs": ("rgb",), "flow_trunk": "resnet50"}, r"model\.flow_trunk.*model\.inputs.*no 'flow'"),
        ({"width": 0}, r"model\.width=0 .*at least 1"),
        ({"blocks": (1, 2)}, r"model\.blocks=\(1, 2\).*four numbers"),
        ({"dropout": 1.0}, r"model\.dropout=1\.0.*0 to below 1"),
        ({"trunk": "r3d_18", "width": 8}, r"model\.width.*model\.blocks.*model\.scratch.*slow networks"),
        ({"compat": True, "trunk": "r3d_18"}, r"model\.compat=true.*trunk.*slow_r50, resnet50"),
        ({"compat": True, "fusion": "concat"}, r"model\.fusion=concat.*the original"),
    ],
)
def test_refusals(settings, pattern):
    with pytest.raises(ConfigError, match=pattern):
        TwoStreamConfig(**settings)


def test_refusals_of_the_baselines():
    with pytest.raises(ConfigError, match=r"model.trunk='slow_r50' cannot be used"):
        CNNLSTMConfig(trunk="slow_r50")
    with pytest.raises(ConfigError, match=r"model\.hidden=0 .*at least 1"):
        CNNLSTMConfig(hidden=0)
    with pytest.raises(ConfigError, match=r"model.trunk='compact' cannot be used.*or a network of timm"):
        CrossAttentionConfig(trunk="compact")
    with pytest.raises(ConfigError, match=r"model\.context='rgb'.*mask, flow"):
        CrossAttentionConfig(context="rgb")


@pytest.mark.parametrize(
    ("inputs", "streams", "channels"),
    [
        (("rgb",), ("video",), [3]),
        (("flow",), ("video", "flow"), [2]),
        (("rgb", "flow"), ("video", "flow"), [3, 2]),
        (("masked-rgb", "flow"), ("video", "person_mask", "flow"), [3, 2]),
        (("rgb+flow+mask",), ("video", "flow", "person_mask"), [6]),
    ],
)
def test_only_what_is_read_is_asked_for(inputs, streams, channels):
    assert list_two_stream_inputs(TwoStreamConfig(inputs=inputs)) == streams
    assert [count_channels(name) for name in inputs] == channels


def test_what_the_baselines_read():
    assert list_single_stream_inputs(CNNLSTMConfig()) == ("video",)
    assert list_cross_attention_inputs(CrossAttentionConfig()) == ("video", "person_mask")
    assert list_cross_attention_inputs(CrossAttentionConfig(input="masked-rgb", context="flow")) == (
        "video",
        "person_mask",
        "flow",
    )


@pytest.mark.parametrize(
    ("arguments", "trunk", "flow_trunk", "fusion", "scratch"),
    [
        ({}, "slow_r50", "", "separate", False),
        ({"model": "multi", "fusion": "sum_loss"}, "slow_r50", "", "sum", False),
        ({"model": "single", "transfor_learning": False}, "resnet50", "", "separate", False),
        ({"model": "multi_single", "transfor_learning": False}, "slow_r50", "resnet50", "separate", True),
    ],
)
def test_the_original_s_arguments(arguments, trunk, flow_trunk, fusion, scratch):
    config = from_upstream(arguments)
    assert (config.trunk, config.flow_trunk, config.fusion, config.scratch) == (trunk, flow_trunk, fusion, scratch)
    assert config.compat
    assert config.inputs == ("rgb", "flow")


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"fusion": "concat"}, "fusion='concat' is not one of the original's: different_loss, sum_loss."),
        ({"models": "multi"}, "'models' does not change the original's network. Did you mean 'model'?"),
    ],
)
def test_what_the_original_does_not_have(arguments, text):
    with pytest.raises(ConfigError) as error:
        from_upstream(arguments)
    assert text in str(error.value)


def test_settings_need_no_torch():
    code = "import sys, medvid_two_stream.plugin, medvid_two_stream.config; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize("model", ["two-stream", "cnn-lstm", "attention-branch", "cross-attention"])
def test_a_tiny_trial_draws_few_patients_and_nothing_else_changes(model, tmp_path, capsys):
    def settings(*words):
        main([*words, "--print-config", "--verbose"])
        lines = capsys.readouterr().out.splitlines()
        return {line.partition("  #")[0].strip() for line in lines if not line.startswith("#")}

    trial = settings("--model", model, "preset=tiny")
    whole = settings("--model", model, "preset=tiny", "dataset.patients=120")
    assert trial ^ whole == {"dataset.patients=16", "dataset.patients=120"}
    assert "dataset.patients=120" in settings("--model", model)
    stored = tmp_path / "config.yaml"
    stored.write_text(format_config(resolve_config(plugins.registry(), model, overrides=["preset=tiny"]).config))
    assert settings("--config", str(stored)) == whole
