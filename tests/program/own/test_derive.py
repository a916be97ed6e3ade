"""A derived model is a full model: it inherits all but the change, and claims nothing that the change has broken."""

import copy
import functools
import json

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from timm.utils import freeze as freeze_in_timm
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import medvid
from medvid import CheckpointError, ConfigError, OutputSpec, PluginError, Predictor
from medvid.own import specs
from medvid.prediction.capabilities import detect_capabilities
from medvid.settings.training import OptimizerConfig
from medvid.training.optimizer import build_optimizer, freeze
from medvid_core import plugins
from medvid_core.config.settings import ClipConfig
from medvid_core.data.loader import ClipPlan
from medvid_core.io.files import sha256
from medvid_core.models.build import get_model_spec
from medvid_core.models.saving import FrozenWeightsFile
from medvid_standard.tools import Streamer

MASK = OutputSpec(name="mask", task="segmentation", classes=("background", "a"))
PHASE = OutputSpec(name="phase", task="frame_classification", classes=("a", "b"))
BRIEF = {"preset": "tiny", "train.max_steps": 2, "evaluate.overlays": 0, "evaluate.changed_cases": 0}
BRIEF |= {"train.workers": 0}
FEW_FRAMES = {"dataset.cases": 6, "dataset.frames": 4}
QUICK = BRIEF | FEW_FRAMES
SAVING_MEMORY = {"train.shard": True, "train.checkpointing": True}
MIXER = "encoder.stages.0.0.0.mamba"


class Mixer(nn.Linear):
    def forward(self, tokens, frames):
        return super().forward(tokens)


