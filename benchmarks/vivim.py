"""Time our complete Vivim against the network as published with its reference scan, and print Markdown.

Run from the repository: ``python benchmarks/vivim.py``.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from measuring import forget_peak, in_child, machine, peak, table
from plain import Meter, PlainVivim, Scan, no_scan, step_by_step
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils.flop_counter import FlopCounterMode

from medvid_core import create_model
from medvid_core.specs import OutputSpec
from medvid_scan.backends import absence, choose_backend
from medvid_scan.scan_op import scan_flops
from medvid_vivim.config import VivimConfig
from medvid_vivim.network import build
from medvid_vivim.plugin import medvid_models

VARIANTS = {"plain": "as published", "ours": "ours"}
MODES = {"forward": "evaluation, forward", "step": "training step"}
BASELINE = "unet"
"""The baseline for Vivim's speed: our U-Net, which takes each frame separately."""

ROUNDS = {"plain": 1, "ours": 3, BASELINE: 3}

NOTES = """
*As published* is Vivim reimplemented for this benchmark from its description. Each of its mixers runs three scans, and
each scan copies the sequence and is computed step by step (`selective_scan_ref`). It computes attention explicitly, and
its decoder fuses all stages at full resolution. In the published scan, every step indexes the whole tensor, so the time
of the backward pass is quadratic in the length, and the pass does not finish. When gradients are needed, we therefore
split the tensor into its steps in one operation.

Both versions have the same parameters and input, and drop path and dropout are off. A training step consists of the
forward pass, the cross-entropy loss and the backward pass, without the optimiser.

Frames per second are measured in evaluation mode and float32, on one clip at a time that is already in memory. On a
GPU, the time is taken after the GPU has finished. With `clip.blend=mean`, the predictions for all frames of a clip are
used. With `clip.blend=centre`, only the prediction for the centre frame is used, as in the original's evaluation. The
U-Net takes each frame separately.

Each row is measured in a separate process, after a warm-up on a small clip. The times of our version are medians of
three runs. CPU seconds are summed over all threads, and on a busy machine they include the time that threads wait for
each other. Peak memory is that of the whole process, including Python, PyTorch, the weights and their gradients.
"""


def settings(preset: str) -> tuple[VivimConfig, tuple[int, int, int]]:
    """A preset's configuration without any randomness, and the frames, height and width of its clip."""
    chosen = medvid_models()[0].presets[preset]
    model = {key.removeprefix("model."): value for key, value in chosen.items() if key.startswith("model.")}
    config = VivimConfig(**{**model, "encoder_drop_path": 0.0, "mamba_drop_path": 0.0, "decoder_dropout": 0.0})
    return config, (chosen["clip.frames"], *chosen["clip.size"])


def network(variant: str, config: VivimConfig, meter: Meter, scan: Scan) -> nn.Module:
    """One of `VARIANTS`, with the same weights, or the `BASELINE`, on the default device.

    `meter` records the parts of each forward pass; `scan` is the scan of the network as published.
    """
    torch.manual_seed(0)
    output = OutputSpec(name="mask", task="segmentation", classes=("object",))
    if variant == BASELINE:
        return create_model(BASELINE, outputs=(output,), preset="full")
    ours = build(config, (output,))
    if variant == "plain":
        return PlainVivim(ours, scan, meter)
    for name, module in parts(ours):
        meter.watch(name, module)
    return ours


def published_scan(device: torch.device) -> Scan:
    """mamba-ssm's kernel where it runs, otherwise its reference."""
    if device.type == "cuda" and absence("mamba_ssm") is None:
        from mamba_ssm.ops.selective_scan_interface import selective_scan_fn

        return selective_scan_fn
    return step_by_step


def parts(ours: Any) -> list[tuple[str, nn.Module]]:
    """The modules of each part, under the names that `PlainVivim` gives them."""
    found: list[tuple[str, nn.Module]] = []
    segformer = ours.encoder.downsample_layers
    for index, layers in enumerate(ours.encoder.stages):
        stage = f"stage {index + 1}"
        frame_wise = (segformer.patch_embeddings[index], *segformer.block[index])
        found += [(f"SegFormer, {stage}", module) for module in frame_wise]
        for (layer,) in layers:
            found += [(f"mixers, {stage}", module) for module in (layer.norm1, layer.mamba)]
            found += [(f"detail FFN, {stage}", module) for module in (layer.norm2, layer.mlp)]
    return [*found, ("decoder and head", ours.decoder), ("decoder and head", ours.out)]


