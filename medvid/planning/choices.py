"""Turn the option that the planner has chosen into a `Plan`, which is applied to the settings and shown to the user.

A plan is a list of `Choice` objects. Each has a topic, a reason for the user, and the settings that it makes::

    Choice("size", "128 x 160 pixels: the videos are 480 x 640, but ...", {"clip.size": (128, 160)})

The *option* is a candidate network that has been fitted to the data and the machine, and its `Schedule` holds the
numbers: sizes, steps and times. The *request* holds what the user has asked for. A *window* is a clip on which a video
is scored. ``schedule.fixed`` are the settings that the user, the candidate or a published method has already made.

There is one ``_plan_…`` function for each topic. It turns the schedule's numbers into settings and a reason, and
returns None if the topic does not apply. `build_plan` collects the choices, and removes the fixed settings from them.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

from medvid.formatting import counted
from medvid.planning import rules
from medvid.planning.augmentation import choose_augmentation
from medvid.planning.authors import MIN_VALIDATION_PATIENTS
from medvid.planning.budget import Schedule
from medvid.planning.layout import ALL_WINDOWS
from medvid.planning.machine import TUNING_MINUTES
from medvid.planning.network_choice import list_network_choices
from medvid.planning.options import LENGTH_SETTINGS, PlanOption, choose_from_videos, omit_fixed, stops_early
from medvid.planning.request import PlanRequest
from medvid.settings.loss_terms import find_terms, is_sum
from medvid.settings.plan import Plan
from medvid_core.plan import Choice
from medvid_core.plugins import registry
from medvid_core.specs import Candidate, Settings

_TOPICS_LEFT_TO_METHODS = ("augmentation", "classes", "numbers", "lesions")
"""The topics on which a plan chooses nothing for a published method."""

_TOO_SLOW = "that would take too much of the budget"

_LESION_CHOICE = Choice(
    "lesions",
    "Dice is computed only on frames with a lesion, and any validation cases set the detection threshold",
    {"metrics": ("dice-present", "auto"), "train.lesion_threshold": None},
)


def build_plan(request: PlanRequest, option: PlanOption, whole_frame_schedule: Schedule, network_remark: str) -> Plan:
    """Return the settings of an option, each with its reason.

    ``whole_frame_schedule`` is the best schedule without patches, to which the reason for patches refers.
    ``network_remark`` is appended to the reason for the network.
    """
    schedule = option.schedule
    choices = [
        omit_fixed(choice, schedule.fixed, request.user_settings)
        for choice in _list_choices(request, option, whole_frame_schedule)
        if choice is not None
    ]
    method = request.draft.method  # a published training recipe, if the run follows one
    if method:
        method_choice = Choice("method", f"the run follows {method.source}", {"train.method": method.name})
        # Only the user's settings count as fixed here, so the plan names the method unless the user has.
        method_choice = omit_fixed(method_choice, fixed=request.user_settings, user_settings=request.user_settings)
        choices = [method_choice, *(choice for choice in choices if choice.topic not in _TOPICS_LEFT_TO_METHODS)]
    network_choices = list_network_choices(request, schedule, network_remark)
    weights = schedule.candidate.weights if request.chooses_weights else ""
    return Plan((*network_choices, *option.extra_choices, *choices), weights)


def _list_choices(request: PlanRequest, option: PlanOption, whole_frame_schedule: Schedule) -> Iterator[Choice | None]:
    """Yield the choices that follow that of the network, in the order in which they are shown."""
    schedule = option.schedule
    data = schedule.data
    candidate = schedule.candidate

    # The network's input. A candidate may first inspect the training videos, and derive settings from them.
    yield choose_from_videos(candidate, data.training_cases, schedule.fixed, lacking=request.download_errors)
    yield option.validation
    height, width = schedule.size
    yield Choice("size", f"{height} x {width} pixels: {option.size_reason}", {"clip.size": schedule.size})
    yield _plan_clips(schedule)
    if data.level == "clip":  # each video has one label
        yield _plan_windows(schedule)
    trains_on_patches = candidate.patches or (candidate.allows_patches and schedule.patch)
    if trains_on_patches:
        yield _plan_patches(schedule, whole_frame_schedule)
    yield rules.exploit_stillness(data, candidate)  # for structures that do not move
    yield _plan_augmentation(option, request.user_settings)

    # Training.
    is_closed_form = schedule.has_decoder and not schedule.steps  # no gradient steps, so no loss needs class weights
    if not is_closed_form:
        yield _plan_class_balance(request, schedule)
    yield _plan_steps(schedule, has_early_stopping=stops_early(request, schedule.fixed))
    yield _plan_batch(schedule)

    # What is fitted after training.
    if schedule.has_temporal_stage:
        yield _plan_stage_training(schedule)
    if schedule.has_decoder:
        yield _plan_decoder_training(schedule)
    if rules.has_numbers(data):  # regression targets
        yield _plan_shrinking(schedule)
    if data.has_lesions:
        yield _LESION_CHOICE

    # What depends on the machine.
    yield _plan_memory(schedule)
    if data.test_fraction:
        yield _plan_single_frame_ablation(schedule)
        yield _plan_robustness_check(schedule)
    yield _plan_precision(schedule)
    if schedule.steps:
        yield _plan_gpu_precision(schedule)
        yield _plan_cudnn_tuning(schedule)


def _plan_clips(schedule: Schedule) -> Choice:
    """Choose the length, the stride and the sampling of the clips."""
    settings: dict[str, object] = {"clip.frames": schedule.frames, "clip.stride": schedule.stride}
    _, _, reason = schedule.shape_clip(schedule.frames)
    if {"clip.frames", "clip.stride"} <= schedule.fixed.keys():
        reason = "the network or your settings fix both numbers"

    if schedule.has_fixed_clips:  # every epoch sees the same clips, whose features are cached
        settings["clip.sampling"] = "all"
    else:
        settings |= {"clip.sampling": "random", "clip.per_case": schedule.clips_per_case}
        mixes_videos_and_stills = bool(schedule.data.still_fraction)
        if mixes_videos_and_stills:
            settings["clip.per_still"] = 1
            if "clip.per_still" not in schedule.fixed:
                still_images = counted(schedule.clips_per_case, "still image")
                reason += f". In each epoch, a video counts as much as {still_images}"
    if schedule.overlap is not None:
        settings["clip.overlap"] = schedule.overlap
    return Choice("clips", f"{counted(schedule.frames, 'frame')} at stride {schedule.stride}: {reason}", settings)


def _plan_windows(schedule: Schedule) -> Choice:
    """Cover each video with windows. A lack of time limits only those that training reads."""
    longest = max(schedule.data.longest, schedule.data.length)
    num_windows = math.ceil(longest / (schedule.frames * schedule.stride))
    settings = {"clip.windows": ALL_WINDOWS}
    reason = f"windows cover each video: the longest ({longest:,} frames) takes {num_windows}"
    if num_windows > 1:
        reason += ". Their predictions are averaged, so a finding in only one window has little weight"
    if schedule.max_windows < num_windows:
        settings["train.max_windows"] = schedule.max_windows
        reason += f". Training has time for {counted(schedule.max_windows, 'window')} of each video"
    return Choice("scoring", reason, settings)


def _plan_patches(schedule: Schedule, whole_frame_schedule: Schedule) -> Choice:
    """Explain why training uses patches: to keep the masks' detail, or because the structures are small."""
    if not schedule.candidate.patches:
        reason = "the structures fill only a small part of the image"
    elif rules.is_for_detail(whole_frame_schedule.candidate):  # no network for whole frames was eligible
        reason = "this network is made for patches"
    else:
        output_stride = whole_frame_schedule.candidate.output_stride
        output_size = " x ".join(str(side // output_stride) for side in whole_frame_schedule.size)
        dice = whole_frame_schedule.dice_ceiling
        reason = f"on whole frames, the output would be {output_size}, which limits the Dice to {dice:.2f}"
    size = " x ".join(map(str, schedule.patch))
    return Choice(
        "patches", f"{size} pixels in training, and whole frames afterwards: {reason}", {"clip.patch": schedule.patch}
    )


def _plan_augmentation(option: PlanOption, user_settings: Settings) -> Choice:
    if "augment.preset" in user_settings:  # it sets all other keys
        return Choice("augmentation", "augment.preset as set by you")
    schedule = option.schedule
    candidate = replace(schedule.candidate, settings=schedule.fixed)
    return choose_augmentation(
        schedule.data,
        candidate,
        option.num_training_patients,
        is_cached=schedule.frozen,
        variants=schedule.num_variants,
    )


def _plan_class_balance(request: PlanRequest, schedule: Schedule) -> Choice | None:
    """Counter class imbalance: oversample rare classes if clips are sampled at random, or else weight the loss."""
    is_random = not schedule.has_fixed_clips and schedule.fixed.get("clip.sampling", "random") == "random"
    oversampling = rules.sample_rare_classes(schedule.data) if is_random else None
    if oversampling:
        return oversampling
    if _may_set_class_weights(request, schedule.candidate):
        return rules.choose_class_weights(schedule.data)
    return None


def _may_set_class_weights(request: PlanRequest, candidate: Candidate) -> bool:
    """Whether the plan may set ``loss.class_weights``.

    The loss that the plan would use must have a term that takes class weights, such as the cross-entropy. If the user
    has named another loss, that must be a sum of terms which includes the same term.
    """
    planned_terms = find_terms(registry(), candidate.settings.get("loss") or request.draft.inherited_loss)
    weighted_term = next((term for term in planned_terms if "class_weights" in term.settings), None)
    if weighted_term is None:
        return False
    if "loss.name" not in request.user_settings:
        return True
    user_terms = request.draft.loss_terms
    return is_sum(user_terms) and any(map(weighted_term.is_same_as, user_terms))


def _plan_steps(schedule: Schedule, has_early_stopping: bool) -> Choice:
    """Choose the length of training. Early stopping counts evaluations, so with it there is one in each epoch."""
    epochs = schedule.epochs
    steps = schedule.steps
    settings = {
        "train.batch_size": schedule.batch_size,
        "train.epochs": epochs,
        "train.evaluate_every": 1 if has_early_stopping else _choose_validation_interval(schedule),
    }
    ends_at_fixed_step = steps == schedule.fixed.get("train.max_steps")
    if steps < epochs * schedule.epoch_steps and not ends_at_fixed_step:
        settings["train.max_steps"] = steps
    return Choice("schedule", _explain_training_length(schedule, ends_at_fixed_step), settings)


def _choose_validation_interval(schedule: Schedule) -> int:
    """Return the number of epochs between two validations."""
    data = schedule.data
    num_val_patients = min(schedule.val_fraction * data.patients, schedule.read_fractions["val"] * data.videos)
    if round(num_val_patients) < MIN_VALIDATION_PATIENTS:  # too few to select a checkpoint, so the last one is kept
        return schedule.epochs
    return math.ceil(schedule.epochs / max(1, schedule.num_validations))


def _explain_training_length(schedule: Schedule, ends_at_fixed_step: bool) -> str:
    machine = schedule.machine
    steps = schedule.steps
    hardware = counted(machine.cores, "core") if machine.device == "cpu" else counted(machine.processes, "GPU")
    batch = counted(schedule.batch_size, "clip")
    budget = f"the budget is train.minutes={machine.minutes:g}"
    if not steps:
        length = "no training steps"
        cause = budget
    elif ends_at_fixed_step:
        length = f"{counted(steps, 'step')} of {batch}"
        cause = "train.max_steps is set"
    else:
        length = f"{counted(schedule.epochs, 'epoch')}, about {steps:,} steps of {batch}"
        is_limited_by_budget = schedule.affordable_steps < schedule.useful_steps
        cause = budget if is_limited_by_budget else f"this is the most that a plan chooses, although {budget}"
    return f"{length}, about {max(1, schedule.minutes):.0f} min in all on {hardware}: {cause}"


def _plan_stage_training(schedule: Schedule) -> Choice:
    """Choose how long the temporal stage is trained, which refines the network's outputs over time."""
    stage = schedule.stage
    reason = (
        f"the temporal stage is trained after the network, for {counted(stage.steps, 'step')} on up to "
        f"{counted(stage.clips, 'clip')} with random perturbations: that takes about {stage.seconds:.0f} s"
    )
    return Choice("stage", reason, {"train.temporal_steps": stage.steps, "train.temporal_clips": stage.clips})


def _plan_decoder_training(schedule: Schedule) -> Choice:
    """Choose how long the decoder is trained, which labels the frames of a whole recording together."""
    steps = schedule.decoder.steps
    reason = (
        "a Markov chain models the order and the duration of the classes. Mamba is trained on whole recordings for "
        f"{counted(steps, 'step')}, and is kept if it is at least as good on held-out patients"
    )
    return Choice("decoder", reason, {"train.temporal_steps": steps})


def _plan_shrinking(schedule: Schedule) -> Choice:
    """Turn on the shrinkage of regression outputs towards a baseline; see `medvid.fitting.shrinkage`."""
    is_forecast = bool(schedule.data.visit_length)
    baseline = "the best model of the earlier values" if is_forecast else "the mean of the training cases"
    reason = f"predictions are shrunk towards {baseline}, except as far as the videos improve them on held-out patients"
    return Choice("numbers", reason, {"train.shrink": True})


def _plan_memory(schedule: Schedule) -> Choice | None:
    """Use gradient accumulation if the whole batch would not fit into the device's memory."""
    if schedule.accumulate == 1 or not schedule.steps:
        return None
    reason = (
        f"each batch is split into {schedule.accumulate} micro-batches: at once, it would need about "
        f"{schedule.estimate_memory_gb(accumulate=1):.1f} GB of the {schedule.machine.memory_gb:.1f} GB that it may use"
    )
    return Choice("memory", reason, {"train.accumulate": schedule.accumulate})


def _plan_batch(schedule: Schedule) -> Choice | None:
    """Explain why the GPU's timings have led to another batch size than the default."""
    default_schedule = replace(schedule, batch_factor=1.0)
    if default_schedule.batch_size == schedule.batch_size:
        return None
    is_smaller = schedule.batch_size < default_schedule.batch_size
    gain = "leaves time for more steps" if is_smaller else "costs this GPU little more"
    reason = (
        f"{counted(schedule.batch_size, 'clip')} instead of {default_schedule.batch_size}, which {gain}: a step takes "
        f"{1000 * schedule.step_s:.0f} ms instead of {1000 * default_schedule.step_s:.0f}"
    )
    return Choice("batch", reason)


def _plan_precision(schedule: Schedule) -> Choice | None:
    """Choose bfloat16 for the kinds of work that the benchmark has found faster in it."""
    gains_by_setting = {}
    if schedule.training_speedup > 1 and schedule.steps:
        gains_by_setting["train.precision"] = f"training steps {schedule.training_speedup:.1f} times as fast"
    if schedule.encoding_speedup > 1:
        gains_by_setting["train.feature_precision"] = (
            f"the features of training videos {schedule.encoding_speedup:.1f} times as fast"
        )
    if not gains_by_setting:
        return None
    reason = f"bf16 makes {' and '.join(gains_by_setting.values())} here; scores are computed in float32"
    # On a GPU, the topic "precision" belongs to `_plan_gpu_precision`, and this choice concerns only the features.
    topic = "precision" if schedule.machine.device == "cpu" else "features"
    return Choice(topic, reason, dict.fromkeys(gains_by_setting, "bf16"))


def _plan_gpu_precision(schedule: Schedule) -> Choice | None:
    """Choose half precision for a GPU's training steps, or explain why they stay in float32."""
    machine = schedule.machine
    if machine.precision == "bf16":
        return Choice("precision", "bf16 in training steps: this GPU supports it", {"train.precision": "bf16"})
    if machine.precision == "fp16":
        return Choice("precision", "fp16 in training steps: this GPU lacks bf16", {"train.precision": "fp16"})
    if machine.half_precision_error:
        reason = f"float32, since a benchmark has failed in half precision: {machine.half_precision_error}"
        return Choice("precision", reason)
    if machine.fp16:  # it is supported, but was not chosen
        return Choice("precision", "float32: this GPU lacks bf16, and was slower in fp16")
    return None


def _plan_cudnn_tuning(schedule: Schedule) -> Choice | None:
    """Turn on cuDNN's autotuner if the budget is long, unless fixed settings make the run itself short."""
    has_fixed_length = bool(schedule.fixed.keys() & LENGTH_SETTINGS)
    is_short_run = has_fixed_length and schedule.minutes < TUNING_MINUTES
    if is_short_run or not schedule.machine.tunes_cudnn:
        return None
    reason = "cuDNN benchmarks its kernels first: the run is long enough for that to pay off"
    return Choice("kernels", reason, {"train.cudnn_benchmark": True})


def _plan_single_frame_ablation(schedule: Schedule) -> Choice | None:
    """Choose how many test cases are also scored with each frame alone, within the budget."""
    has_linear_probe = schedule.has_decoder and schedule.has_frozen_encoder  # it already scores single frames
    if has_linear_probe or not schedule.sees_other_frames:
        return None
    num_cases = schedule.num_single_frame_cases
    if num_cases:
        cases = "the test cases" if num_cases >= schedule.test_videos else f"{num_cases} test cases"
        reason = f"{cases} are also scored with each frame alone, to show whether the model relies on other frames"
    else:
        reason = f"no case is scored with each frame alone: {_TOO_SLOW}"
    return Choice("time", reason, {"evaluate.frames_alone": num_cases})


def _plan_robustness_check(schedule: Schedule) -> Choice:
    """Choose how many test cases are also scored under perturbations, within the budget."""
    num_cases = schedule.num_perturbed_cases
    if num_cases:
        cases = counted(num_cases, "test case")
        reason = f"robustness is tested on {cases}, with perturbations that imitate other scanners"
    else:
        reason = f"robustness to image perturbations is not tested: {_TOO_SLOW}"
    return Choice("changes", reason, {"evaluate.changed_cases": num_cases})
