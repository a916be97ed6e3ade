"""Fixtures computed by the original code, and how far this code is from them.

``tests/golden/README.md`` describes the fixtures. The tests assert the rows, and as a script this prints their table,
from the repository: ``python plugins/vivim/tests/golden.py``.
"""

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid import create_loss, create_metric
from medvid.settings.training import OptimizerConfig, ScheduleConfig
from medvid.testing.parity import (
    Fixtures,
    ParityResult,
    compare,
    part,
    print_table,
    read_tensors,
    read_values,
    relative,
    stream,
)
from medvid.training.epoch import list_training_items
from medvid.training.optimizer import compute_learning_rate
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.sampling import get_window_indices
from medvid_core.losses import Loss
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_scan import SpatioTemporalMixer, selective_scan
from medvid_scan.mamba import spatio_temporal_orders
from medvid_vivim.config import StructureLossConfig, VivimConfig
from medvid_vivim.importer import import_upstream
from medvid_vivim.losses import build_structure
from medvid_vivim.losses.edges import find_edges_by_distance
from medvid_vivim.losses.joint import ReleasedEdgeLoss, compute_balanced_cross_entropy
from medvid_vivim.losses.regressor import WEIGHT_SHAPES, Regressor
from medvid_vivim.losses.structure import StructureLoss
from medvid_vivim.network import Vivim, build
from medvid_vivim.network.mamba import MambaLayer
from medvid_vivim.network.segformer import PatchEmbedding, SegformerLayer

MASK = (OutputSpec(name="mask", task="segmentation", classes=("lesion",)),)

GRADIENT = 1e-4
"""Largest error of a gradient, of the L2 norm of the tensor."""

read, read_json = partial(read_tensors, __file__, "vivim"), partial(read_values, __file__, "vivim")


def gradient_rows(named: Mapping[str, Tensor], wanted: Mapping[str, Tensor]) -> Iterator[ParityResult]:
    for name, grad in wanted.items():
        # the key bias shifts all scores of a query alike: its gradient is rounding noise
        if not name.endswith("key.bias"):
            assert named[name].grad is not None, name
            yield relative(f"grad {name}", named[name].grad, grad, GRADIENT)


def stream_weight(name: str, shape: tuple[int, ...]) -> Tensor:
    """A weight of the full-size fixture, by the rules of index.json."""
    last = name.rpartition(".")[2]
    if last == "num_batches_tracked":
        return torch.tensor(7)
    if last in ("A_log", "A_b_log", "A_s_log"):
        return torch.arange(1, shape[1] + 1).float().log() + stream(name, shape, 0.1)
    if last in ("D", "D_b", "D_s"):
        return stream(name, shape, 0.3, 1.0)
    if last == "running_mean":
        return stream(name, shape, 0.2)
    if last == "running_var":
        return stream(name, shape, 0.3, 1.0)
    if last == "bias":
        return stream(name, shape, 1.0, -3.0) if ".dt_proj" in name else stream(name, shape, 0.1)
    if len(shape) == 1:
        return stream(name, shape, 0.2, 1.0)
    return stream(name, shape, float(np.sqrt(3 / np.prod(shape[1:]))))


def scan_rows() -> Iterator[ParityResult]:
    data = read("selective_scan")
    names = ("u", "delta", "A", "B", "C", "D", "z", "delta_bias")
    for backend in ("reference", "torch", "cpu"):
        inputs = {name: data[name].clone().requires_grad_() for name in names}
        y, last = selective_scan(**inputs, delta_softplus=True, return_last_state=True, backend=backend)
        y.backward(data["grad_y"])
        yield compare(f"y ({backend})", y, data["y"], 2e-6)
        yield compare(f"last state ({backend})", last, data["last_state"], 2e-6)
        for row in gradient_rows(inputs, part(data, "grad.")):
            yield dataclasses.replace(row, what=f"{row.what} ({backend})")


