"""A head that the loss does not train is left out, or the run is refused."""

import pytest
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits

import medvid
from medvid import ConfigError, OutputSpec
from medvid.experiments.resuming import restore_original_defaults
from medvid.own.components import register_components
from medvid.own.heads import require_trained_heads
from medvid.own.models import register_model_temporarily
from medvid.settings.composition import resolve_config
from medvid.settings.method import describe_method
from medvid.training.planner import read_plan
from medvid.training.setup_checks import require_trained_heads_early
from medvid_core.losses.base import build_loss
from medvid_core.models.build import build_model, make_model_info
from medvid_core.plugins import registry

MASK = OutputSpec(name="mask", task="segmentation", classes=("a",))
GRADE = OutputSpec(name="grade", task="classification", classes=("low", "high"))
PHASE = OutputSpec(name="phase", task="frame_classification", classes=("a", "b"))
QUICK = ["dataset.cases=6", "dataset.frames=2", "dataset.size=[32,32]", "outputs=[mask]", "train.max_steps=1"]
QUICK += ["metrics=[dice]", "evaluate.overlays=0", "evaluate.changed_cases=0", "train.workers=0"]


def of_masks(logits, target):
    return binary_cross_entropy_with_logits(logits, target)


def reads_mask(outputs, batch):
    return outputs["mask"].square().mean()


def reads_both(outputs, batch):
    return outputs["mask"].square().mean() + outputs["edge"].square().mean()


class ReadsEdgesLate:
    is_late = False

    def before_step(self, step, steps):
        self.is_late = step > steps / 2

    def __call__(self, outputs, batch):
        return (reads_both if self.is_late else reads_mask)(outputs, batch)


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.mask = nn.Linear(3, 1)
        self.edge = nn.Linear(3, 1)
        self.for_rare_clips = nn.Linear(3, 3)

    def forward(self, video):
        pixels = video.movedim(2, -1)
        return {"mask": self.mask(pixels).movedim(-1, 2), "edge": self.edge(pixels), "features": pixels}


def list_small_paper_settings():
    tiny = registry().find("model", "vivim").spec.presets["tiny"]
    words = [f"{key}={list(value)}" for key, value in tiny.items() if key.startswith("model.") and type(value) is tuple]
    return [*words, *QUICK, "train.method=paper", "model.decoder_width=8", "clip.size=[32,32]"]


def check(model, outputs, *words, loss=None, loaded=None):
    with register_model_temporarily(model) as name, register_components(loss, ()) as chosen:
        composed = resolve_config(registry(), name, overrides=["preset=tiny", *words, *chosen])
        info = make_model_info(name, outputs, "tiny", vars(composed.config.model.config))
        if loaded is None:
            return require_trained_heads_early(composed, info)
        built = build_loss(composed.loss, composed.config.loss.config, info.outputs)
        return require_trained_heads(composed, build_model(info), built, loaded)


@pytest.mark.parametrize(
    ("loss", "words", "has_edges"),
    [
        (None, [], True),
        (["structure", "focal"], [], True),
        (reads_both, [], True),
        ("dice-ce", ["model.edge=true"], True),
        ("dice-ce", [], False),
        (of_masks, [], False),
        (None, ["loss.edge=none"], False),
        ([("structure", 0), "focal"], [], False),
        ([(reads_both, 0), "focal"], [], False),
    ],
)
def test_a_method_loses_the_head_that_came_with_its_loss(loss, words, has_edges):
    with register_components(loss, ()) as chosen:
        composed = resolve_config(registry(), "vivim", overrides=["train.method=paper", *words, *chosen])
    assert composed.config.model.config.edge == has_edges
    difference = "model.edge=false instead of true (the loss does not train the edge branch)"
    assert (difference in describe_method(composed)["differences"]) != has_edges


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "output", "words", "head"),
    [
        ("vivim", MASK, ["model.edge=true", "loss=dice-ce"], "edge branch"),
        ("vivim", MASK, ["model.edge=true", "loss=[dice-ce,0*structure]", "loss.edge=released"], "edge branch"),
        ("attention-branch", GRADE, ["loss=cross-entropy"], "attention branch"),
        ("attention-branch", GRADE, ["loss=[cross-entropy,0*two-stream]"], "attention branch"),
    ],
)
def test_a_head_that_stays_is_refused_with_choices_that_work(model, output, words, head):
    with pytest.raises(ConfigError, match=f"does not train the {head} of {model}") as refusal:
        check(model, [output], *words)
    for choice in str(refusal.value).partition(" Set ")[2].removesuffix(".").split(", or "):
        check(model, [output], *words, *choice.split())


def test_a_head_of_ones_own_must_be_read_frozen_or_loaded():
    with pytest.raises(ConfigError, match=r"the head 'edge' .*\(network\.edge\.bias, network\.edge\.weight\)"):
        check(TwoHeads(), [MASK], loss=reads_mask)
    with pytest.raises(ConfigError, match="the head 'edge'"):
        check(TwoHeads(), [MASK], loss=[reads_mask, (reads_both, 0)])
    check(TwoHeads(), [MASK], loss=reads_both)
    check(TwoHeads(), [MASK], loss=ReadsEdgesLate())
    check(TwoHeads(), [MASK], loss=reads_mask, loaded=("network.edge.bias", "network.edge.weight"))
    frozen = TwoHeads()
    frozen.edge.requires_grad_(False)
    check(frozen, [MASK], loss=reads_mask)


@pytest.mark.slow
def test_an_output_that_a_function_forgets_is_refused():
    def reads_grade(outputs, batch):
        return outputs["grade"].square().mean()

    with pytest.raises(ConfigError, match=r"the head 'phase' .*outputs=\[grade\].*add the term auto"):
        check("cnn-mamba", [GRADE, PHASE], loss=reads_grade)
    with pytest.raises(ConfigError, match="the head 'phase'"):
        check("cnn-mamba", [GRADE, PHASE], loss=[reads_grade, ("auto", 0)])
    check("cnn-mamba", [GRADE, PHASE], loss=[reads_grade, "auto"])


@pytest.mark.slow
def test_a_run_leaves_out_the_head_that_only_terms_of_weight_0_read(tmp_path):
    loss = ["dice-ce", ("structure", 0), (reads_both, 0)]
    run = medvid.train("vivim", None, list_small_paper_settings(), weights="random", loss=loss, out=tmp_path / "run")
    assert sum("the edge branch is left out" in note for note in run.record["notes"]) == 1
    assert not any("edge" in name for name in medvid.load_model(run).state_dict())


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_series_that_began_with_an_untrained_head_goes_on_with_it(monkeypatch, tmp_path):
    words = [*list_small_paper_settings(), "loss=dice-ce"]
    with monkeypatch.context() as as_in_0_9_0:
        as_in_0_9_0.setattr("medvid.settings.composition.disable_untrained_heads", lambda *arguments: False)
        as_in_0_9_0.setattr("medvid.own.heads.needs_head_check", lambda *arguments: False)
        run = medvid.train("vivim", None, words, weights="random", out=tmp_path / "earlier")
    new = medvid.train("vivim", None, words, weights="random", out=tmp_path / "new")
    assert sum("the edge branch is left out" in note for note in new.record["notes"]) == 1
    assert not any("edge" in name for name in medvid.load_model(new).state_dict())

    asked = resolve_config(registry(), "vivim", overrides=words, plan=read_plan(run.path))
    later = restore_original_defaults({run.path: asked, tmp_path / "next": asked}, print)[tmp_path / "next"]
    assert later.config.model.config.edge
    require_trained_heads_early(later, medvid.load_model(run).medvid)
