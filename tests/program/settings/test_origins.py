"""The origins of settings, as a run stores them."""

import pytest

from medvid.settings.origins import Origin, OriginKind, read_origins

STORED = {
    "default": Origin(OriginKind.DEFAULT),
    "command line": Origin(OriginKind.COMMAND_LINE),
    "accelerate launch": Origin(OriginKind.LAUNCHER),
    "--data": Origin(OriginKind.OPTION, ("data",)),
    "model unet": Origin(OriginKind.MODEL, ("unet",)),
    "recipe of unet": Origin(OriginKind.RECIPE, ("unet",)),
    "preset small": Origin(OriginKind.PRESET, ("small",)),
    "data set camus": Origin(OriginKind.DATASET, ("camus",)),
    "method paper": Origin(OriginKind.METHOD, ("paper",)),
    "settings of unet": Origin(OriginKind.MODEL_SETTINGS, ("unet",)),
    "weights runs/a b": Origin(OriginKind.WEIGHTS, ("runs/a b",)),
    "plan: precision": Origin(OriginKind.PLAN, ("precision",)),
    "augment.preset=medium": Origin(OriginKind.AUGMENT_PRESET, ("medium",)),
    "unet on camus": Origin(OriginKind.MODEL_ON_DATASET, ("unet", "camus")),
    "my/settings.json": Origin(OriginKind.FILE, ("my/settings.json",)),
}


@pytest.mark.parametrize(("text", "origin"), STORED.items())
def test_an_origin_is_stored_and_read_back(text, origin):
    assert str(origin) == text
    assert read_origins({"origins": {"seed": text}}) == {"seed": origin}


@pytest.mark.parametrize("name", ["plan.yaml", "plans/a.json", "defaults.yaml", "preset a.yaml", "unet on lungs.yml"])
def test_a_users_file_is_not_taken_for_a_choice_of_medvid(name):
    origin = read_origins({"origins": {"seed": name}})["seed"]
    assert (origin.kind, origin.is_automatic, origin.is_derived) == (OriginKind.FILE, False, False)