def mixer_rows(name: str, d_model: int, frames: int, fixed: int) -> Iterator[ParityResult]:
    data = read(name)
    mixer = SpatioTemporalMixer(d_model, frames=fixed)
    mixer.load_state_dict(part(data, "weights."))
    tokens = data["input"].clone().requires_grad_()
    output = mixer(tokens, frames)
    output.backward(data["grad_output"])
    yield compare("output", output, data["output"], 2e-6)
    with torch.no_grad():
        x, z = mixer.in_proj(tokens).transpose(1, 2).chunk(2, dim=1)
        names = ("scan_forward", "scan_backward_flipped_order", "scan_temporal_permuted_order")
        orders = spatio_temporal_orders(x.shape[2], fixed).long()
        for name, order, y in zip(names, orders, mixer.scan_orders(x, fixed).unbind(1), strict=True):
            yield compare(name, (y * F.silu(z))[..., order], data[name], 2e-6)
    yield relative("grad input", tokens.grad, data["grad_input"], GRADIENT)
    yield from gradient_rows(dict(mixer.named_parameters()), part(data, "grad."))


def layer_rows(name: str, layer: nn.Module, run: Callable[[nn.Module, Tensor], Tensor]) -> Iterator[ParityResult]:
    data = read(name)
    layer.load_state_dict(part(data, "weights."))
    x = data["input"].clone().requires_grad_()
    output = run(layer, x)
    output.backward(data["grad_output"])
    yield compare("output", output, data["output"], 1e-5)
    yield compare("output against float64", output, data["output_f64"], 1e-5)
    if "mlp_output" in data:
        ffn = layer.get_submodule("mlp")(data["mlp_input"], tuple(data["input"].shape[2:]))
        yield compare("detail FFN", ffn, data["mlp_output"], 1e-5)
    yield relative("grad input", x.grad, data["grad_input"], GRADIENT)
    yield from gradient_rows(dict(layer.named_parameters()), part(data, "grad."))


def network(classes: int, **config: Any) -> Vivim:
    names = tuple(f"class {index}" for index in range(classes))
    return build(VivimConfig(frames=5, **config), (OutputSpec(name="mask", task="segmentation", classes=names),))


def tiny_network(kind: str) -> Vivim:
    edge = kind == "edge_binary"
    model = network(
        1 if edge else 3,
        depths=(1, 1, 2, 1),
        widths=(64, 32, 40, 64),
        decoder_width=48,
        edge=edge,
        encoder_drop_path=0.0,
        decoder_dropout=0.0,
    )
    import_upstream(read(f"tiny_{kind}_weights"), model)
    return model


def forward_backward(model: Vivim, x: Tensor, data: Mapping[str, Tensor], atol: float) -> Iterator[ParityResult]:
    """Logits and edges against `data`, then gradients from its cotangents, summed over both outputs."""
    outputs = model({"video": x})
    for ours, theirs in (("mask", "logits"), ("edge", "edge")):
        if theirs in data:
            got = outputs[ours].flatten(0, 1)
            yield compare(theirs, got, data[theirs], atol)
            if f"{theirs}_f64" in data:
                yield compare(f"{theirs} against float64", got, data[f"{theirs}_f64"], atol)
    total = sum(
        (outputs[ours].flatten(0, 1) * data[grad]).sum()
        for ours, grad in (("mask", "grad_logits"), ("edge", "grad_edge"))
        if grad in data
    )
    assert isinstance(total, Tensor)
    total.backward()
    yield relative("grad input", x.grad, data["grad_input"], GRADIENT)


def stage_rows(model: Vivim, x: Tensor, data: Mapping[str, Tensor], atol: float) -> Iterator[ParityResult]:
    with torch.no_grad():
        for index, feature in enumerate(model.encoder(x)):
            if f"stage{index}" in data:
                got = feature.view(*x.shape[:2], *feature.shape[1:]).transpose(1, 2)
                yield compare(f"stage {index}", got, data[f"stage{index}"], atol)


