"""A real run over many synthetic index rows: time to the first step, memory, order; and what a clip costs to read.

Run from the repository: ``python benchmarks/large_data.py --inputs FOLDER``. Inputs that the folder lacks are made
first.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import gzip
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest import mock

import av
import numpy as np
import psutil
import torch
from measuring import MIB, machine, table, thread_limits, verdict

from medvid import open_dataset
from medvid_core.config.settings import AUGMENT_PRESETS, AugmentConfig, ClipConfig
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem, ClipKey, RankBatches, steps_per_epoch
from medvid_core.data.training_clips import TrainingClips
from medvid_core.specs import ClipSpec
from medvid_standard.shards import layout, reader
from medvid_standard.tools.pack.pack import pack

RANKS, BATCH = 64, 512
WORDS = ("preset=tiny", "train.workers=1", "train.epochs=2")
MILLION = 1_000_000
SMALL = ("dataset.cases=8", "dataset.frames=6", "dataset.size=[48,48]")


def synthetic(folder: Path, rows: int) -> None:
    """Pack eight phantoms, and list them again and again, as other recordings of other patients, two of each."""
    pack("echo-phantom", SMALL, str(folder), 8)
    real = [json.loads(line) for line in gzip.decompress((folder / layout.INDEX).read_bytes()).splitlines()]
    rng, lines = np.random.default_rng(0), []
    for number in range(rows):
        row, recording = real[number % len(real)], hashlib.sha256(str(number).encode()).hexdigest()
        names = {"case_id": f"clip-{number:07d}", "group_id": f"patient-{number // 2:07d}", "recording": recording}
        targets = {**row["case"]["targets"], "ejection_fraction": rng.uniform(20, 70)}
        # with sizes of their own, the rows share no cache entry; the size is only looked at if frames are damaged
        lines.append(json.dumps({**row, "case": {**row["case"], **names, "targets": targets}, "shard": [0, number]}))
    (folder / layout.INDEX).write_bytes(content := gzip.compress("\n".join(lines).encode(), 6))
    head = json.loads((folder / layout.HEAD).read_text("utf-8"))
    head["outputs"].append({**head["outputs"][0], "name": "ejection_fraction", "task": "regression", "classes": ["EF"]})
    head["tasks"].append("regression")
    (folder / layout.HEAD).write_text(json.dumps({**head, "index": layout.digest(content)}), "utf-8")


def manifest(folder: Path, files: int) -> None:
    """Write videos of eight frames of noise, and a table of them."""
    rng, lines = np.random.default_rng(0), ["file,group_id,label"]
    folder.mkdir()
    for number in range(files):
        with av.open(str(folder / f"{number}.mp4"), "w") as video:
            stream = video.add_stream("mpeg4", 25, width=32, height=32)
            for picture in rng.integers(0, 256, (8, 32, 32, 3), np.uint8):
                video.mux(stream.encode(av.VideoFrame.from_ndarray(picture)))
            video.mux(stream.encode())
        lines.append(f"{number}.mp4,patient-{number // 2},{'ab'[number % 2]}")
    (folder / "manifest.csv").write_text("\n".join(lines), "utf-8")


def made(inputs: Path, make: Callable[[Path, int], None], count: int) -> Path:
    """Return a folder of inputs, which is made unless it exists."""
    if not (folder := inputs / f"{make.__name__}-{count}").exists():
        with tempfile.TemporaryDirectory(dir=inputs) as unfinished:
            make(Path(unfinished, "data"), count)
            Path(unfinished, "data").rename(folder)
    return folder


def steps_of(run: Path) -> int:
    log = run / "metrics.jsonl"
    return log.read_bytes().count(b"\n") if log.exists() else 0


def peak_mib(process: psutil.Process) -> float:
    """Peak resident memory on Linux; elsewhere, the present one."""
    status = Path(f"/proc/{process.pid}/status")
    if not status.exists():
        return process.memory_info().rss / MIB
    return int(status.read_text().partition("VmHWM:")[2].split()[0]) / 1024


def first_step(run: Path, *words: str) -> list[float]:
    """Start a command, and kill it after a step; return seconds, CPU seconds, and peak MiB of it and of its worker."""
    (run / "metrics.jsonl").unlink(missing_ok=True)
    command, began = [sys.executable, "-m", "medvid", *words], time.perf_counter()
    with tempfile.TemporaryFile() as said:
        environment = os.environ | thread_limits()
        process = psutil.Popen(command, stderr=said, stdout=subprocess.DEVNULL, env=environment, cwd=run.parent)
        while not steps_of(run):
            if process.poll() is not None:
                said.seek(0)
                raise RuntimeError(said.read().decode())
            time.sleep(0.05)
        seconds, children = time.perf_counter() - began, process.children()
        found = [seconds, sum(process.cpu_times()[:2]), peak_mib(process), max(map(peak_mib, children))]
        process.kill()
        process.wait()
        for child in children:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
    return found


def starts(options: argparse.Namespace, inputs: Path, runs: Path) -> None:
    """Print what it takes to reach the first step on shards."""
    rows = []
    for count in options.rows:
        data, run = made(inputs, synthetic, count), runs / f"run-{count}"
        found = {f"{count:,}": first_step(run, "--model", options.model, f"--data={data}", f"--out={run}", *WORDS)}
        if count == options.resume:
            found[f"{count:,}, resumed"] = first_step(run, "train", "--resume", str(run))
        rows += [[name, *(f"{figure:.0f}" for figure in figures)] for name, figures in found.items()]
    print(f"### To the first step\n\n`medvid-run --model {options.model} --data SHARDS {' '.join(WORDS)}`\n")
    print(table(["rows", "seconds", "CPU seconds", "peak MiB", "peak MiB of the worker"], rows))
    files = [data / layout.INDEX, run / "identities.json", run / "splits.json", run / "run.json"]
    print(f"\n### Files for {count:,} rows\n")
    print(table(["file", "MB"], [[f"`{file.name}`", f"{file.stat().st_size / 1e6:.2f}"] for file in files]))


def listing_costs(folder: Path) -> list[str]:
    """Return the number of files of a manifest, the time that opening it takes for each, and for a million."""
    began = time.perf_counter()
    files = len(open_dataset(folder).cases)
    each_s = (time.perf_counter() - began) / files
    return [f"{files:,}", f"{each_s * 1000:.1f}", f"{each_s * MILLION / 60:.0f}"]


def order(items: int) -> list[str]:
    """Draw two epochs for each of 64 ranks, and once more from the middle of the first."""
    steps, began = steps_per_epoch(items, BATCH), time.process_time()

    def drawn(rank: int, first: int, ranks: int = RANKS) -> np.ndarray:
        batches = RankBatches(0, items, BATCH, 1, rank, ranks, first, 2 * steps)
        return np.array([[key.item for key in batch] for batch in batches])

    shares = np.concatenate([drawn(rank, 0) for rank in range(RANKS)], 1)
    micro_s = (time.process_time() - began) / (2 * steps * RANKS) * 1e6
    epochs, middle = shares.reshape(2, -1), steps // 2
    resumed = np.concatenate([drawn(rank, middle) for rank in range(RANKS)], 1)
    once = all(np.array_equal(np.sort(epoch[:items]), np.arange(items)) for epoch in epochs)
    filled = f"{items} rows; {epochs.shape[1] - items} of them are repeated to fill the last batch"
    return [
        verdict("each epoch uses every training row once", once and not np.array_equal(*epochs), filled),
        verdict(
            f"{RANKS} ranks share no row in a step",
            all(len(set(step)) == BATCH for step in shares),
            f"batches of {BATCH}",
        ),
        verdict("together, they get the rows of one process", np.array_equal(shares, drawn(0, 0, 1)), "two epochs"),
        verdict("a resumed run gets the same rows", np.array_equal(resumed, shares[middle:]), f"from step {middle}"),
        f"- choosing the rows takes each rank {micro_s:.0f} µs of CPU time per step",
    ]


def clip_costs(folder: Path, side: int) -> list[str]:
    """Pack a phantom, and load training clips of it; return what a frame takes up, and what a clip costs."""
    words = ["dataset.cases=1", "dataset.frames=32", f"dataset.size=[{side},{side}]"]
    pack("echo-phantom", words, str(folder), 1)
    plan = ClipPlan(ClipConfig(frames=16, size=(224, 224)), ClipSpec())
    cases, light = open_dataset(folder).cases, AugmentConfig(**AUGMENT_PRESETS["light"])
    clips = TrainingClips(cases, [ClipItem(0, None)], plan, light, 0)
    with mock.patch.object(reader, "read_ranges", wraps=reader.read_ranges) as asked:
        sample = clips[ClipKey(0, 0, 0)]
    fetched = [end - start for call in asked.call_args_list for start, end in call.args[1]]
    began = time.process_time()
    for position in range(16):
        clips[ClipKey(0, position, 0)]
    taken_ms = (time.process_time() - began) / 16 * 1000
    frame_kb = (folder / layout.shard_name(0)).stat().st_size / 32 / 1000
    tensors_mb = (sample["video"].nbytes + sample["mask"].nbytes) / 1e6
    figures = (frame_kb, len(fetched), sum(fetched) / 1000, taken_ms, tensors_mb)
    return [f"{side} × {side}", *(f"{figure:.0f}" for figure in figures)]


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--inputs", type=Path, metavar="FOLDER", help="where inputs are kept for the next run")
    parser.add_argument("--rows", type=int, nargs="+", default=[1000, 100_000, MILLION], help="in rising order")
    parser.add_argument("--resume", type=int, metavar="ROWS", help="also resume the run on so many rows")
    parser.add_argument("--files", type=int, default=500, help="of the manifest")
    parser.add_argument("--model", default="cnn", choices=["cnn", "unet"], help="unet learns the masks")
    parser.add_argument("--sides", type=int, nargs="+", default=[112, 256, 512])
    options = parser.parse_args(words)
    print(f"{machine(torch.device('cpu'))} {datetime.date.today()}.\n")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        (inputs := (options.inputs or folder).resolve()).mkdir(parents=True, exist_ok=True)
        starts(options, inputs, folder)
        lines = order(min(65_000, options.rows[-1]))
        print("\n### Order\n", *lines, sep="\n")
        print("\n### Loading a clip\n\nA clip is 16 lightly augmented echo phantom frames with masks, at 224 × 224.\n")
        head = ["stored pixels", "kB a frame", "requests", "kB fetched", "CPU ms", "MB of tensors"]
        print(table(head, [clip_costs(folder / str(side), side) for side in options.sides]))
        print("\n### Opening a manifest\n")
        head = ["files", "ms a file", "minutes for a million, extrapolated"]
        print(table(head, [listing_costs(made(inputs, manifest, options.files))]))
    return int(any("**NO**" in line for line in lines))


if __name__ == "__main__":
    sys.exit(main())
