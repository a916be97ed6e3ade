"""The replaceable blocks and the features that the pages of the four systems promise."""

import math
import re
from pathlib import Path

import pytest
import torch
from torch import nn

import medvid
from medvid.prediction.capabilities import detect_capabilities

PAGES = Path(__file__).parents[2] / "docs/systems"
CLIPS, FRAMES, SIDE = 2, 3, 32

MASK = medvid.OutputSpec(name="mask", task="segmentation", classes=("background", "a", "b"))
LABEL = medvid.OutputSpec(name="label", task="classification", classes=("a", "b", "c"))
PHASE = medvid.OutputSpec(name="phase", task="frame_classification", classes=("a", "b", "c"))
ANOMALY = medvid.OutputSpec(name="anomaly", task="anomaly", classes=("normal", "anomalous"))

PYRAMID = {"encoder": "test_resnet", "state_size": 2}
STAGE = {**PYRAMID, "mamba_depths": (0, 0, 0, 0), "temporal_stage": True}
FROZEN = {"wiring": "sam", "frozen": True}
UNSIZED = {"width": 64, "blocks": ()}

VARIANTS = {
    "vivim published": (MASK, {"edge": True}, "mamba decoder"),
    "vivim details": (MASK, {"details": 4}, "mamba decoder"),
    "vivim pyramid": (MASK, {**PYRAMID, "mamba_start": "identity", "clip_maximum": True}, "mamba decoder"),
    "vivim stage": (MASK, STAGE, "mamba decoder"),
    "vivim causal": (MASK, {**STAGE, "causal": True}, "mamba decoder"),
    "medivista-sam paper": (MASK, {"wiring": "paper", "start": "quick"}, "temporal adapter"),
    "medivista-sam fusion": (MASK, {"wiring": "fusion"}, "temporal"),
    "medivista-sam adapters": (MASK, {"wiring": "sam", "checkpointing": True}, "temporal"),
    "medivista-sam stage": (MASK, {**FROZEN, "temporal_stage": True}, "temporal"),
    "medivista-sam fine": (MASK, {**FROZEN, "full_resolution": True, "cross_branch": False}, "detail"),
    "two-stream paper": (LABEL, {"compat": True, "inputs": ("masked-rgb", "flow")}, "out streams"),
    "two-stream compact": (LABEL, {**UNSIZED, "trunk": "compact"}, "out streams"),
    "two-stream frames": (LABEL, {**UNSIZED, "trunk": "resnet18", "inputs": ("rgb",)}, "out streams"),
    "cnn-mamba causal": (LABEL, {}, "sequence pool"),
    "cnn-mamba probe": (LABEL, {"frozen": True, "motion": True, "linear_probe": True}, "sequence pool"),
    "cnn-mamba decoder": (PHASE, {"frozen": True, "layers": 0, "decoder": True}, "sequence"),
    "cnn-mamba forecast": (ANOMALY, {"anomaly": "forecast"}, "sequence"),
    "cnn-mamba memory": (ANOMALY, {"anomaly": "memory", "frozen": True}, ""),
}
"""The output, the settings, and the blocks that the network must have."""


class ForwardOnly(nn.Module):
    """Calls a block, whose attributes it hides, and scales the result."""

    def __init__(self, block, calls):
        super().__init__()
        self.gain = nn.Parameter(torch.ones(()))
        self.hidden = (block,)
        self.calls = calls

    def forward(self, *arguments):
        result = self.hidden[0](*arguments)
        self.calls.append((arguments, result))
        return self.gain * result


def read_section(variant):
    return (PAGES / f"{variant.split()[0]}.md").read_text("utf-8").split("## Replaceable blocks")[1].split("\n## ")[0]


def read_table(variant):
    """Return the cells of each row by the attribute of its block."""
    rows = [line.strip("| ").split(" | ") for line in read_section(variant).splitlines() if line.startswith("| `")]
    return {re.match(r"`\w+\.(\w+)", row[0])[1]: row for row in rows}


def build(variant):
    output, settings, _ = VARIANTS[variant]
    torch.manual_seed(0)
    network = medvid.create_model(variant.split()[0], outputs=[output], preset="tiny", **settings).eval()
    for name, parameter in network.named_parameters():
        if name == "temporal_stage.strength":
            nn.init.ones_(parameter)
    size = (CLIPS, FRAMES, network.medvid.clip.channels, SIDE, SIDE)
    batch = {"video": torch.rand(size), "frame_real": torch.ones(size[:2], dtype=torch.bool)}
    batch |= {"flow": torch.randn(*size[:2], 2, SIDE, SIDE), "person_mask": torch.ones(*size[:2], 1, SIDE, SIDE)}
    return network, batch


def find_places(network, block):
    """Return each module that holds a block, with the name under which it does."""
    holder, attribute, is_dict = re.match(r"`(\w+)\.(\w+)(\[name\])?`", block).groups()
    if is_dict:
        return [(getattr(network, attribute), name) for name in getattr(network, attribute)]
    layers = network.modules() if holder == "layer" else [network]
    return [(layer, attribute) for layer in layers if getattr(layer, attribute, None)]


def fits(tensor, text, sizes):
    """Whether a tensor has one of the shapes in a text. A new letter takes its first value, and is added to sizes."""
    shapes = [shape.split(",") for shape in re.findall(r"\[([\w·,/]+)\]", text)]
    shape = next(each for each in shapes if len(each) == tensor.ndim)
    for axis, size in zip(shape, tensor.shape, strict=True):
        product, _, divisor = axis.partition("/")
        letters = product.split("·")
        known = math.prod(int(each) if each.isdigit() else sizes.get(each, 1) for each in letters) // int(divisor or 1)
        if unknown := [each for each in letters if not each.isdigit() and each not in sizes]:
            sizes[unknown[0]] = size // known
            known *= size // known
        if size != known:
            return False
    return True