def clip(frames: int, height: int, width: int) -> tuple[dict[str, Tensor], Tensor]:
    """A random clip and mask on the default device."""
    make = torch.Generator().manual_seed(1)
    device = torch.get_default_device()
    video = torch.randn(1, frames, 3, height, width, generator=make, device="cpu")
    mask = torch.rand(1, frames, 1, height, width, generator=make, device="cpu") > 0.5
    return {"video": video.to(device)}, mask.float().to(device)


def forward(model: nn.Module, size: tuple[int, int, int]) -> dict[str, Tensor]:
    """Logits in evaluation."""
    with torch.no_grad():
        return {"logits": model.eval()(clip(*size)[0])["mask"]}


def step(model: nn.Module, size: tuple[int, int, int]) -> dict[str, Tensor]:
    """Loss and gradients of a training step."""
    batch, mask = clip(*size)
    model.train().zero_grad()
    loss = F.binary_cross_entropy_with_logits(model(batch)["mask"], mask)
    loss.backward()
    gradients = {name.removeprefix("network."): p.grad for name, p in model.named_parameters()}
    return {"loss": loss.detach(), **{name: grad for name, grad in gradients.items() if grad is not None}}


RUNS = {"forward": forward, "step": step}


def measure(variant: str, mode: str, preset: str, device: torch.device) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Seconds, peak memory in MiB and CPU seconds of each part; and the computed tensors."""
    config, size = settings(preset)
    meter = Meter(time.process_time)
    with device:
        model = network(variant, config, meter, published_scan(device))
        run = RUNS[mode]
        run(model, (2, min(64, size[1]), min(64, size[2])))
        meter.found.clear()
        forget_peak(device)
        cpu, wall = [], []
        for _ in range(ROUNDS[variant]):
            wait_for(device)
            result: dict[str, Tensor] = {}  # the previous round's result must not add to the memory
            before = time.process_time(), time.perf_counter()
            result = run(model, size)
            wait_for(device)
            cpu.append(time.process_time() - before[0])
            wall.append(time.perf_counter() - before[1])
    shares = {name: value / ROUNDS[variant] for name, value in meter.found.items()}
    found = {"cpu": statistics.median(cpu), "wall": statistics.median(wall), "peak": peak(device), "parts": shares}
    return found, {name: x.cpu() for name, x in result.items()}


def wait_for(device: torch.device) -> None:
    """Wait for a GPU to finish its work."""
    if device.type == "cuda":
        torch.cuda.synchronize()


def measured_in_child(
    variant: str, mode: str, preset: str, device: torch.device
) -> tuple[dict[str, Any], dict[str, Tensor]] | None:
    """`measure` in a separate process; None if that fails."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "result.pt"
        words = ("--preset", preset, "--device", str(device), "--measure", f"{variant},{mode}", "--save", str(path))
        found = in_child(__file__, *words)
        return None if found is None else (found, torch.load(path))


def apart(found: dict[str, Tensor], wanted: dict[str, Tensor]) -> float:
    """L2 norm of the difference of two results over all tensors, relative to that of `wanted`."""
    difference = sum(float((found[name].double() - x).square().sum()) for name, x in wanted.items())
    return (difference / sum(float(x.double().square().sum()) for x in wanted.values())) ** 0.5


def difference(found: dict[str, Tensor], wanted: dict[str, Tensor]) -> str:
    """The difference between two results, in words."""
    if "logits" in wanted:
        largest = (found["logits"] - wanted["logits"]).abs().max()
        return f"logits differ by at most {largest:.1e}; the largest logit is {wanted['logits'].abs().max():.2g}"
    loss = (found["loss"] - wanted.pop("loss")).abs()
    return f"loss differs by {loss:.1e}, all gradients together by {apart(found, wanted):.1e} of their norm"


def flops(variant: str, preset: str) -> dict[str, float]:
    """Operations outside the scans in each part of a forward pass; a multiply-add counts as 2."""
    counter = FlopCounterMode(display=False)

    def counted() -> float:
        found = counter.get_flop_counts().get("Global", {})
        return sum(n for operator, n in found.items() if "selective_scan" not in str(operator))

    config, size = settings(preset)
    meter = Meter(counted)
    model = network(variant, config, meter, no_scan)
    with FakeTensorMode(allow_non_fake_inputs=True), counter:  # shapes alone
        forward(model, size)
    return {**meter.found, "whole network": counted()}


