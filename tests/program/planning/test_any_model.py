"""A model makes its own choices, and gets a plan even if it declares nothing."""

import sys
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from medvid.planning.authors import SpecialCandidate
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.machine import Machine
from medvid.planning.planner import make_plan
from medvid.planning.request import PlanRequest
from medvid.planning.suitable import list_suitable
from medvid.settings.composition import resolve_config
from medvid.settings.layers import UserLayers
from medvid.settings.plan import Plan
from medvid.training.request import TrainingRequest
from medvid_core import ClipSpec, ModelSpec, OutputSpec, plugins
from medvid_core.plan import Choice
from medvid_core.specs import Candidate
from medvid_standard.unet import RANDOM

DATA = DatasetStatistics(
    outputs=(OutputSpec(name="label", task="classification", classes=("a", "b")),),
    level="clip",
    videos=20,
    patients=20,
    test_fraction=0.2,
    val_fraction=0.15,
    is_val_predefined=False,
    length=3,
    mean_length=3,
    labelled_frames=3,
    fps=30.0,
    is_evenly_spaced=True,
    size=(96, 96),
    aspect=1.0,
    class_counts=(16, 4),
)


def plan_for(request, data, machine):
    return make_plan(request, list_suitable(request, data), data, machine)


@dataclass
class Config:
    width: int = 2
    needs: str = ""


class Network(nn.Module):
    def __init__(self, config, outputs):
        super().__init__()
        self.needs, self.layer = config.needs, nn.Conv3d(3, config.width, 1)

    def forward(self, batch):
        video = batch["flow" if self.needs == "flow" else "video"]
        assert self.needs != "size" or video.shape[-1] % 32 == 0
        assert self.needs != "length" or video.shape[1] == 4
        return {"label": self.layer(video.transpose(1, 2)).mean((2, 3, 4))[:, :2]}


def choose(outline):
    yield Choice("width", "one for each patient", {"model.width": outline.patients, "train.batch_size": 3})
    yield Choice("validation", "half", {"split.val": 0.5})


def select(candidates, demand):
    return [each for each in candidates if ("model.width" in each.settings) == ("model.width" in demand.given)]


def look(cases, settings):
    return Choice("width", "as seen", {"model.width": 7})


@pytest.fixture
def planned(monkeypatch):
    """Return a function that gives the plan and the configuration of a stranger's model."""
    monkeypatch.setitem(
        sys.modules,
        "stranger",
        SimpleNamespace(Config=Config, Network=Network, choose=choose, look=look, select=select),
    )
    registry = plugins.registry()
    provided = registry.find("model", "unet")
    clip = ClipSpec(frames=4, size=(128, 128))
    spec = ModelSpec(name="new", tasks=("classification",), build="stranger:Network", config="stranger:Config")

    def plan(*words, **fields):
        monkeypatch.setitem(registry.provided, "model", [replace(provided, spec=replace(spec, clip=clip, **fields))])
        assert TrainingRequest(model="new", data="motion-phantom").wants_plan()
        run = (registry, "new", "motion-phantom", words)
        request = PlanRequest(
            draft=resolve_config(*run, plan=Plan()),
            user_settings=UserLayers(words, None).to_dict(),
            chooses_weights=False,
        )
        made = plan_for(request, DATA, Machine(device="cpu", processes=1, cores=2, minutes=120))
        return made, resolve_config(*run, plan=made).config

    return plan


def test_a_model_without_candidates_is_planned_from_its_recipe(planned):
    state = torch.get_rng_state()
    recipe = {"optimizer.lr": 0.02, "train.accumulate": 3, "train.batch_size": 3, "metrics": ("accuracy",)}
    config = planned(recipe=recipe, presets={"full": {"model.width": 5}})[1]
    assert (config.model.config.width, config.optimizer.lr, config.metrics) == (5, 0.02, ("accuracy",))
    assert (config.clip.size, config.clip.frames, config.train.batch_size) == ((96, 96), 3, 9)
    assert (config.augment.rotation_deg, config.loss.config.class_weights) == (10, (0.62, 2.5))
    assert torch.equal(state, torch.get_rng_state())


@pytest.mark.parametrize(("needs", "side", "frames"), [("size", 128, 3), ("length", 96, 4), ("flow", 96, 3)])
def test_a_network_keeps_the_clips_that_it_needs(planned, needs, side, frames):
    plan, config = planned(recipe={"model.needs": needs})
    assert (config.clip.size, config.clip.frames) == ((side, side), frames)
    assert ("cost is unknown" in plan.choices[0].reason) == (needs == "flow")


@pytest.mark.parametrize(("words", "summary"), [((), "one"), (("model.width=3",), "two")])
def test_a_switch_chooses_its_candidate_and_keeps_the_plan(planned, words, summary):
    switched = SpecialCandidate(
        summary="two", settings={"model.width": 3}, select="stranger:select", selected_by=("model.width",)
    )
    plan, _ = planned(*words, candidates=(Candidate(summary="one"), switched))
    assert plan.choices[0].reason.startswith(summary)
    assert TrainingRequest(model="new", data="motion-phantom", settings=words).wants_plan()


def test_the_plan_follows_a_models_choices_and_the_user_overrides_them(planned):
    candidates = (Candidate(summary="one", inspect="stranger:choose"),)
    plan, config = planned(candidates=candidates)
    assert (config.model.config.width, config.train.batch_size, config.split.val) == (16, 3, 0.5)
    assert any("steps of 3 clips" in choice.reason for choice in plan.choices)
    config = planned("model.width=4", "train.patience=2", candidates=candidates)[1]
    assert (config.model.config.width, config.split.val) == (4, 0.15)


def test_a_function_of_cases_and_settings_still_chooses(planned):
    assert planned(candidates=(Candidate(summary="one", inspect="stranger:look"),))[1].model.config.width == 7


def test_a_borrowed_candidate_sets_nothing_that_the_model_lacks(planned):
    assert planned(candidates=(replace(RANDOM, settings={}),))[1].model.config == Config()
