"""Check that plans keep their budget on this machine, and fit simulated GPUs. It needs Linux and two free cores.

    python benchmarks/plans.py PATIENTS --out runs/plans

PATIENTS holds the folders that `SYSTEMS` names. All parts together take about an hour. ``--only`` and ``--models``
divide the work; finished runs are kept, and the tables show all that ``--out`` holds.
"""

import argparse
import itertools
import json
import math
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from measuring import measured, table

from medvid.planning.benchmarking import run_benchmarks
from medvid.planning.budget import Schedule
from medvid.planning.dataset_statistics import DatasetStatistics, compute_dataset_statistics
from medvid.planning.declared_costs import FIXED_GB
from medvid.planning.machine import GPU_CORES, Machine
from medvid.planning.planner import plan_benchmark
from medvid.planning.ranking import list_options, rank_options
from medvid.planning.request import PlanRequest
from medvid.planning.suitable import list_suitable
from medvid.settings.composition import resolve_config
from medvid.settings.plan import Plan
from medvid_core import plugins

SYSTEMS = {
    "vivim": ("camus-ends",),
    "medivista-sam": ("dias-angiography",),
    "cnn-mamba": ("lung-ultrasound",),
    "two-stream": ("kth-backwards",),
}
CONDITIONS = {"one": "one core", "two": "two cores", "busy": "two cores, beside two busy processes"}
MINUTES = 4

LAUNCH_S, MEMORY_FACTOR = 0.015, 1.5
"""A simulated GPU takes so many seconds for any micro-batch, and needs this multiple of the declared memory."""


def train(model: str, patients: Path, folder: Path, cores: int, *settings: str) -> None:
    """Train on so many cores with an empty cache, and store what the run has cost."""
    shutil.rmtree(folder, ignore_errors=True)
    granted, (data, *own) = ",".join(map(str, sorted(os.sched_getaffinity(0))[:cores])), SYSTEMS[model]
    command = ("taskset", "-c", granted, sys.executable, "-m", "medvid", "--model", model, "--data", patients / data)
    cost = measured(*command, *own, *settings, f"cache={folder / 'cache'}", "--yes", "--out", folder / "run")
    shutil.rmtree(folder / "cache", ignore_errors=True)
    (folder / "cost.json").write_text(json.dumps(cost))


def read_cost(folder: Path, name: str) -> float:
    """Return a figure of a finished run; NaN if there is none."""
    return json.loads((folder / "cost.json").read_text())[name] if (folder / "cost.json").is_file() else math.nan


def run_budgets(patients: Path, out: Path, condition: str, models: Sequence[str], busy: int) -> None:
    with ExitStack() as stack:
        for _ in range(busy if condition == "busy" else 0):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(process.kill)
            os.sched_setaffinity(process.pid, sorted(os.sched_getaffinity(0))[:2])
        for model in models:
            if math.isnan(read_cost(folder := out / condition / model, "wall_s")):
                train(model, patients, folder, 1 if condition == "one" else 2, f"train.minutes={MINUTES}")


def run_together(patients: Path, out: Path) -> None:
    """Do the same run alone, and then twice at once."""

    def run(name: str) -> None:
        train("vivim", patients, out / "together" / name, 2, "train.minutes=2", "train.measure=false")

    run("alone")
    with ThreadPoolExecutor() as pool:
        list(pool.map(run, ("first", "second")))


