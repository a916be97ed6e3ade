"""Derive from the settings and the data what a network is trained on, and reject settings that do not fit the data.

Training and ``medvid.clips`` call these three functions in order. None of them builds a network.

1. `plan_model` returns the `ModelInfo`: the model's name, settings and outputs, and the format of its clips.
2. `plan_reading` returns the `ClipPlan`: how the frames of a video become a clip.
3. `list_epoch_items` returns the clips of one epoch, each as a case and a first frame.

A *case* is one video with its labels, and a *study* is all videos of one examination. An *output* is one thing that the
model predicts, such as a mask or the ejection fraction; ``task_of(output)`` describes its kind. ``resolved`` holds the
settings (``resolved.config``), and the specs of the model and the loss that they name.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from medvid.cohort.preparation import Preparation
from medvid.cohort.split_data import SplitData
from medvid.media.fan import check_fans
from medvid.media.subsampling import subsample_videos
from medvid.prediction.class_order import has_segments
from medvid.prediction.lesions.classes import find_lesion_classes
from medvid.prediction.studies import DEFAULT_POOLING, choose_pooling, get_pooling_spec, merge_into_studies
from medvid.prediction.videos import plan_clips
from medvid.settings.resolved import ResolvedConfig, select_usable_outputs
from medvid.settings.run import RunConfig
from medvid.settings.training import TrainConfig
from medvid.system.sharing import pause_gc
from medvid.training.epoch import limit_clips_per_case, list_training_items
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem
from medvid_core.errors import ConfigError, DataError
from medvid_core.models.info import CLIP_FIELDS, ModelInfo, describe_weights
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of


def plan_model(resolved: ResolvedConfig, data: SplitData) -> ModelInfo:
    """Return the description of the model to train. Raises a MedvidError if the settings do not fit the data."""
    info = build_model_info(resolved, data.index.outputs, data.splits["train"])
    _check_patch(resolved, info)
    _check_rate(info)
    if resolved.config.augment.variants and resolved.config.clip.sampling == "random":
        raise ConfigError("augment.variants needs the same clips in every epoch. Set it to 0, or clip.sampling=all.")
    pooling = _choose_training_pooling(resolved, data, info.outputs)
    # The lesion classes are detected from all cases, not only the training split, so that the folds of a
    # cross-validation agree on them.
    outputs = _mark_lesions(info.outputs, data.index.cases, resolved.config.train)
    return dataclasses.replace(info, outputs=outputs, pooling=pooling, synthetic=data.index.synthetic)


def _choose_training_pooling(
    resolved: ResolvedConfig, data: SplitData, outputs: Sequence[OutputSpec]
) -> dict[str, Any]:
    """Return how the predictions for a study's videos are combined during training; empty if they are not.

    The result holds the settings ``study.…``, such as ``{"pool": "mean", "views": ("A4C",), …}``. Some kinds of
    ``pool`` have parameters, which are fitted on the validation cases after training. Until then, the mean is used.

    Raises:
        ConfigError: the splits do not allow this pooling, or ``train.refit_probe``.
    """
    pooling = choose_pooling(resolved.config.study, data.index.cases, outputs)
    for split, cases in data.splits.items():
        if cases and not merge_into_studies(cases, pooling):
            raise ConfigError(f"No {split} video has one of study.views={list(pooling['views'])}. Name more views.")

    is_pooling_fitted = bool(pooling and get_pooling_spec(pooling["pool"]).fit)
    _check_refit_probe(resolved.config.train, data, is_pooling_fitted)
    if not is_pooling_fitted:
        return pooling
    if not data.splits["val"]:
        raise ConfigError(f"study.pool={pooling['pool']} is fitted on validation studies. Set split.val=0.2.")
    return pooling | {"pool": DEFAULT_POOLING}


def _check_refit_probe(train: TrainConfig, data: SplitData, is_pooling_fitted: bool) -> None:
    """Reject ``train.refit_probe``, which refits a linear probe with the validation cases, if they must stay unseen."""
    needs_unseen_validation = train.calibrate or is_pooling_fitted or not data.splits["test"]
    if train.refit_probe and data.splits["val"] and needs_unseen_validation:
        raise ConfigError(
            "train.refit_probe=true learns from the validation cases, but this run needs them unseen: for calibration, "
            "for a fitted pooling, or because it has no test cases. Set train.refit_probe=false."
        )


def build_model_info(
    resolved: ResolvedConfig, data_outputs: Sequence[OutputSpec], training_cases: Sequence[Case]
) -> ModelInfo:
    """Return the model's description for these settings and the outputs that the data have labels for.

    Raises:
        ConfigError: the model does not support the clip size, or can predict none of the outputs.
        DataError: no training case has a value for a regression target.
    """
    config = resolved.config
    spec = resolved.model
    if any(side % spec.clip.multiple for side in config.clip.size):
        raise ConfigError(
            f"clip.size={list(config.clip.size)} does not fit model {spec.name!r}: height and width must be "
            f"multiples of {spec.clip.multiple}."
        )
    registered_model = registry().find("model", config.model.name)
    preprocessing = _describe_preprocessing(config)
    frame_rates = [float(case.fps) for case in training_cases if case.fps]
    outputs = tuple(
        standardise(output, training_cases) for output in select_usable_outputs(spec, data_outputs, config.outputs)
    )
    _check_shrinkage(config.train, outputs)

    loss_names = {term.name for term in resolved.loss_terms}
    stored_clip_settings = {name: getattr(config.clip, name) for name in CLIP_FIELDS}  # frames, size, stride, …
    return ModelInfo(
        name=registered_model.full_name,
        version=registered_model.version,
        config=dataclasses.asdict(config.model.config),
        outputs=outputs,
        clip=resolved.input_spec,
        **stored_clip_settings,
        overlap=config.clip.overlap,
        blends_passes=any(map(has_segments, outputs)),  # per-frame classes are averaged over neighbouring frames
        locates_peaks=any(_is_located_at_peak(output, loss_names) for output in outputs),
        preprocess=preprocessing,
        fps=(min(frame_rates), max(frame_rates)) if frame_rates else (),
        weights=describe_weights(resolved.weights),
    )


def _describe_preprocessing(config: RunConfig) -> dict[str, Any]:
    """Return the settings of the preprocessor of whole videos, with its name if the run uses one."""
    settings = dataclasses.asdict(config.preprocess.config)
    if not config.prepares_videos:
        return settings
    return {"name": registry().find("preprocessor", config.preprocess.name).full_name, **settings}


def _is_located_at_peak(output: OutputSpec, loss_names: set[str]) -> bool:
    """Return whether an output is a landmark whose position is read from around the peak of its heatmap.

    That needs the task's own loss. With another loss, the network may have learnt to use its whole heatmap.
    """
    task = task_of(output)
    is_landmark = task.located
    uses_task_loss = task.loss in loss_names or "auto" in loss_names
    return is_landmark and uses_task_loss


def _check_shrinkage(train: TrainConfig, outputs: Sequence[OutputSpec]) -> None:
    """Check ``train.shrink`` and ``train.video_shares``, which shrink regression predictions towards the mean.

    ``train.video_shares`` gives, for each regression target, the weight that the network's prediction keeps.
    """
    numeric_targets = [label for output in outputs if task_of(output).numeric for label in output.classes]
    fractions = list(train.video_shares)
    if train.shrink and not numeric_targets:
        raise ConfigError(
            "train.shrink=true needs a regression target, and this model has none. Set train.shrink=false."
        )
    is_one_per_target = len(fractions) == len(numeric_targets) and all(0 <= fraction <= 1 for fraction in fractions)
    if fractions and not (train.shrink and is_one_per_target):
        raise ConfigError(
            f"train.video_shares={fractions} cannot be used: it needs train.shrink=true, and one value from 0 to 1 for "
            f"each number ({', '.join(numeric_targets)})."
        )


def standardise(output: OutputSpec, cases: Sequence[Case]) -> OutputSpec:
    """Give a regression output the mean and standard deviation of the training cases; return any other unchanged."""
    if not task_of(output).numeric:
        return output
    known_values = task_of(output).known_values(cases, output)
    if not len(known_values):
        raise DataError(f"No training case has a value of {output.name!r}, which the model should predict.")
    values = known_values.reshape(len(known_values), -1)
    is_never_known = np.isnan(values).all(0)  # one flag per target
    if is_never_known.any():
        missing_target = output.classes[int(is_never_known.argmax())]
        raise DataError(
            f"No training case has a value of {missing_target!r} ({output.name}), which the model should predict."
        )
    deviations = np.nanstd(values, 0)
    scale = tuple(float(value) if value > 0 else 1.0 for value in deviations)
    return dataclasses.replace(output, center=tuple(map(float, np.nanmean(values, 0))), scale=scale)


def _mark_lesions(outputs: tuple[OutputSpec, ...], cases: Sequence[Case], train: TrainConfig) -> tuple[OutputSpec, ...]:
    """Return the outputs with the lesion classes of the masks set: from ``train.lesions``, or else from the data."""
    masks = find_mask_output(outputs)
    if train.lesions is not None:
        lesions = train.lesions
    elif masks:
        lesions = find_lesion_classes(masks, cases)
    else:
        lesions = ()

    foreground_classes = masks.mask_classes[1:] if masks else ()
    unknown = [name for name in lesions if name not in foreground_classes]
    if unknown:
        raise ConfigError(
            f"train.lesions: the masks have no class {unknown[0]!r}. Choose from [{','.join(foreground_classes)}]."
        )
    if train.lesion_threshold and not lesions:
        raise ConfigError("train.lesion_threshold needs lesions. Name their classes with train.lesions=[…].")
    return tuple(
        dataclasses.replace(output, lesions=tuple(lesions)) if output is masks else output for output in outputs
    )


def _check_rate(info: ModelInfo) -> None:
    """Reject ``clip.rate``, a lower frame rate, for outputs that cannot be interpolated between frames."""
    if not info.rate:
        return
    for output in info.outputs:
        task = task_of(output)
        needs_every_frame = task.belongs_to == "pixel" or task.located or task.is_instant
        if needs_every_frame:
            raise ConfigError(
                f"clip.rate={info.rate:g} skips frames, but the masks, points or instants of {output.name!r} "
                "need every frame. Set clip.rate=0, or choose other outputs=[…]."
            )


def _check_patch(resolved: ResolvedConfig, info: ModelInfo) -> None:
    """Reject ``clip.patch``, a random crop, if it could lose a label, or if the network does not support its size."""
    patch = resolved.config.clip.patch
    spec = resolved.model
    if not patch:
        return
    setting = f"clip.patch={list(patch)}"
    remedy = 'Set "clip.patch=[]" to train on whole frames'
    if other_outputs := [output.name for output in list_non_mask_outputs(info.outputs)]:
        raise ConfigError(f"{setting} is only for masks: a patch may not show {', '.join(other_outputs)}. {remedy}.")
    if info.clip.fixed_size:
        raise ConfigError(f"{setting} does not fit model {spec.name!r}, which takes frames of one size. {remedy}.")
    if any(side % spec.clip.multiple for side in patch):
        raise ConfigError(f"{setting} does not fit model {spec.name!r}: give multiples of {spec.clip.multiple}.")


def plan_reading(resolved: ResolvedConfig, info: ModelInfo, data: SplitData) -> tuple[ClipPlan, Preparation | None]:
    """Return how clips are made, with the input streams of model and loss, and any preprocessing of whole videos."""
    config = resolved.config
    # Streams are inputs beside the video, such as optical flow. A fan is the sector of an ultrasound image.
    streams = dict.fromkeys((*info.clip.streams, *resolved.loss.streams))  # unique, in order
    all_cases = [case for cases in data.splits.values() for case in cases]
    check_fans(all_cases, config.clip.fan_crop)
    info_with_streams = dataclasses.replace(info, clip=dataclasses.replace(info.clip, streams=tuple(streams)))
    return plan_clips(info_with_streams, config.clip, data.index.cases, config.cache)


def limit_windows(clip: ClipConfig, train: TrainConfig) -> ClipConfig:
    """Return the clip settings for training, in which ``train.max_windows`` caps the number of windows per video."""
    if not train.max_windows:
        return clip
    is_unlimited = clip.windows == 0
    windows = train.max_windows if is_unlimited else min(train.max_windows, clip.windows)
    return dataclasses.replace(clip, windows=windows)


@pause_gc()
def list_epoch_items(
    resolved: ResolvedConfig,
    cases: Sequence[Case],
    info: ModelInfo,
    missing_clip_counts: Mapping[str, int],
    omitted: frozenset[str] = frozenset(),
) -> list[ClipItem]:
    """Return the clips of an epoch, from the views in ``study.views``.

    Args:
        resolved: the settings.
        cases: the cases to cut the clips from. Each item refers to its case by the index in this list.
        info: the model's description.
        missing_clip_counts: case id → number of clips, for the cases that have gone missing since a resumed run began.
            They keep their items, so that the order of all other clips stays the same.
        omitted: the ids of the cases that are not trained on, to save time; see ``train.max_train_cases``.
    """
    config = resolved.config
    clip = limit_windows(config.clip, config.train)
    items = list_training_items(
        subsample_videos(info, cases), clip, info.outputs, missing_clip_counts, resolved.loss.unlabelled
    )
    items = [item for item in items if cases[item.case].case_id not in omitted]
    if config.train.max_clips_per_case:
        items = limit_clips_per_case(items, config.train.max_clips_per_case)
    if not config.study.views:
        return items
    return [
        item
        for item in items
        if config.study.includes_view(cases[item.case].view) or cases[item.case].case_id in missing_clip_counts
    ]