@pytest.mark.parametrize(
    ("variant", "block"), [(variant, block) for variant, (*_, blocks) in VARIANTS.items() for block in blocks.split()]
)
def test_a_block_needs_only_forward_and_has_the_documented_shapes(variant, block):
    network, batch = build(variant)
    where, takes, returns, width = read_table(variant)[block]
    name = VARIANTS[variant][0].name
    expected = network(batch)[name]
    replaced = []
    for layer, attribute in find_places(network, where):
        channels = eval(width.strip("`"), {"network": network, "layer": layer})
        replaced.append((ForwardOnly(getattr(layer, attribute), []), channels))
        setattr(layer, attribute, replaced[-1][0])
    found = network(batch)[name]
    if variant != "vivim causal":  # there, a replacement also sees zeros before the first frame
        torch.testing.assert_close(found, expected)
    found.square().sum().backward()
    assert replaced
    for replacement, channels in replaced:
        assert replacement in set(network.modules())
        assert replacement.gain.grad is not None
        arguments, result = replacement.calls[0]
        sizes = {"C": channels, "H": SIDE, "W": SIDE} | ({} if variant == "vivim causal" else {"T": FRAMES})
        for argument, text in zip(arguments, takes.split("; "), strict=True):
            assert "[" not in text or fits(argument, text, sizes), text
        assert fits(result, returns, sizes)
    detect_capabilities(network).is_causal  # noqa: B018 - asking must not fail


@pytest.mark.parametrize("variant", ["vivim published", "medivista-sam paper", "two-stream paper", "cnn-mamba causal"])
def test_every_row_is_tested(variant):
    system = variant.split()[0]
    tested = {block for name, (*_, blocks) in VARIANTS.items() if name.startswith(system) for block in blocks.split()}
    assert read_table(variant).keys() == tested


@pytest.mark.parametrize("variant", VARIANTS)
def test_features_have_the_documented_shape_and_are_what_the_head_reads(variant):
    network, batch = build(variant)
    system = variant.split()[0]
    read = []
    if system == "two-stream":
        network.streams["rgb" if "rgb" in network.streams else "masked-rgb"].out.register_forward_hook(
            lambda module, inputs, maps: read.append(maps.transpose(1, 2))
        )
        features = next(iter(network.features(batch).values()))
    else:
        features = network.features(batch["video"])
    heads = ("out", "heads", "foresee")
    for name, layer in network.named_modules():
        if name in heads:
            layer.register_forward_pre_hook(lambda module, inputs: read.append(inputs[0]))
    outputs = network(batch)
    sizes = {"B": CLIPS, "T": FRAMES, "H": SIDE, "W": SIDE}
    sizes |= {"C": network.width} if hasattr(network, "width") else {}
    text = read_section(variant).split("`network.features")[1]
    assert fits(features, text.partition("memory bank")[2] if "memory" in variant else text, sizes)
    if "memory" in variant:
        torch.testing.assert_close(network.score(features), outputs["anomaly"])
    elif system != "medivista-sam":
        torch.testing.assert_close(features.flatten(), read[-1].flatten())


@pytest.mark.parametrize("variant", [name for name in VARIANTS if name.startswith("medivista-sam")])
def test_the_mask_decoder_reads_the_features(variant, monkeypatch):
    network, batch = build(variant)
    read = []
    attend = network.mask_decoder.attend
    monkeypatch.setattr(network.mask_decoder, "attend", lambda image, *more: read.append(image) or attend(image, *more))
    network(batch)
    torch.testing.assert_close(network.features(batch["video"]).flatten(0, 1), read[0])


def test_features_check_the_video_as_forward_does():
    network, batch = build("vivim published")
    with pytest.raises(medvid.ConfigError, match="add the batch axis"):
        network.features(batch["video"][0])


def test_a_replaced_stream_has_no_features_and_may_be_concatenated():
    network = medvid.create_model("two-stream", outputs=[LABEL], preset="tiny", fusion="concat").eval()
    batch = build("two-stream compact")[1]
    expected = network(batch)["label"]
    network.streams["flow"] = ForwardOnly(network.streams["flow"], [])
    torch.testing.assert_close(network(batch)["label"], expected)
    with pytest.raises(medvid.ConfigError, match="The stream flow has been replaced"):
        network.features(batch)


class CausalConvolution(nn.Conv1d):
    def forward(self, tokens, frames):
        return super().forward(nn.functional.pad(tokens.mT, (18, 0))).mT


def test_a_causal_stage_streams_with_a_mixer_that_has_only_forward():
    network, _ = build("vivim causal")
    stage = network.temporal_stage
    stage.mamba = CausalConvolution(stage.width, stage.width, 19)
    tokens = torch.randn(25, stage.width, 12, 12)
    real = torch.ones(1, 25, dtype=torch.bool)
    state = {}
    pieces = [stage._mix_along_time(each, real[:, : len(each)], state) for each in tokens.split([1, 20, 4])]
    torch.testing.assert_close(torch.cat(pieces), stage._mix_along_time(tokens, real, {}))
    assert "temporal_stage.mixer.weight" in network.state_dict()
    assert detect_capabilities(network).is_causal
