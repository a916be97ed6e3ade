"""The likeliest mistakes of a plugin's author: each is answered by a sentence that says where it is, and what to do."""

import importlib
import math
import sys
import traceback
from pathlib import Path

import pytest
import torch

from medvid.cohort.index import index_dataset
from medvid.run import train_resolved
from medvid.settings.composition import resolve_config
from medvid.testing.installed import install
from medvid.training.weights import PlanAndWeights
from medvid_core import Case, DatasetSpec, Index, OutputSpec, Source, plugins
from medvid_core.contract import check_logits
from medvid_core.errors import MedvidError

PACKAGE = Path(__file__).parent / "acme_video" / "acme_video"

# mistake → file, text, what it becomes, and the answer
WHILE_TRAINING = {
    "a tensor in place of a dict": (
        "network",
        "return {self.output_name: logits}",
        "return logits",
        "The network of acme-video/acme-net returned a Tensor; it must return a dict: {'blob': tensor [B,T,K,H,W]}.",
    ),
    "another key": (
        "network",
        "{self.output_name: logits}",
        "{'mask': logits}",
        "The network of acme-video/acme-net returned no output 'blob', but 'mask'. Return each under the name of its "
        "OutputSpec, which the build function is given.",
    ),
    "classes before frames": (
        "network",
        "{self.output_name: logits}",
        "{self.output_name: logits.transpose(1, 2)}",
        "The network of acme-video/acme-net returned 'blob' as [2, 1, 3, 16, 16]; for the task segmentation it must be "
        "[B,T,K,H,W], here [2, 3, 1, 16, 16]. Swap two axes: .transpose(1, 2).",
    ),
    "no network": (
        "network",
        "    return AcmeNet(config, outputs[0])",
        "    AcmeNet(config, outputs[0])",
        "acme_video.network:build returned nothing; it must return the network, a torch.nn.Module.",
    ),
    "a loss that is a number": (
        "losses",
        'return {"focal": (weight * error * valid).sum()}',
        "return (weight * error * valid).sum()",
        "The loss 'acme-focal' returned a Tensor; it must return a dict: the sum of each term, {'term': tensor []}, "
        "beside counts(batch).",
    ),
    "a part without its count": (
        "losses",
        'return {"focal": self.valid(batch).sum()}',
        'return {"focus": self.valid(batch).sum()}',
        "The loss 'acme-focal' returned the term 'focal', for which counts(batch) has no number. Did you mean 'focus'? "
        "It has: focus. Let both name the same terms.",
    ),
    "a part that is no sum": (
        "losses",
        "(weight * error * valid).sum()",
        "(weight * error * valid).sum((2, 3))",
        "The loss 'acme-focal' returned the term 'focal' as [2, 3]; it must be a scalar: the sum over all that "
        "counts(batch) counts.",
    ),
    "a metric that is a number": (
        "metrics",
        "return {self.name: torch.where(tp + fp + fn > 0, similarity * (tp > 0), 1.0)}",
        "return float(similarity.mean())",
        "per_frame of the metric 'acme-volume' returned a float; it must return a dict: {'acme-volume': tensor [T]}, a "
        "value for each frame.",
    ),
    "a metric of the whole case": (
        "metrics",
        "torch.where(tp + fp + fn > 0, similarity * (tp > 0), 1.0)",
        "similarity.mean()",
        "per_frame of the metric 'acme-volume' returned 'acme-volume' as []; it must be [T], here [4].",
    ),
    "a list of cases": (
        "datasets",
        'return Index(cases=cases, outputs=(OutputSpec(name="blob", task="segmentation", classes=("blob",)),))',
        "return list(cases)",
        "The data set 'acme-blobs' (acme_video.datasets:index) returned a list; it must return "
        "medvid_core.Index(cases=…, outputs=…).",
    ),
    "build without the outputs": (
        "network",
        "def build(config, outputs):\n    return AcmeNet(config, outputs[0])",
        "def build(config):\n    return AcmeNet(config, None)",
        "acme_video.network:build must take the arguments (config, outputs): too many positional arguments.",
    ),
    "a setting without a default": (
        "config",
        "width: int = 16",
        "width: int",
        "Every setting needs a default, and width of acme_video.config:AcmeNetConfig has none.",
    ),
    "a loss without counts": (
        "losses",
        "def counts(",
        "def count(",
        "acme_video.losses:build returned a Focal without a method counts(batch). A loss returns the sum of each term "
        "when it is called with (outputs, batch), and counts(batch) what each is averaged over, such as the number of "
        "annotated pixels.",
    ),
}

