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

# mistake → file, text, what it becomes, and the facts that the error names
WHILE_TRAINING = {
    "a tensor in place of a dict": (
        "network",
        "return {self.output_name: logits}",
        "return logits",
        ("acme-video/acme-net", "returned a Tensor", "{'blob': tensor [B,T,K,H,W]}"),
    ),
    "another key": (
        "network",
        "{self.output_name: logits}",
        "{'mask': logits}",
        ("acme-video/acme-net", "no output 'blob'", "'mask'", "OutputSpec"),
    ),
    "classes before frames": (
        "network",
        "{self.output_name: logits}",
        "{self.output_name: logits.transpose(1, 2)}",
        ("acme-video/acme-net", "'blob'", "[2, 1, 3, 16, 16]", "[B,T,K,H,W]", "[2, 3, 1, 16, 16]", ".transpose(1, 2)"),
    ),
    "no network": (
        "network",
        "    return AcmeNet(config, outputs[0])",
        "    AcmeNet(config, outputs[0])",
        ("acme_video.network:build", "returned nothing", "torch.nn.Module"),
    ),
    "a loss that is a number": (
        "losses",
        'return {"focal": (weight * error * valid).sum()}',
        "return (weight * error * valid).sum()",
        ("'acme-focal'", "returned a Tensor", "{'term': tensor []}"),
    ),
    "a part without its count": (
        "losses",
        'return {"focal": self.valid(batch).sum()}',
        'return {"focus": self.valid(batch).sum()}',
        ("'acme-focal'", "'focal'", "counts(batch)", "Did you mean 'focus'?"),
    ),
    "a part that is no sum": (
        "losses",
        "(weight * error * valid).sum()",
        "(weight * error * valid).sum((2, 3))",
        ("'acme-focal'", "'focal'", "[2, 3]", "scalar"),
    ),
    "a metric that is a number": (
        "metrics",
        "return {self.name: torch.where(tp + fp + fn > 0, similarity * (tp > 0), 1.0)}",
        "return float(similarity.mean())",
        ("per_frame", "'acme-volume'", "returned a float", "{'acme-volume': tensor [T]}"),
    ),
    "a metric of the whole case": (
        "metrics",
        "torch.where(tp + fp + fn > 0, similarity * (tp > 0), 1.0)",
        "similarity.mean()",
        ("per_frame", "'acme-volume'", "[]", "[T]", "[4]"),
    ),
    "a list of cases": (
        "datasets",
        'return Index(cases=cases, outputs=(OutputSpec(name="blob", task="segmentation", classes=("blob",)),))',
        "return list(cases)",
        ("'acme-blobs'", "acme_video.datasets:index", "returned a list", "medvid_core.Index"),
    ),
    "build without the outputs": (
        "network",
        "def build(config, outputs):\n    return AcmeNet(config, outputs[0])",
        "def build(config):\n    return AcmeNet(config, None)",
        ("acme_video.network:build", "(config, outputs)", "too many positional arguments"),
    ),
    "a setting without a default": (
        "config",
        "width: int = 16",
        "width: int",
        ("default", "width", "acme_video.config:AcmeNetConfig"),
    ),
    "a loss without counts": (
        "losses",
        "def counts(",
        "def count(",
        ("acme_video.losses:build", "Focal", "without a method counts(batch)"),
    ),
}

AS_IT_LOADS = {
    "a misspelt hook without its marker": (
        "@hookimpl\ndef medvid_losses",
        "def medvid_loses",
        ("acme-video", "'hooks'", "PluginError", "'medvid_loses'", "'medvid_losses'", "@hookimpl"),
    ),
    "an unknown task": (
        'tasks=("segmentation",),\n            build="acme_video.losses',
        'tasks=("segmentaton",),\n            build="acme_video.losses',
        ("acme-video", "'medvid_losses'", "PluginError", "'acme-focal'", "'segmentaton'", "mean 'segmentation'?"),
    ),
    "a misspelt field": (
        "recipe=",
        "recipes=",
        ("acme-video", "'medvid_models'", "TypeError", "ModelSpec", "'recipes'", "'recipe'"),
    ),
    "plugin API 1": (
        "MEDVID_PLUGIN_API = (2, 0)",
        "MEDVID_PLUGIN_API = (1, 0)",
        ("acme-video", "'api'", "PluginError", "(1, 0)", "(2, 11)", "Upgrade the plugin"),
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
def test_in_what_a_function_returns(assert_mentions, mistake, registry_with, tmp_path):
    name, right, wrong, facts = WHILE_TRAINING[mistake]
    registry = registry_with(name, right, wrong)
    settings = ["preset=tiny", "metrics=[acme-volume]", "train.max_steps=1", "dataset.cases=4", "dataset.frames=4"]
    with pytest.raises(MedvidError) as error:
        train_resolved(resolve_config(registry, "acme-net", "acme-blobs", settings), PlanAndWeights(), tmp_path / "run")
    assert_mentions(error.value, *facts)


@pytest.mark.parametrize("mistake", AS_IT_LOADS)
def test_in_what_it_offers(assert_mentions, mistake, registry_with):
    right, wrong, facts = AS_IT_LOADS[mistake]
    (problem,) = registry_with("plugin", right, wrong).problems
    assert_mentions(problem, *facts)


def test_an_error_inside_the_network_says_what_it_was_given(assert_mentions, registry_with, tmp_path):
    """The likeliest cause is that the batch is taken for a tensor."""
    registry = registry_with("network", 'x = torch.cat([batch["video"], batch["difference"]], 2)', "x = batch.float()")
    settings = ["preset=tiny", "train.max_steps=1", "dataset.cases=4", "dataset.frames=4"]
    with pytest.raises(AttributeError) as error:
        train_resolved(resolve_config(registry, "acme-net", "acme-blobs", settings), PlanAndWeights(), tmp_path / "run")
    assert_mentions("".join(traceback.format_exception(error.value)), "given a dict", "video [2, 3, 3, 16, 16]")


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
    with pytest.raises(MedvidError, match=r"pixels.*not as fractions"):
        index_dataset(spec, None, None)


def test_logits_that_happen_to_sum_to_almost_one_are_accepted():
    output = OutputSpec(name="class", task="classification", classes=("no", "yes"))
    check_logits([output], {"class": torch.tensor([[0.511, 0.486]])})
