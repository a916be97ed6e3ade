"""Compare untrained networks by their memory and time for one clip.

Each row is measured in a process of its own, because the system may kill a process whose memory runs out. That
process writes its results to a JSON file after each measurement, so a value that the file lacks means "out of memory".
The key ``ended`` marks a file as complete, and a repeated command does not measure that row again.
"""

import multiprocessing
from collections.abc import Sequence
from concurrent.futures.process import BrokenProcessPool, ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import torch

from medvid.experiments.compare.benchmarking import MIB, make_inference_call, time_calls
from medvid.experiments.compare.cost_tables import format_quantity
from medvid.experiments.presentation import log_table
from medvid.experiments.train_many import TrainingRow
from medvid.reports.render.tables import TextTable, as_markdown
from medvid.settings.composition import resolve_config
from medvid.system.environment import describe_device
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.hashes import hash_value
from medvid.system.memory import measure_peak_bytes
from medvid.system.progress import Progress
from medvid.training.benchmark import TrialStep
from medvid.training.weights import PlanAndWeights
from medvid_core.caller import bind_caller
from medvid_core.data.batches import collate, to_device
from medvid_core.data.sampling import ClipKey
from medvid_core.errors import describe_system_error
from medvid_core.io.files import write_text
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import write_rows
from medvid_core.plugins import registry

_COLUMNS = ("inference, ms", "inference, MiB", "training, MiB")
_OUT_OF_MEMORY = "out of memory"
_LEAD = (
    "One clip, with random weights. Memory is the peak of all tensors, weights included; training adds the gradients "
    "and the optimiser's state. The time is that of the fastest call."
)


def compare_untrained(
    rows: Sequence[TrainingRow], data: str | None, summary: str, out: Path, progress: Progress
) -> None:
    """Measure the rows that ``out`` does not hold yet, and write ``comparison.md`` and ``.csv``."""
    configs = [resolve_config(registry(), row.model, data, row.settings) for row in rows]
    lines = []
    for row, resolved in zip(rows, configs, strict=True):
        file = out / f"cost-{hash_value(dict(resolved.settings))[:8]}.json"
        if not read_json(file).get("ended"):
            progress.say(f"measuring {row.name}")
            _measure_in_subprocess(row, data, file)
        measurements = read_json(file)
        size = " x ".join(map(str, (resolved.config.clip.frames, *resolved.config.clip.size)))
        costs = {name: measurements.get(name, _OUT_OF_MEMORY) for name in _COLUMNS}
        lines.append({"model": row.name, "clip": size, **costs, "device": measurements.get("device", "")})
    cells = [[cell if isinstance(cell, str) else format_quantity(cell) for cell in line.values()] for line in lines]
    table = TextTable("Cost, measured", list(lines[0]), cells, _LEAD)
    write_rows(out / "comparison.csv", lines)
    write_text(out / "comparison.md", as_markdown(summary, (), [table]))
    log_table(progress, table)
    progress.say(f"wrote    {out / 'comparison.md'}")


def _measure_in_subprocess(row: TrainingRow, data: str | None, file: Path) -> None:
    """Measure a row in another process. If its memory runs out, the file keeps what it has measured by then."""
    try:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            pool.submit(bind_caller(partial(_measure, row, data, file))).result()
    except (RuntimeError, MemoryError) as error:
        # A process that dies after it has written its file was most likely killed for lack of memory.
        is_memory_failure = file.exists() if isinstance(error, BrokenProcessPool) else describe_system_error(error)
        if not (is_memory_failure or is_out_of_memory(error)):
            raise
    write_json(file, read_json(file) | {"ended": True})


def _measure(row: TrainingRow, data: str | None, file: Path) -> None:
    """Write the costs of a row to a file, those of inference first."""
    session = PlanAndWeights().build_dry_session(resolve_config(registry(), row.model, data, row.settings))
    device = session.accelerator.device
    measurements: dict[str, Any] = {"device": f"{describe_device(device)}, threads: {torch.get_num_threads()}"}
    write_json(file, measurements)
    network = session.network.to(device).eval()
    batch = to_device(collate([session.build_dataset()[ClipKey(0, 0, 0)]]), device)
    infer = make_inference_call(network, batch, device)
    weight_bytes = sum(parameter.nbytes for parameter in network.parameters())
    measurements["inference, MiB"] = (weight_bytes + measure_peak_bytes(infer, device)) / MIB
    measurements["inference, ms"] = 1e3 * min(time_calls(infer, calls=10, seconds=2.0))
    write_json(file, measurements)
    network.train()
    step = TrialStep(session)
    persistent_bytes = step.held_bytes
    allocated_bytes = measure_peak_bytes(lambda: step.compute_gradients(batch), device)
    measurements["training, MiB"] = (persistent_bytes + allocated_bytes) / MIB
    write_json(file, measurements)
