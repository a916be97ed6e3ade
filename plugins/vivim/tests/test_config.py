"""Vivim's settings and the translation of the original's."""

import subprocess
import sys
import warnings

import pytest

from medvid.settings.composition import resolve_config
from medvid_core.errors import ConfigError
from medvid_core.plugins import registry
from medvid_vivim.config import VARIANTS, VivimConfig
from medvid_vivim.upstream import from_upstream


def test_defaults_are_the_original_s():
    config = VivimConfig()
    assert (config.level_depths, config.level_widths) == ((3, 4, 18, 3), (64, 128, 320, 512))
    assert (config.fused_width, config.encoder_drop_path, config.decoder_dropout) == (768, 0.1, 0.1)
    assert config.mamba_depths == (2, 2, 2, 2)
    assert (config.mamba_drop_path, config.map_dropout, config.channel_dropout) == (0, 0, 0)
    assert not config.edge


@pytest.mark.parametrize("method", ["released", "paper", "ovarian"])
def test_methods_of_the_publications(method):
    composed = resolve_config(registry(), "vivim", overrides=[f"train.method={method}"])
    config = composed.config
    assert (config.model.config, config.clip.frames, config.clip.size) == (
        {
            "released": VivimConfig(),
            "paper": VivimConfig(edge=True, edge_head="paper"),
            "ovarian": VivimConfig(
                mamba_drop_path=0.2,
                mamba_drop_path_by="stage",
                map_dropout=0.15,
                decoder_dropout=0.19,
                channel_dropout=0.3,
            ),
        }[method],
        5,
        (256, 256),
    )
    assert (config.optimizer.lr, config.schedule.final_lr, config.schedule.unit) == (1e-4, 1e-6, "epoch")


@pytest.mark.parametrize("variant", VARIANTS)
def test_variants(variant):
    config = VivimConfig(variant=variant)
    assert config.fused_width == (256 if variant in ("mit_b0", "mit_b1") else 768)
    assert VivimConfig(variant=variant, depths=(1, 1, 1, 1), decoder_width=64).level_depths == (1, 1, 1, 1)


@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({"variant": "mit_b33"}, r"model\.variant='mit_b33'.*mean 'mit_b3'"),
        ({"depths": (1, 2)}, r"model\.depths=\(1, 2\).*4 numbers.*at least 0.*empty"),
        ({"widths": (0, 1, 1, 1)}, r"model\.widths=\(0, 1, 1, 1\).*at least 1"),
        ({"heads": ()}, r"model\.heads=\(\).*4 numbers.*per stage\."),
        ({"heads": (3, 2, 5, 8)}, r"model\.heads=\(3, 2, 5, 8\).*divide model\.widths=\(64, 128, 320, 512\)"),
        ({"frames": 0}, r"model\.frames=0 .*at least 1"),
        ({"edge_head": "none"}, r"model\.edge_head='none'.*released, paper"),
        ({"mamba_drop_path_by": "block"}, r"model\.mamba_drop_path_by='block'.*layer"),
        ({"map_dropout": -0.1}, r"model\.map_dropout=-0\.1.*0 to below 1"),
        ({"decoder_dropout": 1.0}, r"model\.decoder_dropout=1\.0.*0 to below 1"),
    ],
)
def test_refusals(settings, pattern):
    with pytest.raises(ConfigError, match=pattern):
        VivimConfig(**settings)


def test_upstream_arguments():
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        config = from_upstream({"in_chans": 3, "out_chans": 1, "feat_size": [64, 128, 320, 512], "with_edge": True})
    assert config == VivimConfig(edge=True, frames=5)
    assert from_upstream({"feat_size": [64, 32, 40, 64]}).widths == (64, 32, 40, 64)


def test_inert_upstream_arguments_are_named():
    with pytest.warns(UserWarning, match=r"ignored: depths, drop_path_rate\."):
        config = from_upstream({"depths": [1, 1, 1, 1], "drop_path_rate": 0.2})
    assert config == VivimConfig(frames=5)


def test_unknown_upstream_argument():
    with pytest.raises(ConfigError, match=r"no argument 'withedge'. Did you mean 'with_edge'\?"):
        from_upstream({"withedge": True})


def test_plugin_and_config_import_no_torch():
    code = "import medvid_vivim.plugin, medvid_vivim.config, sys; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, env={"PYTHONPATH": ":".join(sys.path)})
