"""The network that is trained, averaged, saved and asked is the one that the user has written."""

import copy

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim.swa_utils import AveragedModel

import medvid
from medvid import ClipSpec, ConfigError, FrameByFrame, OutputSpec, Predictor, StoredRun
from medvid.own import specs
from medvid.own.network import build_network

MASK = OutputSpec(name="mask", task="segmentation", classes=("a",))
QUICK = {"preset": "tiny", "train.max_steps": 2, "train.batch_size": 2, "evaluate.overlays": 0, "metrics": "dice"}
FRAMES = np.random.default_rng(0).integers(0, 256, (2, 32, 32), np.uint8)


def adapt(network):
    with specs.register_temporarily("model", "own-trial", network):
        return build_network("own-trial", None, (MASK,), ClipSpec(frames=2, size=(32, 32)))


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder, self.head = nn.Conv2d(3, 2, 1), nn.Conv2d(2, 1, 1)
        nn.init.zeros_(self.encoder.bias)
        self.encode = lambda images: self.encoder(images)

    def forward(self, images):
        return self.head(self.encode(images))


@pytest.mark.slow
def test_a_layer_behind_a_lambda_is_trained_averaged_and_saved(vtus, tmp_path):
    module = FrameByFrame(Network())
    run = medvid.train(module, vtus(), {**QUICK, "train.ema": 0.5}, out=tmp_path / "run")
    loaded = medvid.load_model(run, module).network.network
    assert loaded.encoder.bias.all()
    assert torch.equal(loaded.encode(torch.zeros(3, 1, 1)).flatten(), loaded.encoder.bias)
    assert not module.network.encoder.bias.any()
    assert not any("model file" in note for note in run.notes)


def use_closure_in_class():
    encoder = nn.Conv2d(3, 2, 1)

    class Closed(Network):
        def forward(self, images):
            return self.head(encoder(images))

    network = Closed()
    network.encoder = encoder
    return FrameByFrame(network)


class RandomFeatures(Network):
    def __init__(self):
        super().__init__()
        self.offset = torch.randn(2, 1, 1)

    def forward(self, images):
        return self.head(self.encoder(images) + self.offset)


class ShallowFirst(Network):
    def forward(self, images):
        features = self.encoder(images)
        return [features[:, :1], self.head(features)]


class Versioned(Network):
    def get_extra_state(self):
        return {"version": 1}

    def set_extra_state(self, state):
        pass


@pytest.mark.parametrize(
    ("build", "said"),
    [
        (lambda: FrameByFrame(Versioned()), r"only tensors, unlike network\.network\._extra_state"),
        (use_closure_in_class, r"neither trained nor saved.*self\.layer.*closure"),
        (lambda: FrameByFrame(RandomFeatures()), r"differ in network\.network\.offset\..*register_buffer"),
        (lambda: FrameByFrame(ShallowFirst()), "several heads.*'out'"),
    ],
)
def test_what_would_not_run_as_written_is_refused_before_training(vtus, tmp_path, build, said):
    with pytest.raises(ConfigError, match=said):
        medvid.train(build, vtus(), QUICK, out=tmp_path / "run")
    assert not StoredRun(tmp_path / "run").is_run


@pytest.mark.slow
def test_the_advice_on_heads_and_random_tensors_works(vtus, tmp_path):
    class Mended(ShallowFirst):
        def __init__(self):
            super().__init__()
            self.register_buffer("offset", torch.randn(()))
            self.register_forward_hook(lambda _, inputs, heads: {"out": heads[-1] + self.offset, "aux": heads[0]})

    assert medvid.train(lambda: FrameByFrame(Mended()), vtus(), QUICK, out=tmp_path / "run").finished


class Annealed(FrameByFrame):
    def __init__(self):
        super().__init__(nn.Conv2d(3, 1, 1))
        self.temperature = 1.0

    def before_step(self, step, steps):
        self.temperature = 1 / (step + 2)

    def forward(self, video):
        return super().forward(video) / self.temperature


def test_what_the_steps_have_set_is_loaded_with_the_weights_of_that_step():
    class Switched(Annealed):
        def after_step(self, step):
            self.network.gain = np.float32(2)

    network, loaded = adapt(Switched()), adapt(Switched())
    initial = network.state_dict()
    network.before_step(2, 9)
    network.after_step(3)
    loaded.load_state_dict(network.state_dict())
    assert (loaded.network.temperature, loaded.network.network.gain) == (0.25, 2)
    network.load_state_dict(initial)
    assert network.network.temperature == 1
    assert network.state_dict().keys() == initial.keys()
    loaded.before_step(0, 9)  # a new run from these weights
    assert not hasattr(loaded.network.network, "gain")


@pytest.mark.slow
@pytest.mark.parametrize("ema", [0, 0.5])
def test_an_annealed_network_is_averaged_and_saved_as_it_was_trained(vtus, tmp_path, ema):
    run = medvid.train(Annealed(), vtus(), {**QUICK, "train.ema": ema}, out=tmp_path / "run")
    assert medvid.load_model(run, Annealed()).network.temperature == 1 / (run.record["best"]["step"] + 1)


