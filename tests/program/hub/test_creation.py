"""`create_model` builds the network that a training starts from. MediViSTA-SAM's tests have its case."""

import pytest
import timm
import torch
from safetensors.torch import save_file

import medvid
from medvid_core.config.settings import tuples_to_lists

pytestmark = pytest.mark.slow


def assert_same(ours, theirs):
    assert tuples_to_lists(ours.medvid.config) == tuples_to_lists(theirs.medvid.config)
    assert (ours.medvid.clip, ours.medvid.weights) == (theirs.medvid.clip, theirs.medvid.weights)
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("name", "data", "words"),
    [
        ("cnn-mamba", "motion-phantom", ["dataset.patients=8"]),
        pytest.param("vivim", "echo-phantom", ["dataset.cases=4", "dataset.frames=4"], marks=pytest.mark.exhaustive),
        pytest.param("two-stream", "gait-phantom", ["dataset.patients=6"], marks=pytest.mark.exhaustive),
    ],
)
def test_it_equals_the_model_of_a_run_without_steps(name, data, words, tmp_path):
    save_file(timm.create_model("resnet18").state_dict(), file := tmp_path / "resnet.safetensors")
    words = [*words, "train.max_steps=0", "clip.size=[32,32]", "clip.frames=2"]
    run = medvid.train(name, data, words, weights=file, out=tmp_path / "run")
    trained = medvid.load_model(run)
    torch.manual_seed(0)
    assert_same(medvid.create_model(name, outputs=trained.medvid.outputs, weights=file), trained)
    assert_same(medvid.create_model(name, outputs=trained.medvid.outputs, weights=run), trained)


def test_a_derived_model_gets_the_weights_before_its_change(tmp_path):
    state = timm.create_model("resnet18").state_dict()
    save_file(state, file := tmp_path / "resnet.safetensors")

    def double(network):
        network.frames.encoder.net.conv1.weight.data.mul_(2)
        network.sequence = torch.nn.Identity()

    label = medvid.OutputSpec(name="label", task="classification", classes=("a", "b"))
    doubled = medvid.derive("cnn-mamba", name="doubled", change=double)
    model = medvid.create_model(doubled, outputs=[label], weights=file)
    assert torch.equal(model.frames.encoder.net.conv1.weight, 2 * state["conv1.weight"])
