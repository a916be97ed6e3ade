"""Notes on the weights, the loss and the training cases of a new or a resumed run.

Each check returns its notes, or an empty list. A note is a plain string, or a `Remark`, which also says how prominently
it is shown. ``session.composed`` is the resolved configuration: its ``origins`` say who has set each setting, and its
``plan`` holds the settings that ``preset=auto`` has chosen to fit a time budget.
"""

import math
from dataclasses import asdict, replace

from torch import nn

from medvid.cohort.lineage import Lineage
from medvid.cohort.notes import collect_case_notes
from medvid.cohort.split_data import require_abnormal_cases
from medvid.cohort.training_clips import restrict_mirroring
from medvid.fitting.session import Session
from medvid.media.formats import collect_format_notes
from medvid.own.specs import is_custom_name
from medvid.prediction.capabilities import detect_capabilities
from medvid.settings.origins import COMMAND_LINE
from medvid.training.advice.on_leakage import describe_test_leakage
from medvid.training.epoch import have_targets
from medvid.training.pretrained.frozen import find_frozen_parameters
from medvid_core.data.sampling import RankBatchSampler, count_steps_per_epoch
from medvid_core.errors import join_truncated
from medvid_core.losses.base import ChecksTraining
from medvid_core.optional_methods import find_optional_methods
from medvid_core.remarks import Note, Remark
from medvid_core.specs import Settings, Weights

MIN_TOTAL_STEPS = 100
"""Shorter runs get a warning: even on their phantoms, the small presets take 140 to 470 steps to learn anything."""


def list_training_notes(session: Session) -> list[Note]:
    """Return notes on this training, whether new or resumed.

    Raises:
        MedvidError: the loss cannot learn from these cases.
    """
    is_new = not session.is_resumed
    is_from_scratch = is_new and session.composed.weights_file is None
    notes: list[Note] = []
    if is_from_scratch and not is_custom_name(session.info.name):
        notes += _explain_random_start(session)
        notes += _warn_if_frozen_at_random(session.network)
    if is_new:
        notes += _describe_unusable_cases(session)
    notes += _describe_unannotated_cases(session)
    notes += _describe_lesion_classes(session)
    notes += _describe_disabled_mirroring(session)
    notes += _check_loss_on_cases(session)
    if is_from_scratch:
        notes += _warn_if_too_few_steps(session.batches, session.config.train.max_steps)
    notes += _describe_conversions(session)
    notes += collect_format_notes(session.data.index.cases, session.info.black_out)
    if is_new:
        lineage = Lineage.from_run_inputs(session.composed.weights_file, session.config.data_root)
        notes += describe_test_leakage(session, lineage)
    if session.reported_split != "test":  # this includes a resumed run whose test cases have gone missing
        notes.append(
            f"There are no test cases: the result is that of the {session.reported_split} cases, and too optimistic."
        )
    return notes


def _explain_random_start(session: Session) -> list[str]:
    """Return a note on random initialisation if published weights would fit, or if the user's settings exclude them.

    Published weights fit a network only if certain ``model.…`` settings, such as its size, have the right values.
    """
    resolved = session.composed
    is_reduced_size = resolved.config.preset in ("tiny", "small")  # these sizes fit no published weights
    if session.info.weights or is_reduced_size:
        return []
    model_settings = {f"model.{name}": value for name, value in asdict(resolved.config.model.config).items()}
    published = resolved.model.card.weights
    constrained_keys = sorted(key for key in model_settings if any(key in weights.settings for weights in published))
    user_keys = [key for key in constrained_keys if resolved.origins.get(key) == COMMAND_LINE]
    if resolved.plan and not user_keys:  # the plan gives its own reason
        return []
    for weights in published:
        if _fits_network(weights, model_settings):
            return [f"The network starts from random weights. For published ones, use --weights {weights.name}."]
    if not user_keys:
        return []
    overrides = " ".join(f"{key}={model_settings[key]}" for key in user_keys)
    return [f"The network starts from random weights: no published ones are listed for {overrides}."]


def _fits_network(weights: Weights, model_settings: Settings) -> bool:
    """Whether the weights require some ``model.…`` settings, and the network has all of those values."""
    keys = model_settings.keys() & weights.settings.keys()
    return bool(keys) and all(model_settings[key] == weights.settings[key] for key in keys)