def norm_rows(model: nn.Module, norms: Mapping[str, float]) -> Iterator[ParityResult]:
    """L2 norms of parameter gradients, for those the fixture does not hold in full."""
    for name, wanted in norms.items():
        if not name.endswith("key.bias"):
            gradient = model.get_parameter(name).grad
            assert gradient is not None, name
            yield relative(f"norm of grad {name}", gradient.double().norm(), wanted, GRADIENT)


def tiny_rows(kind: str) -> Iterator[ParityResult]:
    data = read(f"tiny_{kind}_io")
    model = tiny_network(kind).eval()
    x = data["input"].clone().requires_grad_()
    yield from forward_backward(model, x, data, 5e-5)
    yield from gradient_rows(dict(model.named_parameters()), part(data, "grad."))
    yield from norm_rows(model, read_json("tiny")[kind]["grad_param_l2"])
    yield from stage_rows(model, x, data, 5e-5)


def tiny_train_rows(kind: str) -> Iterator[ParityResult]:
    """Training mode (batch statistics), with dropout and drop-path off."""
    data = read(f"tiny_{kind}_io") | {f"train {k}": v for k, v in read(f"tiny_{kind}_train_nodrop").items()}
    wanted = part(data, "train ") | {k: data[k] for k in ("grad_logits", "grad_edge") if k in data}
    model = tiny_network(kind).train()
    yield from forward_backward(model, data["input"].clone().requires_grad_(), wanted, 5e-5)
    for name in ("running_mean", "running_var", "num_batches_tracked"):
        yield compare(name, model.decoder.batch_norm.get_buffer(name), wanted[name], 1e-5)


class FullNetwork:
    """B3 at full size on a small clip, weights from the number stream."""

    def __init__(self) -> None:
        self.data = read("full_b3_64") | {f"{k}_f64": v for k, v in read("full_b3_64_f64").items()}
        self.norms = read_json("full_b3_64")["grad_l2"]
        self.model = network(1, edge=True).eval()
        own = self.model.state_dict()
        import_upstream({name: stream_weight(name, tuple(x.shape)) for name, x in own.items()}, self.model)
        self.x = stream("full.clip64", (1, 5, 3, 64, 64), 2.0).requires_grad_()
        self.relu: dict[str, Tensor] = {}
        self.model.decoder.relu.register_forward_hook(lambda module, inputs, y: self.relu.update(into=inputs[0], out=y))
        self.outputs = {name: y[0] for name, y in self.model({"video": self.x}).items()}
        self.total = torch.zeros(())
        for ours, theirs in (("mask", "logits"), ("edge", "edge")):
            cotangent = stream(f"full.grad_{theirs}64", (5, 1, 64, 64), 1.0)
            self.total = self.total + (self.outputs[ours] * cotangent).sum()


def full_rows() -> Iterator[ParityResult]:
    """Outputs and gradients as they are, in float32; `NOTES` says why some gradients miss their tolerance."""
    full = FullNetwork()
    yield from stage_rows(full.model, full.x, full.data, 1e-4)
    for ours, theirs in (("mask", "logits"), ("edge", "edge")):
        yield compare(theirs, full.outputs[ours], full.data[theirs], 1e-4)
        yield compare(f"{theirs} against float64", full.outputs[ours], full.data[f"{theirs}_f64"], 1e-4)
    full.total.backward()
    yield relative("grad input", full.x.grad, full.data["grad_input"], GRADIENT)
    yield from norm_rows(full.model, full.norms)