class Around(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner
        self.gain = nn.Parameter(torch.ones(()))

    def forward(self, batch):
        return {name: self.gain * value for name, value in self.inner(batch).items()}


def replace_mixers(network):
    for layer in [module for module in network.modules() if hasattr(module, "mamba")]:
        width = layer.norm1.normalized_shape[0]
        layer.mamba = Mixer(width, width)


def derive(change=replace_mixers, base="vivim"):
    return medvid.derive(base, name="Ours", change=change)


def create(model, output=MASK, **config):
    torch.manual_seed(0)
    return medvid.create_model(model, outputs=[output], preset="tiny", **config)


def list_factors(network, lr_scale):
    groups = build_optimizer(OptimizerConfig(lr_scale=lr_scale), network, is_selection=True).param_groups
    factors = {weight: group["lr_scale"] for group in groups for weight in group["params"]}
    return {name: factors.get(weight) for name, weight in network.named_parameters()}


def test_it_inherits_all_but_the_claims_of_the_paper():
    ours = derive()
    theirs = get_model_spec("vivim")
    assert (ours.name, ours.base, ours.methods) == ("Ours", "medvid-vivim/vivim", theirs.methods)
    assert (ours.card.weights, ours.card.paper, ours.card.reproduced) == (theirs.card.weights, "", "")
    assert create(ours).medvid.variant.startswith("a changed vivim, not the published network")


def test_other_layers_and_later_random_numbers_are_those_of_the_base_model():
    theirs = create("vivim").state_dict()
    next_of_theirs = torch.rand(1)
    ours = create(derive()).state_dict()
    next_of_ours = torch.rand(1)
    kept = [name for name in theirs if ".mamba." not in name]
    assert all(torch.equal(ours[name], theirs[name]) for name in kept)
    assert next_of_ours == next_of_theirs


def test_new_layers_learn_at_the_full_rate_among_frozen_ones():
    network = create(derive())
    freeze(network, network.medvid.spec, "decoder")
    factors = list_factors(network, {"encoder": 0.1, f"{MIXER}.in_proj": 0.2, f"{MIXER}.bias": 0.3, "out": 0.4})
    assert (factors[f"{MIXER}.weight"], factors[f"{MIXER}.bias"], factors["out.weight"]) == (1.0, 0.3, 0.4)
    assert factors[MIXER.replace("mamba", "norm1.weight")] is None


def test_a_wrapped_network_keeps_its_frozen_parts_and_factors():
    network = create(derive(Around))
    freeze(network, network.medvid.spec, "decoder")
    factors = list_factors(network, {"out": 0.4})
    assert (factors["gain"], factors["inner.out.weight"], factors[f"inner.{MIXER}.in_proj.weight"]) == (1.0, 0.4, None)
    assert network(torch.zeros(1, 2, 3, 32, 32))["mask"].shape == (1, 2, 2, 32, 32)


def test_the_copy_of_a_frozen_layer_learns_and_a_layer_frozen_on_purpose_does_not():
    def change(network):
        convolution = next(each for each in network.frames.encoder.modules() if isinstance(each, nn.Conv2d))
        network.again = copy.deepcopy(convolution)
        network.fixed = nn.Linear(1, 1).requires_grad_(False)
        add_activation(network)  # layers that nothing calls are refused as the only change

    network = create(derive(change, "cnn-mamba"), PHASE, frozen=True)
    assert (network.again.weight.requires_grad, network.fixed.weight.requires_grad) == (True, False)


def add_activation(network):
    network.frames.encoder.net = nn.Sequential(network.frames.encoder.net, nn.Tanh())


def widen_heads(network):
    network.heads.register_forward_hook(lambda *_: None)


@pytest.mark.parametrize(("change", "is_cached"), [(add_activation, False), (widen_heads, True)])
def test_features_are_cached_only_if_the_encoder_is_unchanged(change, is_cached, tmp_path):
    network = create(derive(change, "cnn-mamba"), PHASE, frozen=True)
    plan = ClipPlan(spec=network.medvid.clip, config=ClipConfig(), cache=str(tmp_path))
    assert (plan.adapt_to(network).features is not None) == is_cached


def look_ahead(network):
    """It begins without any effect, and only ``forward`` runs it."""
    network.sequence.gain = nn.Parameter(torch.zeros(1))
    network.sequence.register_forward_hook(lambda layer, _, tokens: tokens + layer.gain * tokens.flip(1))


def drop_steps(network):
    network.sequence.layers[0].mixer = nn.Identity()


@pytest.mark.parametrize("config", [{}, {"decoder": True}])
@pytest.mark.parametrize(("change", "streams"), [(add_activation, True), (look_ahead, False), (drop_steps, False)])
def test_it_streams_only_if_its_steps_give_the_answers_of_a_clip(change, streams, config):
    abilities = detect_capabilities(create(derive(change, "cnn-mamba"), PHASE, **config))
    assert (abilities.has_state, abilities.revises_predictions) == (streams, streams and bool(config))


def test_a_stream_is_refused_with_the_reason():
    with pytest.raises(ConfigError, match=r"'Ours' cannot stream: .* modified network"):
        Streamer(create(derive(look_ahead, "cnn-mamba"), PHASE), torch.device("cpu"))


class Convolution(nn.Conv1d):
    def __init__(self, width, back, ahead):
        super().__init__(width, width, back + 1 + ahead)
        self.reach = (back, ahead)

    def forward(self, tokens, frames):
        return super().forward(nn.functional.pad(tokens.mT, self.reach)).mT


STAGE = {"encoder": "resnet18", "mamba_depths": [0, 0, 0, 0], "temporal_stage": True}
WITH_STAGE = QUICK | {f"model.{key}": value for key, value in STAGE.items()}


def convolve_in_stage(back, ahead, width=None):
    def change(network):
        stage = network.temporal_stage
        stage.mamba = Convolution(width or stage.width, back, ahead)

    return derive(change)


@pytest.mark.slow
@pytest.mark.parametrize(("back", "ahead", "streams"), [(18, 0, True), (2, 2, False), (19, 0, False)])
def test_a_causal_stage_streams_only_if_its_mixer_keeps_to_the_latest_frames(back, ahead, streams):
    assert detect_capabilities(create(convolve_in_stage(back, ahead), causal=True, **STAGE)).is_causal == streams


@pytest.mark.slow
@pytest.mark.parametrize(
    ("width", "error"), [(None, "lets a causal temporal stage look ahead"), (5, "temporal stage, as modified .* fails")]
)
def test_a_faulty_stage_is_refused_before_training(width, error, tmp_path):
    with pytest.raises(ConfigError, match=error):
        medvid.train(convolve_in_stage(2, 2, width), None, WITH_STAGE | {"model.causal": True}, out=tmp_path / "run")


def test_a_wrapped_network_keeps_its_temporal_stage():
    network = copy.deepcopy(create(derive(Around), **STAGE))
    assert detect_capabilities(network).temporal_stage is network.inner.temporal_stage
    assert not any(name.startswith("temporal_stage") for name in network.state_dict())


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_new_mixer_is_fitted_in_a_frozen_stage_and_not_called_idle(tmp_path, monkeypatch):
    def change(network):
        stage = network.temporal_stage.requires_grad_(False)
        stage.mamba = Convolution(stage.width, 2, 2)
        nn.init.zeros_(stage.mamba.bias)

    monkeypatch.setattr("medvid.fitting.stage.measure_overlap", lambda clips: 1.0)
    ours = derive(change)
    run = medvid.train(ours, None, WITH_STAGE | {"dataset.frames": 16}, out=tmp_path / "run")
    assert medvid.load_model(run, ours).temporal_stage.mamba.bias.any()
    assert not any("does not reach" in note for note in run.record["notes"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "edit",
    [
        nn.SyncBatchNorm.convert_sync_batchnorm,
        lambda network: freeze_in_timm(network.encoder),
        lambda network: setattr(network, "encoder", checkpoint_wrapper(network.encoder)),
    ],
)
def test_synchronised_frozen_and_recomputed_layers_are_still_saved(edit, tmp_path):
    network = create("unet", encoder="resnet18")
    state = copy.deepcopy(network.state_dict())
    edit(network)
    medvid.save_model(network, file := tmp_path / "model.safetensors")
    torch.testing.assert_close(medvid.load_model(file).state_dict(), state)


@pytest.mark.parametrize(
    "edit",
    [
        replace_mixers,
        lambda network: setattr(network.decoder, "more", nn.Tanh()),
        lambda network: network.register_buffer("more", torch.ones(1)),
    ],
)
def test_a_network_that_was_edited_by_hand_is_not_saved(edit, tmp_path):
    edit(network := create("vivim"))
    with pytest.raises(CheckpointError, match=r"edited after it was built.*medvid\.derive"):
        medvid.save_model(network, tmp_path / "model.safetensors")
    assert not list(tmp_path.iterdir())


def test_a_file_needs_the_model_that_it_holds(tmp_path, monkeypatch):
    network = create(derive(Around))
    medvid.save_model(network, file := tmp_path / "model.safetensors")
    torch.testing.assert_close(medvid.load_model(file, derive(Around)).state_dict(), network.state_dict())
    for _ in ("in this process", "in a new one"):
        with pytest.raises(PluginError, match=r"'[Oo]urs' was made by medvid\.derive.*as model=ours"):
            medvid.load_model(file)
        monkeypatch.setattr(specs, "_specs", {})
    with pytest.raises(ConfigError, match="holds Ours, not other"):
        medvid.load_model(file, medvid.derive("vivim", name="other", change=Around))


def test_a_file_from_a_program_opens_once_its_model_has_become_a_plugin(tmp_path, monkeypatch):
    def change(network):
        network.out.bias.data += 1

    network = create(derive(change))
    medvid.save_model(network, file := tmp_path / "model.safetensors")
    provided = plugins.registry().provided
    offered = plugins.RegistryEntry("medvid-ours", "1", medvid.derive("vivim", name="ours", change=change))
    monkeypatch.setitem(provided, "model", [*provided["model"], offered])
    for loaded in (medvid.load_model(file), create("ours", weights=file)):
        torch.testing.assert_close(loaded.state_dict(), network.state_dict())


def test_an_import_does_not_change_twice_what_its_file_lacks(tmp_path):
    def change(network):
        for weight in network.heads.parameters():
            weight.data += 10

    published = create("cnn-mamba", PHASE).frames.encoder.net.state_dict()
    save_file({name: each.contiguous() for name, each in published.items()}, file := tmp_path / "w.safetensors")
    with specs.register_temporarily("model", "Ours", ours := derive(change, "cnn-mamba")):
        medvid.import_weights(network := create(ours, PHASE), file, "timm")
    assert nn.utils.parameters_to_vector(network.heads.parameters()).median().item() == pytest.approx(10, abs=1)


@pytest.mark.slow
def test_a_finished_run_of_a_method_says_that_its_network_is_changed(tmp_path):
    tiny = {key: value for key, value in get_model_spec("vivim").presets["tiny"].items() if key.startswith("model.")}
    settings = QUICK | tiny | {"train.method": "ovarian", "clip.size": [32, 32]}
    del settings["preset"]
    run = medvid.train(derive(), None, settings, weights="random", out=tmp_path / "run")
    assert "ovarian extension on a changed vivim for " in run.record["model"]["variant"]


def test_a_file_may_leave_the_frozen_weights_to_a_published_one(tmp_path):
    published = {name: torch.rand_like(each.float()).to(each) for name, each in create("vivim").state_dict().items()}
    save_file({name: each.contiguous() for name, each in published.items()}, weights := tmp_path / "w.safetensors")
    ours = derive(Around)
    with specs.register_temporarily("model", "Ours", ours):
        medvid.import_weights(network := create(ours), weights)
    assert torch.equal(network.inner.out.weight, published["out.weight"])
    base = FrozenWeightsFile(weights.name, sha256(weights), "upstream", ("inner.out.weight",))
    medvid.save_model(network, file := tmp_path / "model.safetensors", base=base)
    torch.testing.assert_close(medvid.load_model(file, ours).state_dict(), network.state_dict())


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda network: network.absent, r"change of Ours, <lambda>, fails at line \d+ of .*test_derive.py: Attrib"),
        (lambda: None, "change of Ours, <lambda>, fails: TypeError"),
        (lambda network: [network], "returned a list"),
        (lambda network: setattr(network, "more", nn.LazyLinear(2)), "adds the lazy more.weight"),
        (lambda network: None, "change of Ours changes nothing in this Vivim"),
        (
            lambda network: setattr(network, "decodr", nn.Identity()),
            "'decodr', which nothing calls. Did you mean 'decoder'",
        ),
        (nn.Tanh(), "change has the type Tanh"),
    ],
)
def test_a_faulty_change_is_named(change, error):
    with pytest.raises(ConfigError, match=error):
        create(derive(change))


