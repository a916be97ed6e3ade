"""Subsample the training and validation cases (``train.max_train_cases``, ``train.max_val_cases``) to save time."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np

from medvid.cohort.split_data import find_classes, list_classes
from medvid.settings.run import RunConfig
from medvid_core.data.cases import Case
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target


def choose_omitted(
    splits: Mapping[str, Sequence[Case]], config: RunConfig, outputs: Sequence[OutputSpec]
) -> frozenset[str]:
    """Return the ids of the labelled cases beyond the limit of their split. The test split has no limit.

    A study is scored whole or not at all.
    """
    omitted: set[str] = set()
    for split, cases in splits.items():
        limit = 0 if split == "test" else getattr(config.train, f"max_{split}_cases")
        if not limit:
            continue
        used = [case for case in cases if config.study.includes_view(case.view) and has_target(case, *outputs)]
        ids_by_study: dict[tuple[str, str], list[str]] = {}
        for case in _rank_cases(used, outputs, limit):
            study = "" if split == "train" else case.study_id
            ids_by_study.setdefault((case.group_id, study or case.case_id), []).append(case.case_id)
        remaining = limit
        for ids in ids_by_study.values():
            if remaining <= 0:
                omitted.update(ids)
            remaining -= len(ids)
    return frozenset(omitted)


def _rank_cases(cases: Sequence[Case], outputs: Sequence[OutputSpec], limit: int) -> list[Case]:
    """Shuffle cases, but put manual masks before model-labelled ones, and a few cases of each class first."""
    min_per_class = math.ceil(limit / (4 * max(1, len(list_classes(outputs)))))  # a quarter of an even division
    class_counts = Counter[str]()
    ranked = []
    for case in interleave_patients(cases):
        classes = find_classes(case, outputs)
        is_covered = all(class_counts[name] >= min_per_class for name in classes)
        ranked.append(((case.only_model_labelled, is_covered), case))
        class_counts.update(classes)
    return [case for _, case in sorted(ranked, key=lambda pair: pair[0])]


def interleave_patients(videos: Sequence[Case]) -> list[Case]:
    """Shuffle videos so that every patient comes once before any comes again. The order is always the same."""
    videos_per_patient = Counter[str]()
    ranked = []
    for index in np.random.default_rng(0).permutation(len(videos)):
        video = videos[index]
        videos_per_patient[video.group_id] += 1
        ranked.append((videos_per_patient[video.group_id], video))
    return [video for _, video in sorted(ranked, key=lambda pair: pair[0])]