def full_resolved_rows() -> Iterator[ParityResult]:
    """Gradients after the original's ReLU decisions have been inferred from the fixture's own input gradient."""
    full = FullNetwork()
    parameters = dict(full.model.named_parameters())
    tensors = {"": full.x, **parameters}
    wanted = full.data["grad_input"]
    resolved = gradients_with_relu_decisions(full.total, tensors, full.relu["into"], full.relu["out"], wanted)
    yield relative("grad input (fitted)", resolved.pop(""), wanted, GRADIENT)
    for name, gradient in resolved.items():
        parameters[name].grad = gradient
    yield from norm_rows(full.model, full.norms)


def gradients_with_relu_decisions(
    total: Tensor, tensors: Mapping[str, Tensor], into: Tensor, out: Tensor, wanted: Tensor
) -> dict[str, Tensor]:
    """Gradients as the original's run took them, if its float32 rounding decided a few ReLUs differently.

    For the ReLU inputs within rounding of zero, and no others, the decision that best explains `wanted`, the gradient
    of the first tensor, is found by least squares and rounded to 0 or 1. All tensors' gradients are then taken so.
    """
    x, everything = next(iter(tensors.values())), list(tensors.values())
    value = into.detach().flatten()
    (cotangent,) = torch.autograd.grad(total, out, retain_graph=True)
    (gradient,) = torch.autograd.grad(total, x, retain_graph=True)
    flips, effects = [], []
    for index in (value.abs() < 2e-5).nonzero().flatten():
        flip = torch.zeros_like(value)
        flip[index] = cotangent.flatten()[index] * (-1 if value[index] > 0 else 1)
        flips.append(flip.view_as(into))
        effects.append(torch.autograd.grad(into, x, flips[-1], retain_graph=True)[0].flatten())
    assert len(effects) < 30, "only inputs within rounding of zero may be decided otherwise"
    rest = (wanted - gradient).flatten()[:, None]
    decisions = torch.linalg.lstsq(torch.stack(effects, 1).double(), rest.double()).solution.flatten()
    chosen = [flip * decision for flip, decision in zip(flips, decisions.round().clamp(0, 1).tolist(), strict=True)]
    corrected = total + (into * torch.stack(chosen).sum(0)).sum()
    grads = torch.autograd.grad(corrected, everything, allow_unused=True)
    return {name: torch.zeros_like(t) if g is None else g for (name, t), g in zip(tensors.items(), grads, strict=True)}


def one_clip(mask: Tensor) -> dict[str, Any]:
    """A batch of one clip whose frames [M,H,W] are all annotated: what the original pools over a batch, we do too."""
    frames = torch.ones(1, len(mask), dtype=torch.bool)
    return {"mask": mask[None], "frame_real": frames, "mask_labelled": frames}


def value(loss: Loss, outputs: Mapping[str, Tensor], batch: Mapping[str, Any]) -> Tensor:
    """The loss as training computes it."""
    counts, sums = loss.counts(batch), loss(outputs, batch)
    return torch.stack([sums[key] / counts[key] for key in sums]).sum()


def loss_rows() -> Iterator[ParityResult]:
    data, values = read("losses"), read_json("losses")
    for name in (
        "structure_loss",
        "structure_loss_soft_target",
        "structure_loss_empty_mask",
        "structure_loss_INTENDED_not_in_code",
    ):
        form = "intended" if "INTENDED" in name else "released"
        loss = build_structure(StructureLossConfig(frames="all", form=form), MASK)
        logits = data[f"{name}.in.pred"].clone().requires_grad_()
        total = value(loss, {"mask": logits[None]}, one_clip(data[f"{name}.in.mask"][:, 0]))
        total.backward()
        yield compare(name, total, values[name]["value"], 1e-6)
        yield relative(f"grad {name}", logits.grad, data[f"{name}.grad.pred"], 1e-6)