def simulate_gpu(
    request: PlanRequest, data: DatasetStatistics, card: Machine, speed: float
) -> tuple[Schedule, float, float]:
    """Plan for a GPU that is ``speed`` times as fast as a core; return the schedule, and its true minutes and GB."""
    candidates, drafts, spent = list_suitable(request, data, card.is_experimental), [], []

    def choose(machine: Machine) -> tuple[Schedule, Plan]:
        drafts.append(plan_benchmark(request, candidates, data, machine))
        return drafts[-1]

    def find_true_costs(schedule: Schedule) -> dict[str, float]:
        costs = {name: cost for name, cost in schedule.declared_costs.items() if name not in ("scoring_s", "testing_s")}
        for name in ("training_s", "forward_s", "encoding_s"):
            costs[name] *= GPU_CORES["cuda"] / speed
        costs["training_s"] += LAUNCH_S / schedule.micro_batch_size
        return costs | {"overhead_s": LAUNCH_S, "clip_gb": MEMORY_FACTOR * costs["clip_gb"]}

    def count_gb(schedule: Schedule) -> float:
        return FIXED_GB + schedule.micro_batch_size * find_true_costs(schedule)["clip_gb"]

    def rehearse(plan: Plan, cases: object, seconds: float) -> dict[str, float]:
        schedule = next(schedule for schedule, drafted in drafts if drafted is plan)
        spent.append(2 * seconds + schedule.benchmark_s)
        return find_true_costs(schedule) if count_gb(schedule) < card.memory_gb else {"clip_gb": math.inf}

    timed = run_benchmarks(rehearse, card, choose, lambda: sum(spent))
    chosen = rank_options(list_options(request, candidates, data, timed)[0])[0].schedule
    truth = replace(timed.timings[-1], network=chosen.candidate.summary, clips=chosen.micro_batch_size)
    truth = replace(truth, declared=chosen.declared_costs, measured=find_true_costs(chosen))
    really = replace(chosen, machine=replace(timed, timings=(truth,)))
    return chosen, (really.non_training_s + chosen.steps * really.step_s) / 60, count_gb(chosen)


def list_simulated(patients: Path) -> Iterator[list[str]]:
    """Yield Vivim's plans for CAMUS as if its videos were whole recordings, with a mask for every frame."""
    draft = resolve_config(plugins.registry(), "vivim", str(patients / SYSTEMS["vivim"][0]), plan=Plan())
    request = PlanRequest(draft=draft, user_settings={})
    data = replace(
        compute_dataset_statistics(draft),
        length=20,
        mean_length=20,
        labelled_frames=20,
        lengths=(),
        size=(512, 624),
        is_compressed=True,
    )
    for speed, memory, cores in itertools.product((5, 50, 500), (4, 8, 24), (2, 32)):
        card = Machine(device="cuda", processes=1, cores=cores, minutes=120, memory_gb=memory, is_experimental=True)
        chosen, minutes, gigabytes = simulate_gpu(request, data, card, speed)
        network = chosen.candidate.weights + (", shortened" if "model.coarsest" in chosen.fixed else "")
        batch, size = f"{chosen.accumulate} × {chosen.micro_batch_size}", " × ".join(map(str, chosen.size))
        costs = f"{chosen.steps:,}", f"{minutes:.0f}", f"{gigabytes:.1f}"
        yield [str(speed), str(memory), str(cores), network, size, batch, *costs]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = [*CONDITIONS, "together", "simulated"]
    parser.add_argument("patients", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--only", nargs="*", choices=parts, default=parts)
    parser.add_argument("--models", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--busy", type=int, default=2, help="busy processes to start; 0 if you run your own")
    arguments = parser.parse_args()
    patients, out = arguments.patients, arguments.out
    for condition in filter(CONDITIONS.__contains__, arguments.only):
        run_budgets(patients, out, condition, arguments.models, arguments.busy)
    if "together" in arguments.only:
        run_together(patients, out)
    rows = [[model, *(f"{read_cost(out / c / model, 'wall_s') / 60:.1f}" for c in CONDITIONS)] for model in SYSTEMS]
    print(table([f"minutes, of {MINUTES}", *CONDITIONS.values()], rows))
    alone, *both = (read_cost(out / "together" / name, "cpu_s") for name in ("alone", "first", "second"))
    print(f"\nTwo runs at once take {sum(both) / (2 * alone):.2f} times the CPU time of two in turn.\n")
    if "simulated" in arguments.only:
        head = ["speed", "GB", "cores", "encoder", "frames", "parts × clips", "steps", "minutes", "GB used"]
        print(table(head, list_simulated(patients)))


if __name__ == "__main__":
    main()