def _warn_if_frozen_at_random(model: nn.Module) -> list[str]:
    """Warn if frozen parameters have random values. A network that loads weights itself sets ``pretrained``."""
    num_frozen = sum(parameter.numel() for parameter in find_frozen_parameters(model).values())
    may_unfreeze = find_optional_methods(model).before_step is not None
    if not num_frozen or may_unfreeze or detect_capabilities(model).is_pretrained:
        return []
    return [f"{num_frozen / 1e6:.2f} M parameters are frozen at random values: give them weights with --weights."]


def _describe_unusable_cases(session: Session) -> list[str]:
    unusable_ids = session.data.unusable_ids
    if not unusable_ids:
        return []
    return [
        f"{len(unusable_ids)} case(s) of the given splits cannot be used and are skipped; "
        f"the splits are otherwise unchanged: {join_truncated(unusable_ids)}."
    ]


def _describe_unannotated_cases(session: Session) -> list[str]:
    """Return a note on training cases without any target, except those that are missing or known to be unlabelled."""
    data = session.data
    flagged_cases = zip(data.splits["train"], have_targets(data.splits["train"], session.info.outputs), strict=True)
    already_reported = {*data.missing_clip_counts, *(case.case_id for case in data.unlabelled)}
    unannotated = [
        case.case_id for case, has_target in flagged_cases if not has_target and case.case_id not in already_reported
    ]
    if not unannotated:
        return []
    usage = "are used for training anyway" if session.composed.loss.unlabelled else "are not used for training"
    return [f"{len(unannotated)} training case(s) without annotation {usage}: {join_truncated(unannotated)}."]


def _describe_lesion_classes(session: Session) -> list[str]:
    """Return a note on the mask classes that are treated as lesions, and on how to choose others."""
    notes = []
    for output in session.info.outputs:
        if not output.lesions:
            continue
        other_classes = ", ".join(name for name in output.mask_classes[1:] if name not in output.lesions)
        if other_classes:
            remedy = f"These are not: {other_classes}. Choose with train.lesions"
        else:
            remedy = 'For organs, set "train.lesions=[]"'
        notes.append(f"These classes are tracked and listed as lesions: {', '.join(output.lesions)}. {remedy}.")
    return notes


def _describe_disabled_mirroring(session: Session) -> list[Note]:
    if restrict_mirroring(session.config.augment, session.info.outputs) == session.config.augment:
        return []
    return [Remark("note", "Clips are not mirrored, because the names of the points tell left from right.")]


def _check_loss_on_cases(session: Session) -> list[Note]:
    """Return the loss's own notes on the training cases. Raises a MedvidError if it cannot learn from them."""
    notes: list[Note] = []
    if isinstance(session.loss, ChecksTraining):
        notes += session.loss.check_training(session.network, session.data.list_used("train"))
    loss_names = {term.spec.name for term in session.composed.loss_terms}
    learns_from_labels = loss_names & {"by-task", "auto", "cross-entropy", "focal"}
    if learns_from_labels and not session.is_resumed and session.config.train.max_steps != 0:
        require_abnormal_cases(session.data.list_used("train"), session.info.outputs)
    return notes


def _warn_if_too_few_steps(batches: RankBatchSampler, max_steps: int | None) -> list[str]:
    """Warn if all epochs together are too few steps to learn from random weights, unless the user set the steps."""
    total_steps = batches.last_step
    if max_steps is not None or total_steps >= MIN_TOTAL_STEPS:
        return []
    epoch_steps = count_steps_per_epoch(batches.items, batches.batch_size)
    return [
        f"All epochs together are {total_steps} steps, {epoch_steps} each: probably too few to learn much from "
        f"random weights. Set train.epochs={math.ceil(MIN_TOTAL_STEPS / epoch_steps)} or more."
    ]


def _describe_conversions(session: Session) -> list[Note]:
    """Return the notes that were added to training cases when they were rescaled, rotated or subsampled."""
    pairs = zip(session.training_cases, session.data.splits["train"], strict=True)
    cases_with_new_notes = (
        replace(converted, notes=converted.notes[len(original.notes) :])
        for converted, original in pairs
        if converted is not original
    )
    return list(collect_case_notes(cases_with_new_notes))
