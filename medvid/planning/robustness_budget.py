"""Budget the checks of a trained model, and the work that makes it robust.

    single-frame ablation    test videos are scored with each frame shown alone, to see whether other frames matter
    robustness check         test videos are scored under perturbations that imitate other scanners
    variants                 augmented copies of the training clips are encoded by a frozen encoder, and cached
    appearance fitting       rotated and perturbed clips are segmented after training

A ``count_…`` function says how many cases or variants the budget allows, and an ``estimate_…_s`` function how many
seconds one takes. Of ``workload.costs``, ``forward_s`` and ``reading_s`` are per window (a clip on which a video is
scored), and ``encoding_s`` and ``preparing_s`` per frame. ``data.level`` is what a label belongs to: a ``pixel``, a
``frame``, or a ``clip`` (the whole video).
"""

from medvid.fitting.quality_estimator import MAX_PERTURBED_CLIPS, MAX_REORIENTED_CLIPS
from medvid.planning.allowances import count_allowed
from medvid.planning.declared_costs import FRAME_S
from medvid.planning.rules import is_for_detail
from medvid.planning.workload import Workload
from medvid.prediction.adapting.orientation import TURNS

SINGLE_FRAMES_PER_VIDEO = 8
"""The number of frames that the ablation scores of a video with a single label."""

_SCORINGS_PER_PERTURBED_CASE = 11
"""How often a test case is scored in the robustness check, which perturbs it to imitate other scanners."""


def count_single_frame_cases(workload: Workload) -> int:
    """Return the number of test cases in the single-frame ablation: as many as its fraction of the budget allows."""
    has_linear_probe = workload.has_decoder and workload.has_frozen_encoder  # it scores single frames at no cost
    if has_linear_probe or not workload.sees_other_frames or not workload.data.test_fraction:
        return 0
    count = count_allowed(workload, "evaluate.frames_alone", estimate_single_frame_case_s(workload))
    if count <= 1 and "evaluate.frames_alone" not in workload.fixed:  # the plan makes no ablation of only one case
        return 0
    return count


def estimate_single_frame_case_s(workload: Workload) -> float:
    """Return the seconds to score one video with each frame shown alone."""
    costs = workload.costs
    if workload.data.level == "clip":  # a video with one label is scored on only a few of its frames
        network_s = costs["forward_s"] / workload.frames + costs["encoding_s"]
        return SINGLE_FRAMES_PER_VIDEO * (network_s + FRAME_S) + workload.windows * costs["reading_s"]
    has_cache = workload.machine.device == "cpu" and workload.fixed.get("train.cache_gb") != 0
    if workload.frames == 1 and has_cache:  # the test has already cached the network's outputs
        saved_s = workload.mean_windows["test"] * costs["forward_s"] / workload.machine.processes
        return workload.video_scoring_s - saved_s
    return workload.video_scoring_s + workload.window_encoding_s + FRAME_S * workload.data.mean_length


def count_perturbed_cases(workload: Workload) -> int:
    """Return the number of test cases in the robustness check, which scores them under perturbations.

    Even if the allowance suffices for none, one case is checked, unless it would take over a tenth of the budget.
    """
    case_s = estimate_perturbed_case_s(workload)
    count = count_allowed(workload, "evaluate.changed_cases", case_s)
    is_one_case_tolerable = case_s <= workload.budget_s / 10
    if is_one_case_tolerable and "evaluate.changed_cases" not in workload.fixed:
        count = max(1, count)
    return min(count, workload.test_videos)


def estimate_perturbed_case_s(workload: Workload) -> float:
    """Return the seconds to score one video under all perturbations, whose frames and features are not cached."""
    window_s = workload.window_encoding_s + 2 * workload.costs["reading_s"]
    preparing_s = workload.costs["preparing_s"] * workload.data.mean_length
    # The main process scores these videos alone, so the time is not divided among the processes.
    scoring_s = workload.video_scoring_s * workload.machine.processes
    return _SCORINGS_PER_PERTURBED_CASE * (scoring_s + workload.windows * window_s + preparing_s)


def count_variants(workload: Workload) -> int:
    """Return the number of augmented copies of each training clip whose features are cached (``augment.variants``).

    A frozen encoder runs only once on each clip, so these copies are the only augmentation that it sees.
    """
    # Variants are planned only for masks and points, and not at high resolution. Random clips do not repeat.
    can_vary = workload.frozen and workload.data.level == "pixel" and not is_for_detail(workload.candidate)
    if not can_vary or workload.fixed.get("clip.sampling") == "random":
        return 0
    return count_allowed(workload, "augment.variants", estimate_variant_s(workload), spent_s=workload.encoding_s)


def estimate_variant_s(workload: Workload) -> float:
    """Return the seconds to encode one augmented variant of all training clips."""
    num_clips = workload.epoch_steps * workload.batch_size
    return num_clips * workload.window_encoding_s / workload.encoding_speedup / workload.machine.processes


def estimate_appearance_fitting_s(workload: Workload) -> float:
    """Return the seconds for `medvid.fitting.quality_estimator` to segment rotated and perturbed clips.

    The features of such clips are not cached, so a frozen encoder has to run on each.
    """
    if workload.data.level != "pixel":
        return 0.0
    clip_s = workload.costs["forward_s"] + workload.window_encoding_s
    # Ultrasound sectors show which way is up, so only their mirror image is tried.
    num_orientations = 1 if workload.data.shows_sectors else len(TURNS)
    num_rotated_clips = min(MAX_REORIENTED_CLIPS, workload.training_videos) * num_orientations
    # Perturbed clips come from the validation split, and may take up to a twentieth of the budget.
    perturbed_s = min(MAX_PERTURBED_CLIPS * clip_s, workload.budget_s / 20) if workload.val_fraction else 0.0
    return num_rotated_clips * clip_s + perturbed_s
