"""What the settings and the data call for: the model, how its clips are read, and the clips of an epoch."""

import dataclasses
from collections.abc import Mapping, Sequence

import numpy as np

from medvid.cohort.parts import Data
from medvid.cohort.preparation import Preparation
from medvid.media.fan import check_fans
from medvid.media.thinning import thin_videos
from medvid.prediction.lesions.classes import find_lesion_classes
from medvid.prediction.order import has_segments
from medvid.prediction.studies import DEFAULT_POOLING, choose_pooling, get_pooling_spec, merge_into_studies
from medvid.prediction.videos import plan_clips
from medvid.settings.resolved import ResolvedConfig, usable_outputs
from medvid.settings.training import TrainConfig
from medvid.system.sharing import collector_paused
from medvid.training.epoch import limit_clips_per_case, training_items
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.data.sampling import ClipItem
from medvid_core.errors import ConfigError, DataError
from medvid_core.models.info import OF_CLIPS, ModelInfo, terms_of
from medvid_core.plugins import registry
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of, task_of, without_masks


def plan_model(composed: ResolvedConfig, data: Data) -> ModelInfo:
    """Describe the model to train. Raises a MedvidError if the settings do not fit the data."""
    info = model_info(composed, data.index.outputs, data.splits["train"])
    _check_patch(composed, info)
    _check_rate(info)
    if composed.config.augment.variants and composed.config.clip.sampling == "random":
        raise ConfigError("augment.variants needs the same clips in every epoch. Set it to 0, or clip.sampling=all.")
    pooling = choose_pooling(composed.config.study, data.index.cases, info.outputs)
    for part, cases in data.splits.items():
        if cases and not merge_into_studies(cases, pooling):
            raise ConfigError(f"No {part} video has one of study.views={list(pooling['views'])}. Name more views.")
    train, fits_pooling = composed.config.train, pooling and get_pooling_spec(pooling["pool"]).fit
    if train.refit_probe and data.splits["val"] and (train.calibrate or fits_pooling or not data.splits["test"]):
        raise ConfigError(
            "train.refit_probe=true learns from the validation cases, but this run needs them unseen: for calibration, "
            "for a fitted pooling, or because it has no test cases. Set train.refit_probe=false."
        )
    if fits_pooling:
        if not data.splits["val"]:
            raise ConfigError(f"study.pool={pooling['pool']} is fitted on validation studies. Set split.val=0.2.")
        pooling["pool"] = DEFAULT_POOLING  # until it is fitted
    outputs = _mark_lesions(info.outputs, data.index.cases, train)  # all cases, so that the folds of a cv agree
    return dataclasses.replace(info, outputs=outputs, pooling=pooling, synthetic=data.index.synthetic)


def model_info(composed: ResolvedConfig, offered: Sequence[OutputSpec], training: Sequence[Case]) -> ModelInfo:
    """Describe the model that a configuration and a data set call for.

    Raises:
        ConfigError: a clip size the model cannot take, or data with nothing it can predict.
        DataError: no training case has a number to predict.
    """
    config = composed.config
    spec = composed.model
    if any(side % spec.clip.multiple for side in config.clip.size):
        raise ConfigError(
            f"clip.size={list(config.clip.size)} does not fit model {spec.name!r}: height and width must be "
            f"multiples of {spec.clip.multiple}."
        )
    provided = registry().find("model", config.model.name)
    preprocess = config.preprocess
    known = config.prepares_videos
    chosen = {"name": registry().find("preprocessor", preprocess.name).full_name} if known else {}
    rates = [float(case.fps) for case in training if case.fps]
    outputs = tuple(standardise(output, training) for output in usable_outputs(spec, offered, config.outputs))
    _check_shrinking(config.train, outputs)
    losses = {term.name for term in composed.loss_terms}
    return ModelInfo(
        name=provided.full_name,
        version=provided.version,
        config=dataclasses.asdict(config.model.config),
        outputs=outputs,
        clip=composed.input_spec,
        **{name: getattr(config.clip, name) for name in OF_CLIPS},
        overlap=config.clip.overlap,
        blends_passes=any(map(has_segments, outputs)),
        # another loss may have taught the network to use its whole map
        locates_peaks=any(task.located and losses & {task.loss, "auto"} for task in map(task_of, outputs)),
        preprocess={**chosen, **dataclasses.asdict(preprocess.config)},
        fps=(min(rates), max(rates)) if rates else (),
        weights=terms_of(composed.weights),
    )


def _check_shrinking(train: TrainConfig, outputs: Sequence[OutputSpec]) -> None:
    numbers = [label for output in outputs if task_of(output).numeric for label in output.classes]
    shares = list(train.video_shares)
    if train.shrink and not numbers:
        raise ConfigError("train.shrink=true is for numbers, and this model predicts none. Set train.shrink=false.")
    if shares and not (train.shrink and len(shares) == len(numbers) and all(0 <= share <= 1 for share in shares)):
        raise ConfigError(
            f"train.video_shares={shares} cannot be used: it needs train.shrink=true, and one value from 0 to 1 for "
            f"each number ({', '.join(numbers)})."
        )