OVARIAN_LOSSES: Mapping[str, tuple[str, dict[str, Any]]] = {
    "dice_loss": ("tversky", {"false_positive": 0.5, "false_negative": 0.5, "smooth": 5e-7}),
    "tversky_loss": ("tversky", {}),
    "tversky_loss_absent_class": ("tversky", {}),
    "class_balanced_focal_loss": ("focal", {"balance": "frequency"}),
    "class_balanced_focal_loss_absent_class": ("focal", {"balance": "frequency"}),
    "class_balanced_focal_loss_alpha": ("focal", {}),
    "recall_focused_loss": ("focal-tversky", {}),
    "recall_focused_loss_absent_class": ("focal-tversky", {}),
    "recall_focused_loss_folds_script": ("focal-tversky", {}),
    "combined_focal_dice_loss": (
        "focal-tversky",
        {
            "gamma": 3.0,
            "balance": "frequency",
            "focal_weight": 0.5,
            "tversky_weight": 0.5,
            "false_positive": 0.5,
            "false_negative": 0.5,
            "smooth": 5e-7,
        },
    ),
    "boundary_aware_loss": ("boundary-ce", {}),
    "multiclass_structure_loss": ("structure", {"frames": "all", "form": "ovarian"}),
}
"""The losses of the ovarian extension: ours, and its settings."""


def ovarian_loss_rows() -> Iterator[ParityResult]:
    data, values = read("losses"), read_json("losses")
    output = OutputSpec(name="mask", task="segmentation", classes=("background", "solid", "non-solid"))
    for name, (ours, settings) in OVARIAN_LOSSES.items():
        labels = data["labels3_absent" if name.endswith("absent_class") else "labels3"].long()
        logits = data[f"fork.{name}.in.logits"].clone().requires_grad_()
        total = value(create_loss(ours, [output], **settings), {"mask": logits[None]}, one_clip(labels))
        total.backward()
        yield compare(name, total, values[f"fork.{name}"]["value"], 1e-6)
        yield relative(f"grad {name}", logits.grad, data[f"fork.{name}.grad.logits"], 1e-5)


def stream_regressor_weight(name: str, shape: tuple[int, ...]) -> Tensor:
    return stream(f"inversenet.{name}", shape, float(np.sqrt(3 / shape[1])) if len(shape) == 2 else 0.1)


def edge_rows() -> Iterator[ParityResult]:
    """Edge maps, exactly. The ovarian extension's count how many classes say so, 0 to 3; ours whether any does."""
    data = read("data")
    for name in ("disk", "touch_border", "empty", "full", "soft"):
        edges, known = find_edges_by_distance(data[f"edge.{name}.mask"][None].float(), 2)
        yield compare(f"edge {name}", edges[0].float(), data[f"edge.{name}.edge"].float(), 0)
        yield compare(f"known {name}", known[0].float(), torch.ones(24, 32), 0)
    areas = data["fork_edge.onehot"]
    labels = torch.where(areas.any(0), areas.argmax(0), 3)[None]  # some pixels are of no class
    yield compare("ovarian", find_edges_by_distance(labels, 3)[0].float(), (data["fork_edge.map"] > 0).float(), 0)


