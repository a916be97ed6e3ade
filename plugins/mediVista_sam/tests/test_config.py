"""Settings: what is refused, in words."""

import subprocess
import sys

import pytest

from medvid_core.errors import ConfigError
from medvid_medivista_sam.config import VARIANTS, WIRINGS, WIRINGS_BY_SWITCH, MediViSTAConfig


@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({"wiring": "relased"}, r"model\.wiring='relased'.*released, paper, fusion, sam.*mean 'released'"),
        ({"variant": "vit_g"}, r"model\.variant='vit_g' cannot be used"),
        ({"up_path": "unet"}, r"model\.up_path='unet'.*mhca, sam"),
        ({"grid": 0}, r"model\.grid=0 .*at least 1"),
        ({"wiring": "fusion", "low_rank": -1}, r"model\.low_rank=-1 .*0 \(none\) or more"),
        ({"prompt_rate": 1.5}, r"model\.prompt_rate=1\.5 cannot be used"),
        ({"wiring": "released", "temporal": False}, r"model\.temporal=False.*no effect.*model\.wiring=released"),
        ({"wiring": "fusion", "up_path": "sam"}, r"model\.up_path=.*no effect.*model\.wiring=fusion.*paper"),
        ({"low_rank": 0}, r"model\.low_rank=0.*no effect.*model\.wiring=paper.*fusion and sam"),
        ({"wiring": "sam", "jitter": 3.0}, r"model\.jitter=3\.0.*0 \(none\) to 2"),
        ({"wiring": "sam", "frozen": True, "low_rank": 4}, r"model\.low_rank=4.*no effect.*model\.frozen=true"),
    ],
)
def test_refused(settings, pattern):
    with pytest.raises(ConfigError, match=pattern):
        MediViSTAConfig(**settings)


@pytest.mark.parametrize("wiring", WIRINGS)
def test_every_wiring_takes_its_own_switches(wiring):
    changed = {"low_rank": 4, "up_path": "sam", "mlp_residual": True, "start": "quick"}
    own = {name: changed.get(name, False) for name, wirings in WIRINGS_BY_SWITCH.items() if wiring in wirings}
    config = MediViSTAConfig(wiring=wiring, **own)
    assert {name: getattr(config, name) for name in own} == own


@pytest.mark.parametrize("variant", VARIANTS.values())
def test_sizes_that_work(variant):
    assert variant.dim % variant.heads == 0
    assert variant.dim % 4 == 0  # for sinusoidal positions
    assert max(variant.global_blocks) == variant.depth - 1


def test_the_grid_is_the_variants_unless_given():
    assert MediViSTAConfig().position_grid_size == 64
    assert MediViSTAConfig(grid=16).position_grid_size == 16


def test_torch_is_not_imported():
    code = "import sys, medvid_medivista_sam.config; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
