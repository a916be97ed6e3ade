"""Turn the stored results into one table."""

from collections.abc import Iterator, Mapping
from typing import Any

from benchmarks.measuring import table

type Results = Mapping[str, Mapping[str, Any]]
type Lines = Iterator[list[str]]

HEAD = ("work", "medvid", "beside", "ratio", "aim", "met")


def judge(ratio: float, aim: float, *, at_most: bool = False) -> list[str]:
    """Return the last three cells of a line."""
    is_met = ratio <= aim if at_most else ratio >= aim
    return [f"{ratio:.2f}", f"at {'most' if at_most else 'least'} {aim:g}", "yes" if is_met else "no"]


def format_missing(work: str, reason: str, ours: str = "-") -> list[str]:
    return [work, ours, f"not measured: {reason.replace('|', '/')}", "-", "-", "-"]


def format_dice(results: Results) -> Lines:
    rival = results.get("nnU-Net", {"missing": "no result of nnU-Net"})
    ours = {name: result for name, result in results.items() if name != "nnU-Net"}
    for name, result in sorted(ours.items(), key=lambda item: item[1]["seconds"]):
        work, reached = f"time to Dice, whole command, `{name}`", f"{result['dice']:.3f} in {result['seconds']:.0f} s"
        if "dice" not in rival:
            yield format_missing(work, rival["missing"], reached)
            continue
        ratio, aim, is_met = judge(result["seconds"] / rival["seconds"], 0.5, at_most=True)
        if result["dice"] < rival["dice"]:
            ratio, is_met = "lower Dice", "no"
        yield [work, reached, f"nnU-Net: {rival['dice']:.3f} after {rival['seconds']:g} s of steps", ratio, aim, is_met]


def format_training(results: Results) -> Lines:
    for name, result in results.items():
        height, width = result["size"]
        work = (
            f"frames a second in training, {name} ({result['encoder']}, {result['batch_frames']} × {width} × {height})"
        )
        ours, rival = result["frames_per_s"], result["rival"].get("frames_per_s")
        speeds = f"{ours:,.0f} ({result['frames_per_s_with_validation']:,.0f} with validation)"
        if rival is None:
            yield format_missing(work, result["rival"]["missing"], speeds)
        else:
            yield [work, speeds, f"`fast_unet.py`: {rival:,.0f}", *judge(ours / rival, 0.8)]


def format_steps(results: Results) -> Lines:
    for name, result in results.items():
        work, ours = f"a step of {name}", f"{result['step_ms']:.1f} ms"
        if not result["kernels_ms"]:
            yield format_missing(work, "the profiler saw no kernel", ours)
            continue
        kernels = f"its {result['launches']:,.0f} kernels: {result['kernels_ms']:.1f} ms"
        yield [work, ours, kernels, *judge(result["step_ms"] / result["kernels_ms"], 1.2, at_most=True)]


def format_busy(results: Results) -> Lines:
    for name, result in results.items():
        work, fraction = f"time in which the card works, `{name}`", result["percent"] / 100
        whole = f"the whole command: {result['seconds']:.0f} s"
        yield [work, f"{fraction * result['seconds']:.0f} s", whole, *judge(fraction, 0.8)]


def format_prediction(results: Results) -> Lines:
    for name, result in results.items():
        ours, rival = result["frames_per_s"], result["rival_frames_per_s"]
        beside = f"`plain_prediction.py`: {rival:,.0f}"
        yield [f"frames a second of `Predictor` at {name}", f"{ours:,.0f}", beside, *judge(ours / rival, 0.5)]


def format_mamba(results: Results) -> Lines:
    for result in results.values():
        layers = result["layers"]
        levels = [layers[f"Vivim {level}"] for level in (1, 2, 3, 4)]
        work, ours = "Vivim's Mamba layer, over its four levels", sum(level["ours_ms"] for level in levels)
        if not all(layer.get("rival_ms") for layer in layers.values()):
            yield format_missing(work, "mamba-ssm or causal-conv1d is not installed, or failed", f"{ours:.2f} ms")
            continue
        rival = sum(level["rival_ms"] for level in levels)
        yield [work, f"{ours:.2f} ms", f"mamba-ssm: {rival:.2f} ms", *judge(rival / ours, 2)]
        name = min(layers, key=lambda name: layers[name]["rival_ms"] / layers[name]["ours_ms"])
        ours, rival = layers[name]["ours_ms"], layers[name]["rival_ms"]
        work = f"a Mamba layer at our worst of {len(layers)} sizes ({name})"
        yield [work, f"{ours:.2f} ms", f"mamba-ssm: {rival:.2f} ms", *judge(rival / ours, 1)]


FORMATS = {
    "dice": format_dice,
    "training": format_training,
    "steps": format_steps,
    "busy": format_busy,
    "prediction": format_prediction,
    "mamba": format_mamba,
}


def format_report(rows: Mapping[str, Results]) -> str:
    """Return the table, and below it each machine on which a result was measured."""
    lines = []
    for row, format_row in FORMATS.items():
        results = rows.get(row, {})
        failed = {name: result for name, result in results.items() if "missing" in result and name != "nnU-Net"}
        row_lines = list(format_row({name: result for name, result in results.items() if name not in failed}))
        row_lines += [format_missing(f"{row}: {name}", result["missing"]) for name, result in failed.items()]
        lines += row_lines or [format_missing(row, "no result yet")]
    machines = {result["machine"] for results in rows.values() for result in results.values()}
    return "\n\n".join([table(HEAD, lines), *sorted(machines)])