def joint_loss_rows() -> Iterator[ParityResult]:
    """The edge terms as released, and the regressor on maps of one channel and of two."""
    data, values = read("losses"), read_json("losses")
    net = Regressor({name: stream_regressor_weight(name, shape) for name, shape in WEIGHT_SHAPES.items()})
    for name in ("inverse_transform_1ch", "inverse_transform_1ch_other_input", "inverse_transform_2ch"):
        maps = data[f"{name}.in.inputs"].clone().requires_grad_()
        total = net.compute_distance(maps.log_softmax(1), data[f"{name}.in.targets"]).mean()
        total.backward()
        yield compare(name, total, values[name]["value"], 1e-6)
        wanted = data[f"{name}.grad.inputs"]
        yield (relative if wanted.any() else compare)(f"grad {name}", maps.grad, wanted, 1e-5)

    for name in ("bce2d", "bce2d_ignore255"):
        maps, target = data[f"{name}.in.input"].clone().requires_grad_(), data[f"{name}.in.target"][:, 0]
        total = (
            compute_balanced_cross_entropy(maps[:, 0], target == 1, target <= 1, torch.zeros(2).long(), 1)
            / target.numel()
        )
        total.backward()
        yield compare(name, total, values[name]["value"], 1e-6)
        yield relative(f"grad {name}", maps.grad, data[f"{name}.grad.input"], 1e-5)

    seg, edge = (data[f"JointEdgeSegLoss.in.{name}"].clone().requires_grad_() for name in ("seg", "edge"))
    structure = build_structure(StructureLossConfig(frames="all"), MASK)
    assert isinstance(structure, StructureLoss)
    loss = ReleasedEdgeLoss(structure, net)
    target = data["bce2d.in.target"][:, 0]  # the fixture's edges are not those of its mask
    loss.find_edges = lambda mask: (target == 1, target <= 1)  # type: ignore[method-assign]
    batch = one_clip(data["structure_loss.in.mask"][:, 0])
    total = value(loss, {"mask": seg[None], "edge": edge[None]}, batch)
    total.backward()
    yield compare("JointEdgeSegLoss", total, values["JointEdgeSegLoss"]["value"], 1e-6)
    for name, got in (("seg", seg.grad), ("edge", edge.grad)):
        yield relative(f"grad {name}", got, data[f"JointEdgeSegLoss.grad.{name}"], 1e-5)
    counts, sums = loss.counts(batch), loss({"mask": seg[None], "edge": edge[None]}, batch)
    attention = torch.stack([sums[f"attention/{part}"] / counts[f"attention/{part}"] for part in ("bce", "iou")]).sum()
    yield compare("edge_attention", attention / 0.1, values["edge_attention"]["value"], 1e-6)


METRICS = ("dice", "jaccard", "precision", "recall", "specificity")
METRIC_CASES = (
    "good",
    "noisy",
    "empty_gt",
    "full_gt",
    "constant_pred",
    "soft_gt",
    "perfect",
    "small_range",
    "corner",
)


def metric_rows() -> Iterator[ParityResult]:
    """Overlap metrics and pixel counts of one frame, predicted where p > 0.5 and annotated where gt > 0.5.

    Left out is what the original defines otherwise than medvid: specificity where no pixel is negative (``full_gt``;
    it says 0, we 1); prediction and annotation both empty, of which it has no fixture (it says 0, we 1); its F-measure
    (beta 1, and 1e-5 in the denominator; ours weighs with beta squared 0.3). For the rest see `soft_metric_rows`.
    """
    data, values = read("metrics"), read_json("metrics")
    output = (OutputSpec(name="mask", task="segmentation", classes=("lesion",)),)
    for case in METRIC_CASES:
        mask = (data[f"{case}.gt"] > 0.5).long()[None]
        frames = ScoredFrames(data[f"{case}.pred"][None, None], mask, torch.ones(1, dtype=torch.bool))
        tp, fp, tn, fn = values[case]["confusion_tp_fp_tn_fn_at_0.5"]
        yield compare(f"{case}: counts", frames.confusion[0, 0], [tp, fp, fn, tn], 0)
        for metric in METRICS:
            if (case, metric) != ("full_gt", "specificity"):
                wanted = [values[case]["at_0.5"][metric]]
                found = create_metric(metric, output).per_frame(frames)[metric]
                yield compare(f"{case}: {metric}", found, wanted, 1e-6)


SOFT_MEASURES: Mapping[str, Callable[[Mapping[str, Any]], float]] = {
    "s-measure": lambda wanted: wanted["Smeasure"],
    "e-measure": lambda wanted: wanted["Emeasure"]["meanEm"],
    "e-measure-adaptive": lambda wanted: wanted["Emeasure"]["adpEm"],
    "stretched-mae": lambda wanted: wanted["MAE"],
    "weighted-f": lambda wanted: wanted["wFmeasure"],
    **{
        f"threshold-mean-{name}": lambda wanted, name=name: wanted["protocol256"][name]
        for name in ("dice", "jaccard", "precision", "recall", "specificity")
    },
}
"""Ours, and where the original's value stands."""

