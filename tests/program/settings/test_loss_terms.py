"""How a sum of losses is spelled, and which of its terms gets which settings."""

import pytest

from medvid.experiments.compare.rows import parse_row
from medvid.settings.composition import resolve_config
from medvid.settings.explanation import explain_settings
from medvid.settings.method import describe_method
from medvid.settings.parsing import to_overrides
from medvid.settings.plan import Choice, Plan
from medvid.settings.stored import format_config
from medvid_core.errors import ConfigError
from medvid_core.plugins import registry


def compose_run(*words, model="unet", file=None, plan=None):
    return resolve_config(registry(), model, None, words, file, plan=plan)


def get_loss_settings(composed):
    return {key: value for key, value in composed.settings.items() if key.startswith("loss.")}


@pytest.mark.parametrize(
    ("words", "name"),
    [
        (["loss=[dice,0.5*focal]"], "dice + 0.5*focal"),
        (["loss=[1*Dice, 1e-3 * medvid-standard/focal]"], "dice + 0.001*focal"),
        (to_overrides({"loss": ["dice", ("focal", 2)]}), "dice + 2*focal"),
        (to_overrides({"loss": ("focal", 0.123456789)}), "0.123456789*focal"),
        (to_overrides({"loss": ("dice", "focal")}), "dice + focal"),
        (["loss=[dice]"], "dice"),
    ],
)
def test_a_sum_has_one_name(words, name):
    assert compose_run(*words).config.loss.name == name


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["loss=[]"], "has no term"),
        (["loss=dice+focal"], r"is a list.*\[dice,0.5\*focal\]"),
        (["loss=dice,focal"], "is a list"),
        (["loss=[dice,focal*0.5]"], "weight 'focal'"),
        (["loss=[dice,-1*focal]"], "weight '-1' of the loss term 'focal'"),
        (["loss=[dice,nan*focal]"], "weight 'nan'"),
        (["loss=[dice,focal,0.5]"], "0.5 is not a term"),
        (["loss=[dice,tversky]", "loss.smooth=1"], "Set loss.dice.smooth or loss.tversky.smooth"),
        (["loss=[dice,focal]", "loss.focal.gama=1"], "Unknown key 'loss.focal.gama'.*loss.focal.gamma"),
        (["loss=[dice,focal]", "loss.tversky.smooth=1"], "Unknown key 'loss.tversky.smooth'"),
        (["loss=[dice,focal]", "loss.focal.gamma=high"], "loss.focal.gamma='high'"),
    ],
)
def test_a_bad_sum_is_refused(words, said):
    with pytest.raises(ConfigError, match=said):
        compose_run(*words)


def test_each_term_has_its_own_settings_and_files_repeat_them(tmp_path):
    composed = compose_run("loss=[dice,focal,0.5*focal]", "loss.smooth=1", "loss.focal-2.gamma=3")
    dice, focal, second_focal = composed.loss_terms
    assert (dice.config.smooth, focal.config.gamma, second_focal.config.gamma) == (1, 2, 3)
    by_hand = "loss:\n  name: [dice, focal, 0.5*focal]\n  smooth: 1\n  focal-2: {gamma: 3}\n"
    for text in (format_config(composed.config), explain_settings(composed), by_hand):
        (tmp_path / "settings.yaml").write_text(text)
        assert compose_run(file=tmp_path / "settings.yaml").config == composed.config
    assert parse_row("Ours: loss=[focal,focal] loss.focal-2.gamma=3").settings["loss.focal-2.gamma"] == 3


def test_the_terms_of_a_file_keep_their_settings_in_another_loss(tmp_path):
    file = tmp_path / "settings.yaml"
    file.write_text(format_config(compose_run("loss=dice", "loss.smooth=1").config))
    extended = compose_run("loss=[tversky,dice]", file=file)
    assert [term.config.smooth for term in extended.loss_terms] == [1e-6, 1]
    file.write_text(format_config(extended.config))
    assert get_loss_settings(compose_run("loss=dice", file=file)) == {"loss.name": "dice", "loss.smooth": 1}
    assert compose_run("loss.false_positive=0.4", file=file).settings["loss.tversky.false_positive"] == 0.4


def test_a_method_keeps_its_settings_and_names_the_added_term():
    paper = compose_run("train.method=paper", model="vivim", plan=Plan())
    extended = compose_run("train.method=paper", "loss=[structure,0.1*focal]", model="vivim", plan=Plan())
    assert extended.loss_terms[0].config == paper.config.loss.config
    assert extended.settings["loss.structure.edge"] == "paper"
    differences = set(describe_method(extended)["differences"]) ^ set(describe_method(paper)["differences"])
    assert differences == {"loss.name=structure + 0.1*focal instead of structure (command line)"}
    changed = compose_run("train.method=paper", "loss=[focal,structure]", "loss.frames=all", model="vivim", plan=Plan())
    assert "loss.structure.frames=all instead of centre" in describe_method(changed)["without_origins"]


def test_a_preset_may_prepare_a_term_that_its_own_loss_lacks():
    assert compose_run("preset=small", model="vivim").config.loss.name == "dice-ce"
    assert compose_run("preset=small", "loss=structure", model="vivim").settings["loss.frames"] == "all"
    assert (
        compose_run("preset=small", "loss=[dice,structure]", model="vivim").settings["loss.structure.frames"] == "all"
    )


def test_the_class_weights_of_a_plan_stay_with_its_own_loss():
    plan = Plan((Choice("classes", "", {"loss.class_weights": (0.5, 2.0)}),))
    composed = compose_run("loss=[cross-entropy,by-task]", model="cnn-mamba", plan=plan)
    assert [term.config.class_weights for term in composed.loss_terms] == [(), (0.5, 2.0)]