def standardise(output: OutputSpec, cases: Sequence[Case]) -> OutputSpec:
    """Return a regression with mean and standard deviation of the training cases; any other output unchanged."""
    if not task_of(output).numeric:
        return output
    known = task_of(output).known_values(cases, output)
    if not len(known):
        raise DataError(f"No training case has a value of {output.name!r}, which the model should predict.")
    values = known.reshape(len(known), -1)
    if np.isnan(values).all(0).any():
        unknown = output.classes[int(np.isnan(values).all(0).argmax())]
        raise DataError(f"No training case has a value of {unknown!r} ({output.name}), which the model should predict.")
    spread = np.nanstd(values, 0)
    scale = tuple(float(value) if value > 0 else 1.0 for value in spread)
    return dataclasses.replace(output, center=tuple(map(float, np.nanmean(values, 0))), scale=scale)


def _mark_lesions(outputs: tuple[OutputSpec, ...], cases: Sequence[Case], train: TrainConfig) -> tuple[OutputSpec, ...]:
    """Say which classes of the masks are lesions."""
    masks, lesions = masks_of(outputs), train.lesions
    known = masks.mask_classes[1:] if masks else ()
    if lesions is None:
        lesions = find_lesion_classes(masks, cases) if masks else ()
    if unknown := [name for name in lesions if name not in known]:
        raise ConfigError(f"train.lesions: the masks have no class {unknown[0]!r}. Choose from [{','.join(known)}].")
    if train.lesion_threshold and not lesions:
        raise ConfigError("train.lesion_threshold needs lesions. Name their classes with train.lesions=[…].")
    return tuple(dataclasses.replace(each, lesions=tuple(lesions)) if each is masks else each for each in outputs)


def _check_rate(info: ModelInfo) -> None:
    """Refuse ``clip.rate`` for outputs that cannot be interpolated between frames."""
    for output in info.outputs if info.rate else ():
        if task_of(output).belongs_to == "pixel" or task_of(output).located or task_of(output).is_instant:
            raise ConfigError(
                f"clip.rate={info.rate:g} leaves frames out, but the masks, points or instants of {output.name!r} "
                "need every frame. Set clip.rate=0, or choose other outputs=[…]."
            )


def _check_patch(composed: ResolvedConfig, info: ModelInfo) -> None:
    """Refuse ``clip.patch`` if a patch would lose a label, or if the network cannot take it."""
    patch, spec = composed.config.clip.patch, composed.model
    if not patch:
        return
    setting, remedy = f"clip.patch={list(patch)}", 'Set "clip.patch=[]" to train on whole frames'
    if others := [output.name for output in without_masks(info.outputs)]:
        raise ConfigError(f"{setting} is only for masks: a patch may not show {', '.join(others)}. {remedy}.")
    if info.clip.fixed_size:
        raise ConfigError(f"{setting} does not fit model {spec.name!r}, which takes frames of one size. {remedy}.")
    if any(side % spec.clip.multiple for side in patch):
        raise ConfigError(f"{setting} does not fit model {spec.name!r}: give multiples of {spec.clip.multiple}.")


def plan_reading(composed: ResolvedConfig, info: ModelInfo, data: Data) -> tuple[ClipPlan, Preparation | None]:
    """Return how clips are made, with the streams of model and loss, and how videos are prepared first, if at all."""
    config, streams = composed.config, dict.fromkeys((*info.clip.streams, *composed.loss.streams))
    check_fans([case for cases in data.splits.values() for case in cases], config.clip.fan_crop)
    reading = dataclasses.replace(info, clip=dataclasses.replace(info.clip, streams=tuple(streams)))
    return plan_clips(reading, config.clip, data.index.cases, config.cache)


def limit_windows(clip: ClipConfig, train: TrainConfig) -> ClipConfig:
    """Return the settings under which training videos are cut. The model does not keep ``train.max_windows``."""
    if not train.max_windows:
        return clip
    return dataclasses.replace(clip, windows=min(train.max_windows, clip.windows or train.max_windows))


@collector_paused()
def epoch_items(
    composed: ResolvedConfig,
    cases: Sequence[Case],
    info: ModelInfo,
    absent: Mapping[str, int],
    omitted: frozenset[str] = frozenset(),
) -> list[ClipItem]:
    """Return the clips of an epoch, from the views that are used; ``absent`` and ``omitted`` are those of `Data`."""
    config = composed.config
    clip = limit_windows(config.clip, config.train)
    items = training_items(thin_videos(info, cases), clip, info.outputs, absent, composed.loss.unlabelled)
    items = [item for item in items if cases[item.case].case_id not in omitted]
    if config.train.max_clips_per_case:
        items = limit_clips_per_case(items, config.train.max_clips_per_case)
    if not config.study.views:
        return items
    return [item for item in items if config.study.takes(cases[item.case].view) or cases[item.case].case_id in absent]