def test_names_and_bases_that_cannot_be_used_are_refused():
    with pytest.raises(ConfigError, match=r"Ours is derived itself\. Derive from medvid-vivim/vivim"):
        derive(base=derive())
    with pytest.raises(ConfigError, match="Another model is called 'vivim'"):
        create(medvid.derive("vivim", name="vivim", change=Around))
    with (
        specs.register_temporarily("model", "Ours", derive()),
        pytest.raises(ConfigError, match="Another model is called 'Ours'"),
    ):
        create(derive(Around))
    with pytest.raises(ConfigError, match="cannot name a model"):
        medvid.derive("vivim", name="a/b", change=Around)


@pytest.mark.slow
def test_it_starts_from_a_run_of_its_base_model_and_goes_on_from_its_own(tmp_path):
    ours = derive()
    still = QUICK | {"train.max_steps": 0}
    theirs = medvid.train("vivim", None, QUICK, out=tmp_path / "theirs")
    first = medvid.train(ours, None, QUICK | {"train.trainable": "decoder"}, weights=theirs, out=tmp_path / "first")
    network = medvid.load_model(first, ours)
    kept = MIXER.replace("mamba", "norm1.weight")
    assert torch.equal(network.get_parameter(kept), medvid.load_model(theirs).get_parameter(kept))
    assert (first.record["model"]["name"], first.record["model"]["variant"][:15]) == ("python/Ours", "a changed vivim")
    second = medvid.train(ours, None, still, weights=first, out=tmp_path / "second")
    torch.testing.assert_close(medvid.load_model(second, ours).state_dict(), network.state_dict())
    assert medvid.evaluate(first, model=ours).record["results"] == first.record["results"]
    assert Predictor.load(first, model=ours)(np.zeros((4, 32, 32), np.uint8)).masks.shape == (4, 32, 32)

    medvid.load_model(first, derive(lambda network: replace_mixers(network)))

    def negate_mixer(network):
        replace_mixers(network)
        network.get_submodule(MIXER).register_forward_hook(lambda layer, arguments, output: -output)

    with pytest.raises(medvid.MedvidError, match="network Ours computes something else"):
        medvid.train(derive(negate_mixer), resume=first)
    with pytest.raises(CheckpointError, match="network Ours computes something else"):
        medvid.load_model(first, derive(negate_mixer))
    with pytest.raises(PluginError, match="as model=ours"):
        medvid.train(resume=first)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_cross_validation_does_not_go_on_with_edited_code(tmp_path):
    cross_validate = functools.partial(medvid.cross_validate, settings=QUICK, folds=2, out=tmp_path / "cv")
    assert cross_validate(derive()).summary == cross_validate(derive()).summary
    with pytest.raises(ConfigError, match="with other code for Ours"):
        cross_validate(derive(Around))