UNDEFINED_IN_ONE = {
    *((case, "threshold-mean-specificity") for case in ("full_gt",)),
    *(("empty_gt", f"threshold-mean-{name}") for name in ("dice", "jaccard", "precision", "recall")),
    ("empty_gt", "weighted-f"),
}
"""Where the original says 0 and we something else; see `soft_metric_rows`."""

CURVES = {
    "e-measure-max": "em_curve",
    "threshold-max-dice": "medical.maxDice",
    "threshold-max-jaccard": "medical.maxIoU",
    "threshold-max-specificity": "medical.maxSpe",
}


def soft_metric_rows() -> Iterator[ParityResult]:
    """Means over 256 thresholds, S- and E-measure, weighted F, error of the stretched map, and curves over thresholds.

    Left out is what is not defined alike where nothing, or everything, is annotated: means over thresholds where
    prediction and annotation are both empty (the original says 0, we 1), specificity without negative pixels (0 and 1;
    in its curves NaN), weighted F and the curves of overlaps without annotation (0 and undefined).
    """
    data, values = read("metrics"), read_json("metrics")
    for case in METRIC_CASES:
        mask = (data[f"{case}.gt"] > 0.5).long()[None]
        frames = ScoredFrames(data[f"{case}.pred"][None, None], mask, torch.ones(1, dtype=torch.bool))
        for name, wanted in SOFT_MEASURES.items():
            if (case, name) not in UNDEFINED_IN_ONE:
                got = create_metric(name, MASK).per_frame(frames)[name]
                yield compare(f"{case}: {name}", got, [wanted(values[case])], 1e-6)
        for name, curve in CURVES.items():
            wanted_curve = data[f"{case}.{curve}"].flip(0) if name.startswith("threshold") else data[f"{case}.{curve}"]
            if wanted_curve.isnan().any() or (case == "empty_gt" and name.startswith("threshold")):
                continue
            got = create_metric(name, MASK).per_frame(frames)[name][0]
            yield compare(f"{case}: {name}", got, wanted_curve, 1e-6)


def dense_windows(video: int, length: int) -> Tensor:
    """Source frames [N,T] of an epoch's windows in a video with all frames labelled."""
    streams = {name: Source(reader="frames") for name in ("video", "mask")}
    clip = ClipConfig(frames=length, sampling="dense")
    items = list_training_items([Case(case_id="a", group_id="a", frames=video, streams=streams)], clip, MASK)
    return torch.from_numpy(
        np.stack([get_window_indices(item.start, video, clip)[0] for item in items if item.start is not None])
    )


def window_rows() -> Iterator[ParityResult]:
    """The frames of each window, and in a long video their offsets from the frame the window is about."""
    data = read_json("data")
    yield compare("4 frames, windows of 5", dense_windows(4, 5), data["clip_windows_N4_L5"], 0)
    for length, offsets in data["clip_offsets"].items():
        got = dense_windows(30, int(length))[15] - 15
        yield compare(f"offsets of {length} frames", got, offsets, 0)


def schedule_rows() -> Iterator[ParityResult]:
    """The learning rate of epochs of a 200-epoch run, at their first and last of seven steps."""
    optimizer, schedule = OptimizerConfig(lr=1e-4), ScheduleConfig(name="cosine", final_lr=1e-6, unit="epoch")
    for epoch, rate in read_json("data")["cosine_lr_epoch"].items():
        steps = (7 * int(epoch), 7 * int(epoch) + 6)
        rates = [compute_learning_rate(step, 7 * 200, 7, optimizer, schedule) for step in steps]
        yield relative(f"epoch {epoch}", rates, [rate, rate], 1e-6)


def _segformer(layer: nn.Module, x: Tensor) -> Tensor:
    output: Tensor = layer(x, 8, 6)
    return output