AS_IT_LOADS = {
    "a misspelt hook without its marker": (
        "@hookimpl\ndef medvid_losses",
        "def medvid_loses",
        "Plugin acme-video failed at stage 'hooks': PluginError: 'medvid_loses' is no hook. Did you mean "
        "'medvid_losses'? Write @hookimpl above it, too.",
    ),
    "an unknown task": (
        'tasks=("segmentation",),\n            build="acme_video.losses',
        'tasks=("segmentaton",),\n            build="acme_video.losses',
        "Plugin acme-video failed at stage 'medvid_losses': PluginError: the loss 'acme-focal' is for the task "
        "'segmentaton', which no plugin offers. Did you mean 'segmentation'? Known: ",
    ),
    "a misspelt field": (
        "recipe=",
        "recipes=",
        "Plugin acme-video failed at stage 'medvid_models': TypeError: ModelSpec.__init__() got an unexpected keyword "
        "argument 'recipes'. Did you mean 'recipe'?",
    ),
    "plugin API 1": (
        "MEDVID_PLUGIN_API = (2, 0)",
        "MEDVID_PLUGIN_API = (1, 0)",
        "Plugin acme-video failed at stage 'api': PluginError: it was written for plugin API (1, 0), but this core has "
        "(2, 11). Upgrade the plugin; its author finds what changed in medvid's changelog.",
    ),
}


@pytest.fixture
def registry_with(tmp_path, monkeypatch):
    """Install the example plugin with a mistake in one of its files."""

    def load(name, right, wrong):
        sources = {f"acme_video/{path.name}": path.read_text("utf-8") for path in PACKAGE.glob("*.py")}
        assert right in sources[f"acme_video/{name}.py"]
        sources[f"acme_video/{name}.py"] = sources[f"acme_video/{name}.py"].replace(right, wrong)
        monkeypatch.syspath_prepend(
            str(install(tmp_path / "site", "acme-video", sources, {"acme": "acme_video.plugin"}))
        )
        importlib.invalidate_caches()
        plugins.registry.cache_clear()
        return plugins.registry()

    yield load
    plugins.registry.cache_clear()
    for name in [name for name in sys.modules if name.partition(".")[0] == "acme_video"]:
        del sys.modules[name]


@pytest.mark.parametrize("mistake", WHILE_TRAINING)
def test_in_what_a_function_returns(mistake, registry_with, tmp_path):
    name, right, wrong, answer = WHILE_TRAINING[mistake]
    registry = registry_with(name, right, wrong)
    settings = ["preset=tiny", "metrics=[acme-volume]", "train.max_steps=1", "dataset.cases=4", "dataset.frames=4"]
    with pytest.raises(MedvidError) as error:
        train_resolved(resolve_config(registry, "acme-net", "acme-blobs", settings), PlanAndWeights(), tmp_path / "run")
    assert str(error.value) == answer


@pytest.mark.parametrize("mistake", AS_IT_LOADS)
def test_in_what_it_offers(mistake, registry_with):
    right, wrong, answer = AS_IT_LOADS[mistake]
    (problem,) = registry_with("plugin", right, wrong).problems
    assert str(problem).startswith(answer)


def test_an_error_inside_the_network_says_what_it_was_given(registry_with, tmp_path):
    """The likeliest cause is that the batch is taken for a tensor."""
    registry = registry_with("network", 'x = torch.cat([batch["video"], batch["difference"]], 2)', "x = batch.float()")
    settings = ["preset=tiny", "train.max_steps=1", "dataset.cases=4", "dataset.frames=4"]
    with pytest.raises(AttributeError) as error:
        train_resolved(resolve_config(registry, "acme-net", "acme-blobs", settings), PlanAndWeights(), tmp_path / "run")
    assert "The network was given a dict: video [2, 3, 3, 16, 16], " in "".join(traceback.format_exception(error.value))


def test_a_run_that_failed_at_once_leaves_its_folder_free(registry_with, tmp_path):
    """A plugin's author tries again and again with the same command."""
    settings = ["preset=tiny", "train.max_steps=1", "dataset.cases=4", "dataset.frames=4"]
    registry = registry_with("network", "{self.output_name: logits}", "logits")
    for _ in range(2):
        with pytest.raises(MedvidError, match="returned a Tensor"):
            train_resolved(
                resolve_config(registry, "acme-net", "acme-blobs", settings), PlanAndWeights(), tmp_path / "run"
            )


def test_probabilities_are_no_logits():
    output = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myocardium"))
    logits = torch.randn(2, 4, 3, 8, 8)
    check_logits([output], {"mask": logits})
    with pytest.raises(MedvidError, match=r"returned probabilities for 'mask'.* Return logits, and leave the softmax"):
        check_logits([output], {"mask": logits.softmax(2)})


def index_of_fractions(root, config):
    streams = {"video": Source(reader="frames", paths=("a.png",))}
    points = {"ends": {0: ((0.2, 0.9), (math.nan, math.nan))}}
    case = Case(case_id="a", group_id="a", frames=1, streams=streams, points=points)
    return Index(cases=(case,), outputs=(OutputSpec(name="ends", task="points", classes=("a", "b")),))


def test_points_are_no_fractions():
    spec = DatasetSpec(name="ends", tasks=("points",), index=f"{__name__}:index_of_fractions")
    with pytest.raises(MedvidError, match="Give x and y in pixels of the recording, not as fractions"):
        index_dataset(spec, None, None)


def test_logits_that_happen_to_sum_to_almost_one_are_accepted():
    output = OutputSpec(name="class", task="classification", classes=("no", "yes"))
    check_logits([output], {"class": torch.tensor([[0.511, 0.486]])})
