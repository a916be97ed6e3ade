"""How many videos are flagged as unlike the training pictures? Prints Markdown; no network is trained.

Run from the repository: ``python benchmarks/unlike.py CAMUS LUNG NAME=PATH …``. CAMUS
and LUNG are data sets that name their patients; each NAME=PATH is a further video, or folder, of another kind. Of
CAMUS, every second patient is used: the statistics and limits were chosen on the others.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from measuring import table

from medvid.cohort.index import find_loose_videos, index_data
from medvid.prediction.out_of_distribution import (
    MAX_SUMMARY_VIDEOS,
    Statistics,
    compute_image_statistics,
    compute_video_statistics,
    find_differing_aspects,
    fit_summary,
)
from medvid.settings.composition import resolve_config
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_images
from medvid_core.plugins import registry

FOLDS, PARTS = 5, 10

Described = list[tuple[str, Statistics]]
"""The patient and the statistics of each video."""


def data_set(model: str, data: str, *settings: str) -> list[Case]:
    """Return the cases of a data set, in the order of their names."""
    return sorted(index_data(resolve_config(registry(), model, data, settings)).cases, key=lambda case: case.case_id)


def described(cases: Sequence[Case]) -> Described:
    """Describe videos; a single one is cut into `PARTS`."""
    if len(cases) > 1:
        return [(case.group_id, compute_video_statistics(case)) for case in cases]
    frames = [[cases[0].frames * (6 * part + k) // (6 * PARTS) for k in (1, 3, 5)] for part in range(PARTS)]
    return [("", compute_image_statistics(read_images(cases[0].streams["video"], three))) for three in frames]


def flagged(sets: dict[str, Described], trained: str, most: int) -> list[str]:
    """Return the share flagged of each set, over folds of at most so many training patients; of theirs, the unseen."""
    patients = np.random.default_rng(0).permutation(sorted({patient for patient, _ in sets[trained]})).tolist()
    found: dict[str, list[bool]] = {name: [] for name in sets}
    for fold in range(FOLDS):
        unseen = patients[fold::FOLDS]
        learnt = [patient for patient in np.roll(patients, fold * most) if patient not in unseen][:most]
        whose, videos = zip(*((patient, video) for patient, video in sets[trained] if patient in learnt), strict=True)
        summary = fit_summary(videos, whose)
        for name, each in sets.items():
            found[name] += [
                bool(find_differing_aspects(summary, v)) for patient, v in each if name != trained or patient in unseen
            ]
    shares = {name: f"{100 * np.mean(flags):.0f} %" for name, flags in found.items()}
    shares[trained] = f"**{sum(found[trained])} of {len(found[trained])}**"
    return [f"{trained}, {len(learnt)} patients", *shares.values()]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("camus")
    parser.add_argument("lung")
    parser.add_argument("others", metavar="NAME=PATH", nargs="*")
    arguments = parser.parse_args()
    sets = {
        "CAMUS": described(data_set("unet", arguments.camus)[1::2]),
        "lung": described(data_set("cnn", arguments.lung)),
        "phantom": described(data_set("unet", "echo-phantom", "preset=small", "dataset.cases=40", "dataset.seed=1")),
    }
    for name, _, path in (other.partition("=") for other in arguments.others):
        sets[name] = described(find_loose_videos(Path(path)).cases)
    trained = [("CAMUS", MAX_SUMMARY_VIDEOS), ("CAMUS", 20), ("CAMUS", 10), ("CAMUS", 4), ("lung", 20), ("phantom", 32)]
    heads = ["trained on", *(f"{name} ({len(videos)})" for name, videos in sets.items())]
    print(table(heads, [flagged(sets, *each) for each in trained]))


if __name__ == "__main__":
    main()