def _patches(layer: nn.Module, x: Tensor) -> Tensor:
    output: Tensor = layer(x)[0]
    return output


FIXTURES: Fixtures = {
    "selective_scan": scan_rows,
    "mixer, 3 frames": lambda: mixer_rows("mixer_v3_d32_T3_8x8", 32, frames=3, fixed=3),
    "mixer, 10 frames in 5 chunks": lambda: mixer_rows("mixer_v3_d16_T10_nframes5_4x4", 16, frames=10, fixed=5),
    "patch_embed": lambda: layer_rows("patch_embed_7_4_3to16", PatchEmbedding(3, 16, 7, 4), _patches),
    "segformer_layer": lambda: layer_rows("segformer_layer_d32_h2_sr2", SegformerLayer(32, 2, 2), _segformer),
    "segformer_layer, low variance": lambda: layer_rows(
        "layer_lowvar_segformer_d32_h2_sr2", SegformerLayer(32, 2, 2), _segformer
    ),
    "mamba_layer": lambda: layer_rows(
        "mamba_layer_d32_T5_6x4", MambaLayer(VivimConfig(), 32), lambda layer, x: layer(x)
    ),
    "mamba_layer, low variance": lambda: layer_rows(
        "layer_lowvar_mamba_d32", MambaLayer(VivimConfig(), 32), lambda layer, x: layer(x)
    ),
    "tiny network, binary with edge": lambda: tiny_rows("edge_binary"),
    "tiny network, multi-class": lambda: tiny_rows("multiclass"),
    "tiny network, binary with edge, training": lambda: tiny_train_rows("edge_binary"),
    "tiny network, multi-class, training": lambda: tiny_train_rows("multiclass"),
    "full network (B3), 5x64x64": full_rows,
    "full network (B3), gradients with ReLU decisions fitted": full_resolved_rows,
    "structure loss": loss_rows,
    "losses of the ovarian extension": ovarian_loss_rows,
    "edge maps": edge_rows,
    "edge terms": joint_loss_rows,
    "metrics at 0.5": metric_rows,
    "measures of soft maps, and at many thresholds": soft_metric_rows,
    "dense windows": window_rows,
    "learning rate": schedule_rows,
}

NOTES = (
    "Full network, gradients as they are: the input's is 3.0e-4 off and the worst norm of a parameter's 4.4e-4, above "
    "the tolerance of 1e-4. Of the million inputs of the decoder's ReLU nine lie within rounding of zero (2e-5), and "
    "which side these fall on changes the gradients by as much. The original's own float32 run decided some of them "
    "otherwise than float64 does, ours others: against our float64 input gradient, the original's is 7.3e-4 off and "
    "our float32 one 7.7e-4. (That the decisions are the cause is inferred, from the next row: the fixture holds "
    "neither them nor a float64 gradient of the original.) The tests hold these gradients to 5e-4.",
    "Full network, ReLU decisions fitted: for those ReLU inputs alone, the original's decisions are inferred from the "
    "fixture's input gradient (`gradients_with_relu_decisions` in `plugins/vivim/tests/golden.py`). So the input "
    "gradient of this row is fitted and is no independent evidence; the norms of the 871 parameter gradients are not "
    "fitted.",
    "Metrics: Dice, Jaccard, precision, recall, specificity and pixel counts, thresholded at 0.5, and the measures "
    "over thresholds and of structure, where both define them alike. Not compared: specificity where no pixel is "
    "negative (0 in the original, 1 here); prediction and annotation both empty (0 there, 1 here).",
)

if __name__ == "__main__":
    print_table(
        "Vivim against the original",
        "Fixtures were computed by the original code on the same weights. The error of a gradient is the L2 norm of "
        "the difference over that of the tensor; `key.bias`, whose gradient is zero but for rounding, is left out.",
        FIXTURES,
        *NOTES,
    )
