"""Turn the option that the planner has chosen into a `Plan`, which is applied to the settings and shown to the user.

A plan is a list of `Choice` objects. Each has a topic, a reason for the user, and the settings that it makes::

    Choice("size", "128 x 160 pixels: the videos are 480 x 640, but ...", {"clip.size": (128, 160)})

Most decisions have already been made by the option's `Schedule`. Each ``_describe_…`` function reads some of them, and
returns the choice for one topic, or None if there is nothing to choose. `build_plan` collects these choices, and
removes from them every setting that the user, the candidate or a published method has fixed.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

from medvid.formatting import counted
from medvid.planning import rules
from medvid.planning.authors import MIN_VALIDATION_PATIENTS, SpecialCandidate
from medvid.planning.budget import Schedule
from medvid.planning.layout import ALL_WINDOWS
from medvid.planning.machine import TUNING_MINUTES
from medvid.planning.options import LENGTH_SETTINGS, PlanOption, choose_from_videos, omit_fixed, stops_early
from medvid.planning.request import PlanRequest
from medvid.planning.suitable import find_foreign_settings, find_given_backbone
from medvid.settings.loss_terms import find_terms, is_sum
from medvid.settings.plan import Plan
from medvid_core.plan import Choice
from medvid_core.plugins import registry
from medvid_core.specs import Candidate, Settings

_TOPICS_LEFT_TO_METHODS = ("augmentation", "classes", "numbers", "lesions")
"""The topics on which a plan chooses nothing for a published method."""

_MAX_LR_FACTOR = 2.5
"""With a higher learning rate, even the shortest runs learn less."""

_LESION_CHOICE = Choice(
    "lesions",
    "Dice counts only frames with one, and validation patients set a threshold",
    {"metrics": ("dice-present", "auto"), "train.lesion_threshold": None},
)

_ANOMALY_LABEL_PHRASES = {
    "none": ", from normal videos alone",
    "videos": ", from labels of whole videos (multiple-instance learning)",
    "frames": ", from labels of frames",
}


def build_plan(request: PlanRequest, option: PlanOption, whole_frame_schedule: Schedule, outlook: str) -> Plan:
    """Return the settings of an option, each with its reason.

    ``whole_frame_schedule`` is the best schedule without patches, to which the reason for patches refers. ``outlook``
    is appended to the reason for the network.
    """
    schedule = option.schedule
    data = schedule.data
    candidate = schedule.candidate
    is_closed_form = schedule.has_decoder and not schedule.steps  # no gradient steps, so no loss needs class weights
    has_planned_patch = candidate.allows_patches and schedule.patch
    method = request.draft.method
    choices = [
        choose_from_videos(candidate, data.training, schedule.fixed, lacking=request.download_errors),
        option.validation,
        *_describe_clips(schedule, option.size_reason),
        _describe_patches(schedule, whole_frame_schedule) if candidate.patches or has_planned_patch else None,
        rules.exploit_stillness(data, candidate),
        _describe_augmentation(option, request.user_settings),
        None if is_closed_form else _balance_classes(request, schedule),
        _describe_steps(schedule, has_early_stopping=stops_early(request, schedule.fixed)),
        _describe_batch(schedule),
        _describe_stage(schedule) if schedule.has_temporal_stage else None,
        _describe_decoder(schedule) if schedule.has_decoder else None,
        _describe_shrinking(schedule) if rules.has_numbers(data) else None,
        _LESION_CHOICE if data.has_lesions else None,
        _describe_memory(schedule),
        *(_describe_checks(schedule) if data.test else ()),
        _describe_precision(schedule),
        *(_describe_gpu(schedule) if schedule.steps else ()),
    ]
    planned = [omit_fixed(choice, schedule.fixed, request.user_settings) for choice in choices if choice is not None]
    if method:
        method_choice = Choice("method", f"that of {method.source}", {"train.method": method.name})
        # Only the user's settings count as fixed here, so the plan names the method unless the user has.
        method_choice = omit_fixed(method_choice, request.user_settings, request.user_settings)
        planned = [method_choice, *(choice for choice in planned if choice.topic not in _TOPICS_LEFT_TO_METHODS)]
    weights = candidate.weights if request.chooses_weights else ""
    explanation = _ANOMALY_LABEL_PHRASES.get(data.anomaly_labels, "") + outlook
    network = _describe_network(request, schedule, explanation)
    return Plan((*_raise_learning_rate(request, schedule, network), *option.extra_choices, *planned), weights)


def _raise_learning_rate(request: PlanRequest, schedule: Schedule, network: Choice) -> list[Choice]:
    """Return the choice of the network and, for a short budget, a further choice with a higher learning rate.

    The candidate's rate suits a budget of `SpecialCandidate.lr_minutes`. With a quarter of that time the rate is
    doubled, and so on with the square root, up to `_MAX_LR_FACTOR`. The factor depends on the time and not on the
    steps, so that all runs of a comparison share it. Other weights, another optimiser or a training length set by the
    user keep the candidate's rate.
    """
    candidate = schedule.candidate
    usual_minutes = candidate.lr_minutes if isinstance(candidate, SpecialCandidate) else 0.0
    factor = min(_MAX_LR_FACTOR, math.sqrt(usual_minutes / (schedule.machine.minutes * schedule.machine.speed)))
    uses_candidate_weights = candidate.weights and (request.chooses_weights or request.draft.weights)
    is_recipe_changed = request.user_settings.keys() & {"optimizer.name", *LENGTH_SETTINGS} or find_given_backbone(
        request
    )
    settings = dict(network.settings)
    default_lr = settings.pop("optimizer.lr", None)
    if (
        factor <= 1
        or default_lr is None
        or is_recipe_changed
        or not uses_candidate_weights
        or find_foreign_settings(request, candidate)
    ):
        return [network]
    raised_lr = float(f"{factor * default_lr:.2g}")
    reason = f"a learning rate of {raised_lr:g} instead of {default_lr:g}, since the run is short"
    return [replace(network, settings=settings), Choice("optimiser", reason, {"optimizer.lr": raised_lr})]


def _describe_network(request: PlanRequest, schedule: Schedule, explanation: str) -> Choice:
    """Return the choice of the network, with the candidate's settings.

    The reason is normally the candidate's summary, followed by ``explanation``: what has led to this network, or would
    lead to another. If the user's weights or backbone make that summary untrue, the reason names those instead.
    """
    candidate = schedule.candidate
    implied_settings = find_foreign_settings(request, candidate)
    user_settings = request.user_settings
    user_weights = request.draft.weights
    candidate_settings = {
        key: value for key, value in candidate.settings.items() if key not in (*implied_settings, "train.batch_size")
    }
    if "schedule.warmup_steps" in user_settings:  # the two exclude each other
        candidate_settings.pop("schedule.warmup", None)
    reason = candidate.summary + explanation
    settings_by_weights = {weights.name: weights.settings for weights in request.draft.model.card.weights}
    default_settings = {**settings_by_weights.get(candidate.weights, {}), **candidate.settings}
    other_backbones = [name for key, name in find_given_backbone(request).items() if name != default_settings.get(key)]
    recipe_phrase = (
        f"with the recipe{'' if schedule.machine.timings else ' and the time estimate'} of: {candidate.summary}"
    )
    method = request.draft.method
    # The recipe is meant for pretrained weights, but the run will not start from those.
    lacks_usual_weights = not request.chooses_weights if candidate.weights else bool(method and method.network.weights)
    if (user_weights is not None and user_weights.name != candidate.weights) or other_backbones:
        name = user_weights.name if user_weights else other_backbones[0]
        reason = candidate.summary if candidate.summary.startswith(f"{name}, ") else f"{name}, {recipe_phrase}"
    elif user_weights is not None and implied_settings:  # more time or more patients would not change it
        reason = f"your trained model, {recipe_phrase}"
    elif lacks_usual_weights and not (user_weights or request.draft.weights_file):
        reason = f"random weights, {recipe_phrase}"
    metrics = {} if method else {"metrics": ("auto",)}
    return omit_fixed(Choice("network", reason, {**metrics, **candidate_settings}), user_settings, user_settings)


def _describe_clips(schedule: Schedule, size_reason: str) -> Iterator[Choice]:
    """Yield the choices of the frame size, of the clips and their sampling, and of the windows of a whole video."""
    data = schedule.data
    frames = schedule.frames
    height, width = schedule.size
    yield Choice("size", f"{height} x {width} pixels: {size_reason}", {"clip.size": schedule.size})
    reason = schedule.shape_clip(frames)[2]
    if {"clip.frames", "clip.stride"} <= schedule.fixed.keys():
        reason = "the network or your settings fix them"
    sampling: Settings = {"clip.sampling": "random", "clip.per_case": schedule.per_case}
    if schedule.has_fixed_clips:
        sampling = {"clip.sampling": "all"}
    elif data.still_share:  # the data mix videos with still images
        sampling = {**sampling, "clip.per_still": 1}
        if "clip.per_still" not in schedule.fixed:
            reason += f". A video counts as much as {counted(schedule.per_case, 'still')}"
    settings = {"clip.frames": frames, "clip.stride": schedule.stride, **sampling}
    if schedule.overlap is not None:
        settings["clip.overlap"] = schedule.overlap
    yield Choice("clips", f"{counted(frames, 'frame')} at stride {schedule.stride}: {reason}", settings)
    if data.level == "clip":
        yield _describe_windows(schedule)


def _describe_windows(schedule: Schedule) -> Choice:
    """Cover each video with windows. A lack of time limits only those that training reads."""
    longest = max(schedule.data.longest, schedule.data.length)
    num_windows = math.ceil(longest / (schedule.frames * schedule.stride))
    settings = {"clip.windows": ALL_WINDOWS}
    reason = f"windows cover each video: the longest ({longest:,} frames) takes {num_windows}"
    if num_windows > 1:
        reason += ". Their answers are averaged, so a finding in only one window has little weight"
    if schedule.max_windows < num_windows:
        settings["train.max_windows"] = schedule.max_windows
        reason += f". Training has time for {counted(schedule.max_windows, 'window')} of each video"
    return Choice("scoring", reason, settings)


def _describe_patches(schedule: Schedule, whole_frame_schedule: Schedule) -> Choice:
    """Explain why training uses patches: to keep the masks' detail, or because the structures are small."""
    output_size = " x ".join(
        str(side // whole_frame_schedule.candidate.output_stride) for side in whole_frame_schedule.size
    )
    dice = whole_frame_schedule.dice_ceiling
    reason = f"on whole frames, the output would be {output_size}, where the masks keep a Dice of {dice:.2f}"
    if not schedule.candidate.patches:
        reason = "the structures fill little of the picture"
    elif rules.is_for_detail(whole_frame_schedule.candidate):  # no network for whole frames was eligible
        reason = "this network is made for patches"
    size = " x ".join(map(str, schedule.patch))
    return Choice(
        "patches", f"{size} pixels in training, and whole frames afterwards: {reason}", {"clip.patch": schedule.patch}
    )


def _describe_augmentation(option: PlanOption, user_settings: Settings) -> Choice:
    if "augment.preset" in user_settings:  # it sets all other keys
        return Choice("augmentation", "augment.preset as set by you")
    schedule = option.schedule
    candidate = replace(schedule.candidate, settings=schedule.fixed)
    return rules.choose_augmentation(schedule.data, candidate, option.patients, schedule.frozen, schedule.variants)


def _balance_classes(request: PlanRequest, schedule: Schedule) -> Choice | None:
    """Counter class imbalance: oversample rare classes if clips are sampled at random, or else weight the loss."""
    is_random = not schedule.has_fixed_clips and schedule.fixed.get("clip.sampling", "random") == "random"
    if is_random and (choice := rules.sample_rare_classes(schedule.data)):
        return choice
    return rules.choose_class_weights(schedule.data) if _weighs_classes(request, schedule.candidate) else None


def _weighs_classes(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the plan may set ``loss.class_weights``.

    The loss that the plan would use must have a term that takes them. If the user has named a loss, it must be a sum
    that includes that term.
    """
    planned_terms = find_terms(registry(), candidate.settings.get("loss") or request.draft.inherited_loss)
    weighted_term = next((term for term in planned_terms if "class_weights" in term.settings), None)
    if weighted_term is None or "loss.name" not in request.user_settings:
        return weighted_term is not None
    user_terms = request.draft.loss_terms
    return is_sum(user_terms) and any(map(weighted_term.is_same_as, user_terms))


def _describe_steps(schedule: Schedule, has_early_stopping: bool) -> Choice:
    """Choose the length of training. Early stopping counts evaluations, so with it there is one in each epoch."""
    machine = schedule.machine
    epochs = schedule.epochs
    steps = schedule.steps
    val_patients = min(schedule.val * schedule.data.patients, schedule.read_fractions["val"] * schedule.data.videos)
    if has_early_stopping:
        evaluate_every = 1
    elif round(val_patients) < MIN_VALIDATION_PATIENTS:  # too few to select a checkpoint, so the last weights are kept
        evaluate_every = epochs
    else:
        evaluate_every = math.ceil(epochs / max(1, schedule.validations))
    settings = {
        "train.batch_size": schedule.batch_size,
        "train.epochs": epochs,
        "train.evaluate_every": evaluate_every,
    }
    ends_at_fixed_step = steps == schedule.fixed.get("train.max_steps")
    if steps < epochs * schedule.epoch_steps and not ends_at_fixed_step:
        settings["train.max_steps"] = steps
    hardware = counted(machine.cores, "core") if machine.device == "cpu" else counted(machine.processes, "GPU")
    limit = f"the budget is train.minutes={machine.minutes:g}"
    if not steps:
        length = "no training steps"
        cause = limit
    elif ends_at_fixed_step:
        length = f"{counted(steps, 'step')} of {counted(schedule.batch_size, 'clip')}"
        cause = "train.max_steps is set"
    else:
        length = f"{counted(epochs, 'epoch')}, about {steps:,} steps of {counted(schedule.batch_size, 'clip')}"
        is_limited_by_budget = schedule.affordable_steps < schedule.useful_steps
        cause = limit if is_limited_by_budget else f"a plan sets no more epochs than these, although {limit}"
    reason = f"{length}, about {max(1, schedule.minutes):.0f} min in all on {hardware}: {cause}"
    return Choice("schedule", reason, settings)


def _describe_stage(schedule: Schedule) -> Choice:
    stage = schedule.stage
    reason = (
        f"the temporal stage learns last, in {counted(stage.steps, 'step')} on up to {counted(stage.clips, 'clip')} "
        f"with random disturbances: that takes about {stage.seconds:.0f} s"
    )
    return Choice("stage", reason, {"train.temporal_steps": stage.steps, "train.temporal_clips": stage.clips})


def _describe_decoder(schedule: Schedule) -> Choice:
    steps = schedule.decoder.steps
    reason = (
        "a Markov chain learns the order and the length of the classes. Mamba learns from whole recordings in "
        f"{counted(steps, 'step')}, and is kept if it is at least as good on patients who are left out"
    )
    return Choice("decoder", reason, {"train.temporal_steps": steps})


def _describe_shrinking(schedule: Schedule) -> Choice:
    """Turn on the shrinkage of regression outputs towards a baseline; see `medvid.fitting.shrinkage`."""
    start = "the best model of the earlier values" if schedule.data.visit_length else "the mean of the training cases"
    reason = f"answers start from {start}, and the videos add what they prove on patients who are left out"
    return Choice("numbers", reason, {"train.shrink": True})


def _describe_memory(schedule: Schedule) -> Choice | None:
    """Use gradient accumulation if the whole batch would not fit into the device's memory."""
    if schedule.accumulate == 1 or not schedule.steps:
        return None
    reason = (
        f"a batch is computed in {schedule.accumulate} parts: whole, it would take about "
        f"{schedule.estimate_memory_gb(1):.1f} GB of the {schedule.machine.memory_gb:.1f} GB that the plan counts on"
    )
    return Choice("memory", reason, {"train.accumulate": schedule.accumulate})


def _describe_batch(schedule: Schedule) -> Choice | None:
    """Explain why the GPU's timings have led to another batch size than the default."""
    default_schedule = replace(schedule, batch_factor=1.0)
    if default_schedule.batch_size == schedule.batch_size:
        return None
    gain = (
        "leaves time for more steps"
        if schedule.batch_size < default_schedule.batch_size
        else "costs this GPU little more"
    )
    reason = (
        f"{counted(schedule.batch_size, 'clip')} instead of {default_schedule.batch_size}, which {gain}: a step takes "
        f"{1000 * schedule.step_s:.0f} ms instead of {1000 * default_schedule.step_s:.0f}"
    )
    return Choice("batch", reason)


def _describe_precision(schedule: Schedule) -> Choice | None:
    """Choose bfloat16 for the kinds of work that the benchmark has found faster in it."""
    gains = {}
    if schedule.training_speedup > 1 and schedule.steps:
        gains["train.precision"] = f"training steps {schedule.training_speedup:.1f} times as fast"
    if schedule.encoding_speedup > 1:
        gains["train.feature_precision"] = (
            f"the features of training videos {schedule.encoding_speedup:.1f} times as fast"
        )
    reason = f"bf16 makes {' and '.join(gains.values())} here; scores are computed in float32"
    # On a GPU, `_describe_gpu` makes the choice with the topic "precision", and this one concerns only the features.
    topic = "precision" if schedule.machine.device == "cpu" else "features"
    return Choice(topic, reason, dict.fromkeys(gains, "bf16")) if gains else None


def _describe_gpu(schedule: Schedule) -> Iterator[Choice]:
    """Choose the precision and the kernels of a GPU's training steps."""
    machine = schedule.machine
    if machine.precision == "bf16":
        yield Choice("precision", "bf16 in training steps: this GPU has it", {"train.precision": "bf16"})
    elif machine.precision == "fp16":
        yield Choice("precision", "fp16 in training steps: this GPU lacks bf16", {"train.precision": "fp16"})
    elif machine.half_problem:
        yield Choice("precision", f"float32, since a trial has failed in half precision: {machine.half_problem}")
    elif machine.fp16:
        yield Choice("precision", "float32: this GPU lacks bf16, and was slower in fp16")
    is_set_short = schedule.fixed.keys() & LENGTH_SETTINGS and schedule.minutes < TUNING_MINUTES
    if machine.tunes_cudnn and not is_set_short:
        reason = "cuDNN times its kernels first: the run is long enough to repay that"
        yield Choice("kernels", reason, {"train.cudnn_benchmark": True})


def _describe_checks(schedule: Schedule) -> Iterator[Choice]:
    """Choose how many test cases get the single-frame ablation and the robustness check, within the budget."""
    too_slow = "that would take too much of the budget"
    if schedule.sees_other_frames and not (schedule.has_decoder and schedule.candidate.encoder_cost):
        count = schedule.single_frame_cases
        cases_phrase = "the test cases" if count >= schedule.test_videos else f"{count} test cases"
        reason = (
            f"{cases_phrase} are also scored with each frame alone, to show whether the model relies on other frames"
        )
        reason = reason if count else f"no case is scored with each frame alone: {too_slow}"
        yield Choice("time", reason, {"evaluate.frames_alone": count})
    count = schedule.changed_cases
    reason = f"other scanners are imitated on {counted(count, 'test case')}, to show where the model breaks"
    reason = reason if count else f"no case is scored as if from another scanner: {too_slow}"
    yield Choice("changes", reason, {"evaluate.changed_cases": count})