class Counting(FrameByFrame):
    def __init__(self):
        super().__init__(nn.Conv2d(3, 1, 1))
        self.calls = 0

    def forward(self, video):
        self.calls += self.training
        return super().forward(video) + self.calls // 2


@pytest.mark.slow
def test_a_network_that_cannot_be_saved_stops_at_an_early_checkpoint_and_keeps_its_weights(vtus, tmp_path):
    with pytest.raises(ConfigError, match=r"stops at step \d,.*differ in network\.calls.*best\.safetensors"):
        medvid.train(Counting(), vtus(), {**QUICK, "train.max_steps": 50}, out=tmp_path / "run")
    assert (tmp_path / "run" / StoredRun.BEST).is_file()


@pytest.mark.slow
def test_a_run_whose_file_computes_something_else_gives_no_score(vtus, tmp_path):
    with pytest.raises(ConfigError, match=r"differ in network\.calls.*register_buffer.*not scored"):
        medvid.train(Counting(), vtus(), {**QUICK, "train.evaluate_every": 99}, out=tmp_path / "run")
    run = StoredRun(tmp_path / "run")
    assert not run.model_file.exists()
    assert not run.record.get("results")


@pytest.mark.slow
def test_a_module_is_saved_from_within_wrappers(vtus, tmp_path):
    module, file = FrameByFrame(nn.Conv2d(3, 1, 1)), tmp_path / "model.safetensors"
    medvid.clips(vtus(), module, QUICK)
    averaged = AveragedModel(nn.DataParallel(module))
    nn.init.constant_(averaged.module.module.network.bias, 7)
    bias = module.network.bias.item()
    for wrapped, expected in (
        (torch.compile(nn.DataParallel(module)), bias),
        (copy.deepcopy(module), bias),
        (averaged, 7),
    ):
        medvid.save_model(wrapped, file)
        assert load_file(file)["network.network.bias"].item() == expected


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_a_scripted_network_is_trained_and_saved(vtus, tmp_path):
    module = FrameByFrame(torch.jit.script(nn.Sequential(nn.Conv2d(3, 1, 1), nn.BatchNorm2d(1))))
    run = medvid.train(module, vtus(), QUICK, out=tmp_path / "run")
    assert not torch.equal(*(next(network.parameters()) for network in (module, medvid.load_model(run, module))))


def test_dropout_that_is_switched_on_stays_on(vtus):
    module = FrameByFrame(nn.Sequential(nn.Conv2d(3, 4, 1), nn.BatchNorm2d(4), nn.Dropout(), nn.Conv2d(4, 1, 1)))
    medvid.clips(vtus(), module, QUICK)

    def varies(predictor):
        first, second = (predictor(FRAMES, mask_probabilities=True).mask_probabilities for _ in range(2))
        return not np.array_equal(first, second)

    predictor = Predictor.load(module)
    assert not varies(predictor)
    _, norm, dropout, _ = predictor.model.network.network
    norm.train()
    dropout.train()
    assert varies(predictor)
    assert norm.num_batches_tracked == 0
    predictor.model.train()
    with pytest.warns(UserWarning, match="For Monte Carlo dropout, call model.eval"):
        assert not varies(predictor)
    module.eval().network[2].train()
    assert varies(Predictor.load(module))


@pytest.mark.slow
def test_unet_plus_plus_answers_with_the_head_that_its_weights_were_trained_for(vtus, tmp_path):
    nets = pytest.importorskip("monai.networks.nets")
    plain = nets.BasicUNetPlusPlus(2, 3, 1, features=(2, 2, 2, 2, 2, 2), deep_supervision=True).eval()
    video = torch.randn(1, 2, 3, 32, 32)
    heads = plain(video[0])
    network = adapt(FrameByFrame(plain))
    outputs = network({"video": video})
    torch.testing.assert_close([head[0] for head in (outputs["mask"], *outputs["auxiliary"])], heads[::-1])
    earlier = {name: tensor for name, tensor in network.state_dict().items() if name.startswith("network.")}
    network.load_state_dict(earlier)
    torch.testing.assert_close(network({"video": video})["mask"][0], heads[0])
    torch.save(plain.state_dict(), weights := tmp_path / "plain.pt")
    module = FrameByFrame(plain)
    run = medvid.train(module, vtus(), {**QUICK, "train.ema": 0.5}, weights=weights, out=tmp_path / "run")
    assert medvid.load_model(run, module).reverses_heads


@pytest.mark.parametrize(
    ("layer", "said"),
    [
        (nn.Conv2d(1, 1, 1), r"^Your network takes 1 channel, but medvid gives it 3 .*x\.mean\(1, keepdim=True\)`\.$"),
        (nn.Conv2d(4, 1, 1), r"^Your network takes 4 channels, .* in_channels=3\.$"),
        (nn.Conv2d(3, 1, 1).bfloat16(), r"^Your network has weights in bfloat16, .* Pass network\.float\(\)"),
    ],
)
def test_other_channels_and_types_are_named(layer, said):
    with pytest.raises(ConfigError, match=said):
        adapt(FrameByFrame(layer))