def in_scans(preset: str) -> int:
    """Operations of the scans, the same for both variants."""
    config, (frames, height, width) = settings(preset)
    total = 0
    for stage, (channels, depth) in enumerate(zip(config.stage_widths, config.mamba_depths, strict=True)):
        tokens = frames * -(-height // 2 ** (stage + 2)) * -(-width // 2 ** (stage + 2))
        total += 3 * depth * scan_flops((config.expansion * channels, tokens), config.state_size)
    return total


def report_parts(preset: str, seconds: dict[str, dict[str, float]]) -> str:
    """Table of operations and CPU seconds of each part of the forward pass in evaluation."""
    counts = {variant: flops(variant, preset) for variant in VARIANTS}
    lines = []
    for name in counts["plain"]:
        cells = [f"{counts[variant].get(name, 0) / 1e9:.2f}" for variant in VARIANTS]
        times = [seconds.get(variant, {}).get(name) for variant in VARIANTS]
        lines.append([name, *cells, *("–" if s is None else f"{s:.2f}" for s in times)])
    head = ["part", *(f"GFLOP, {v}" for v in VARIANTS.values()), *(f"CPU s, {v}" for v in VARIANTS.values())]
    return (
        "The times include the scans, but the operation counts do not. A multiply-add counts as 2 operations.\n"
        f"The scans add {in_scans(preset) / 1e9:.2f} GFLOP in both versions.\n\n{table(head, lines)}"
    )


def report_rates(seconds: dict[str, float], frames: int) -> str:
    """Table of frames per second, from the seconds per clip and its number of frames."""
    lines = []
    for name, wall in seconds.items():
        centre = "–" if name == BASELINE else f"{1 / wall:.2f}"
        lines.append([name, f"{frames / wall:.2f}", centre])
    return table(["", "frames/s, all frames of a clip", "frames/s, centre frame only"], lines)


def ratio(found: dict[tuple[str, str], dict[str, Any]], mode: str, key: str) -> float | None:
    """Ratios of as published to ours."""
    pair = [found.get((variant, mode)) for variant in VARIANTS]
    return None if None in pair else pair[0][key] / pair[1][key]


def parser() -> argparse.ArgumentParser:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    options.add_argument("--device", type=torch.device, default=torch.device("cpu"))
    options.add_argument("--preset", choices=tuple(medvid_models()[0].presets), default="full")
    options.add_argument("--no-memory", action="store_true", help="measure in this process and leave peak memory out")
    options.add_argument("--measure", metavar="VARIANT,MODE", help="print one measurement as JSON and end")
    options.add_argument("--save", type=Path, metavar="FILE", help="with --measure: where the results go")
    return options


def main(words: list[str] | None = None) -> int:
    args = parser().parse_args(words)
    if args.device.type == "cuda" and not torch.cuda.is_available():
        parser().error("there is no GPU that PyTorch can use")
    if args.measure:
        found, result = measure(*args.measure.split(","), args.preset, args.device)
        torch.save(result, args.save)
        print(json.dumps(found))
        return 0
    config, size = settings(args.preset)
    backend = choose_backend(config.scan_backend, args.device).name
    print(f"# Vivim, preset {args.preset}, {'x'.join(map(str, size))}, batch 1\n")
    print(f"{machine(args.device)} float32. Our scans are computed by backend `{backend}`.\n", flush=True)
    take = measure if args.no_memory else measured_in_child
    found, differences, lines = {}, [], []
    for mode, title in MODES.items():
        results = {}
        for variant, name in VARIANTS.items():
            taken = take(variant, mode, args.preset, args.device)
            if taken is None:
                lines.append([f"{title}, {name}", "failed", "–", "–"])
                continue
            row, results[variant] = taken
            found[variant, mode] = row
            memory = "–" if args.no_memory else f"{row['peak']:.0f}"
            lines.append([f"{title}, {name}", f"{row['cpu']:.2f}", f"{row['wall']:.2f}", memory])
        values = [ratio(found, mode, key) for key in ("cpu", "wall", "peak")]
        shown = ["–" if value is None else f"{value:.1f}" for value in values]
        lines.append([f"{title}, as published / ours", *shown[:2], "–" if args.no_memory else shown[2]])
        if len(results) == 2:
            differences.append(f"- {title}: {difference(results['ours'], results['plain'])}")
    print(table(["", "CPU s", "wall s", "peak memory, MiB"], lines))
    print("\nBoth versions compute the same results:\n\n" + "\n".join(differences))
    walls = {name: found[key, "forward"]["wall"] for key, name in VARIANTS.items() if (key, "forward") in found}
    if baseline := take(BASELINE, "forward", args.preset, args.device):
        walls[BASELINE] = baseline[0]["wall"]
    print(f"\n## Frames per second\n\nEvaluation, batch size 1.\n\n{report_rates(walls, size[0])}")
    seconds = {variant: found[variant, "forward"]["parts"] for variant in VARIANTS if (variant, "forward") in found}
    print(f"\n## Parts of the forward pass\n\n{report_parts(args.preset, seconds)}")
    print(NOTES, end="")
    return 0


if __name__ == "__main__":
    sys.exit(main())
