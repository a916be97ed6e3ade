"""A head on a frozen encoder of full size with random weights: the whole command, with and without the feature cache.

Run from the repository: ``python benchmarks/cached_features.py``.
"""

from __future__ import annotations

import argparse
import datetime
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from measuring import machine, table

from medvid.system.devices import create_accelerator

VARIANTS = {"no cache": "none", "empty cache": "float32", "filled cache": "float32"}
WORDS = ("model.tuning=frozen", "dataset.question=ejection_fraction", "clip.stride=1", "train.batch_size=4")

NOTES = """
The command runs three times: without the cache for the frozen encoder's features, with an empty cache, and with the
cache that the second run has filled. The encoder has random weights. *test error* is the mean absolute error of the
ejection fraction."""


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--encoder", default="echoprime")
    parser.add_argument("--patients", type=int, default=18)
    parser.add_argument("--epochs", type=int, default=20)
    options = parser.parse_args(words)
    asked = [f"encoder={options.encoder}", f"dataset.patients={options.patients}", f"train.epochs={options.epochs}"]
    print(f"# Features once\n\n{machine(create_accelerator().device)} {datetime.date.today()}.\n")
    print(f"`medvid-run --model probe preset=full {' '.join([*asked, *WORDS])}`\n")
    rows, seconds = [], []
    with tempfile.TemporaryDirectory() as folder:
        for name, kind in VARIANTS.items():
            out, started = Path(folder) / name, time.perf_counter()
            command = [sys.executable, "-m", "medvid", "--model", "probe", "--out", out, "preset=full"]
            cache = [f"model.cache={kind}", f"cache={Path(folder) / 'cache'}"]
            subprocess.run([*command, *asked, *WORDS, *cache], check=True, stdout=subprocess.DEVNULL)
            seconds.append(time.perf_counter() - started)
            record = json.loads((out / "run.json").read_text("utf-8"))
            taken = [f"{seconds[-1]:.0f}", f"{seconds[0] / seconds[-1]:.1f}", f"{record['peak_memory_mib']:.0f}"]
            rows.append([name, *taken, f"{record['results']['mae']:.3f}"])
    print(table(["", "seconds", "times as fast", "peak memory, MiB", "test error"], rows))
    print(NOTES)


if __name__ == "__main__":
    main()