class Staged(nn.Module):
    """Its encoder is frozen in every step."""

    def __init__(self, inner):
        super().__init__()
        self.inner = inner
        self.gain = nn.Parameter(torch.ones(()))

    forward = Around.forward

    def before_step(self, step, steps):
        self.inner.encoder.requires_grad_(False)


@pytest.mark.slow
def test_new_layers_learn_in_a_stage_that_freezes_their_surroundings(tmp_path):
    def change(network):
        replace_mixers(network)
        nn.init.zeros_(network.get_parameter(f"{MIXER}.bias"))
        return Staged(network)

    ours = derive(change)
    trained = medvid.load_model(medvid.train(ours, None, QUICK, out=tmp_path / "run"), ours).inner
    assert trained.get_parameter(f"{MIXER}.bias").any()
    assert not trained.get_parameter(MIXER.replace("mamba", "norm1.bias")).any()


SCRIPT = """
import os, sys
import torch
import medvid
from medvid_core.training.trainer import Trainer

class Gain(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.gain = torch.nn.Parameter(torch.ones(1))

    def forward(self, values):
        return self.gain * values.relu()

def change(network):
    for name, layer in list(network.named_modules()):
        if isinstance(layer, torch.nn.ReLU | torch.nn.GELU | torch.nn.Dropout):
            network.set_submodule(name, Gain())
    network.unused = torch.nn.Linear(1, 1)

def save(trainer, write=Trainer.save):
    write(trainer)
    trainer.accelerator.wait_for_everyone()
    if trainer.state.step == 2:
        os._exit(9)

ours = medvid.derive(sys.argv[1], name="ours", change=change)
if not os.path.exists("run"):
    Trainer.save = save
    medvid.train(ours, None, sys.argv[2:], out="run")
run = medvid.train(ours, resume="run")
gains = [each.gain.item() for each in medvid.load_model(run, ours).modules() if isinstance(each, Gain)]
assert any(gain != 1 for gain in gains), gains
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("system", "data"),
    [
        ("vivim", FEW_FRAMES),
        ("cnn-mamba", {"dataset.patients": 8}),
        pytest.param("vivim", FEW_FRAMES | SAVING_MEMORY, marks=pytest.mark.exhaustive),
        pytest.param("medivista-sam", FEW_FRAMES, marks=pytest.mark.exhaustive),
        pytest.param("two-stream", {"dataset.patients": 8, "dataset.frames": 24}, marks=pytest.mark.exhaustive),
    ],
)
def test_each_system_trains_in_two_processes_resumes_and_loads(system, data, forked, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT, encoding="utf-8")
    settings = BRIEF | data | {"train.max_steps": 3, "train.save_every_s": 0, "train.batch_size": 2}
    words = ("script.py", system, *(f"{key}={value}" for key, value in settings.items()))
    forked.run_two(*words, cwd=tmp_path, check=False)
    assert json.loads((tmp_path / "run/run.json").read_text("utf-8"))["status"] == "running"
    forked.run_two(*words, cwd=tmp_path)
    record = medvid.StoredRun(tmp_path / "run").record
    assert (record["status"], record["hardware"]["processes"]) == ("done", 2)
    is_tried = "train.shard" not in data  # a sharded network may not fit on one device
    assert any("The loss does not reach the new" in note for note in record["notes"]) == is_tried
