"""A run says if its network starts at random, and which weights would fit it."""

from types import SimpleNamespace

import pytest

from medvid.settings.composition import resolve_config
from medvid.settings.plan import Plan
from medvid.training.advice.on_training import _explain_random_start
from medvid_core import plugins


@pytest.mark.parametrize(
    ("model", "words", "ending"),
    [
        ("medivista-sam", "preset=full model.variant=vit_h", "use --weights sam-vit-huge"),
        ("medivista-sam", "preset=tiny", ""),
        ("two-stream", "preset=full", "use --weights resnet50"),
        ("vivim", "preset=full", "use --weights segformer-b3"),
        ("vivim", "preset=full model.variant=mit_b2", "are listed for model.variant=mit_b2"),
        ("vivim", "preset=auto model.encoder=convnext_atto", "are listed for model.encoder=convnext_atto"),
        ("vivim", "preset=auto", ""),
    ],
)
def test_a_random_start_is_named(model, words, ending):
    plan = Plan() if "auto" in words else None
    composed = resolve_config(plugins.registry(), model, overrides=words.split(), plan=plan)
    notes = _explain_random_start(SimpleNamespace(composed=composed, info=SimpleNamespace(weights={})))
    assert [note.endswith(f"{ending}.") for note in notes] == [True] * bool(ending)
