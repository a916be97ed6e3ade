"""Train Vivim on tumours and polyps by the bare command, and score it with and without its threshold.

    python benchmarks/lesions.py PATIENTS --out runs/lesions

PATIENTS holds ``breast-egypt``, ``breast-poland`` and ``colonoscopy``. Finished runs and evaluations are kept.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path

from measuring import measured, table

from medvid_core.io import read_rows, write_rows
from medvid_core.runs import StoredRun

SOURCES = {
    "breast": ("breast-egypt",),
    "colon": ("colonoscopy/stills", "colonoscopy/no-polyp", "colonoscopy/videos"),
}
ELSEWHERE = {"breast": ("breast-poland",)}
TESTED_EVERY = {"colonoscopy/no-polyp": 4, "colonoscopy/videos": 3}
"""These folders have no split of their own, so one in so many of their patients is tested."""

METRICS = ("dice-present", "lesions-found", "empty-frames-marked", "false-alarms-a-minute")


def list_cases(patients: Path, source: str) -> Iterator[dict[str, str]]:
    """Yield the rows of a folder's manifest, with absolute paths and a split."""
    folder = patients.resolve() / source
    rows, every = list(read_rows(folder / "manifest.csv")), TESTED_EVERY.get(source, 1)
    tested = sorted({row["group_id"] for row in rows})[every - 1 :: every]
    for row in rows:
        split = row.get("split") or ("test" if row["group_id"] in tested else "train")
        paths = {column: str(folder / row[column]) for column in ("file", "mask")}
        yield {"case_id": Path(row["file"]).stem, **paths, "group_id": row["group_id"], "split": split}


def run_medvid(*words: object) -> None:
    measured(sys.executable, "-m", "medvid", *words)


def measure_organ(organ: str, patients: Path, folder: Path, settings: list[str]) -> Iterator[list[str]]:
    """Yield two rows of the table for each test set."""
    folder.mkdir(parents=True, exist_ok=True)
    run, manifest = StoredRun(folder / "run"), folder / "all.csv"
    if not run.finished:
        write_rows(manifest, [row for source in SOURCES[organ] for row in list_cases(patients, source)])
        run_medvid("--model", "vivim", "--data", manifest, "--yes", "--out", run, *settings)
        run_medvid("calibrate", run, "--threshold", 0, "--name", "none")
    for source in (*SOURCES[organ], *ELSEWHERE.get(organ, ())):
        tests = folder / f"{Path(source).name}.csv"
        write_rows(tests, [row for row in list_cases(patients, source) if row["split"] == "test"])
        for threshold, model in (("fitted", run.model_file), ("none", run / "none.safetensors")):
            out = folder / f"{tests.stem}-{threshold}"
            if not StoredRun(out).finished:
                run_medvid("evaluate", model, "--data", tests, "--out", out, "evaluate.overlays=0")
            scores = map(StoredRun(out).record["results"].get, METRICS)
            yield [source, threshold, *("" if score is None else f"{score:.2f}" for score in scores)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patients", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--only", nargs="*", choices=SOURCES, default=list(SOURCES))
    parser.add_argument("--settings", nargs="*", default=[], metavar="key=value", help="added to the bare command")
    arguments = parser.parse_args()
    rows: list[list[str]] = []
    for organ in arguments.only:
        rows += measure_organ(organ, arguments.patients, arguments.out / organ, arguments.settings)
    print(table(["test cases", "threshold", *METRICS], rows))


if __name__ == "__main__":
    main()
