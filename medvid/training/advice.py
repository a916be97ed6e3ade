"""Warnings and notes before a run starts. They are printed below its header, and stored in its record.

`medvid.training.begin` calls the two entry points, each of which is a list of independent checks:

- `list_training_notes`: on the weights, the loss and test leakage, for a new or a resumed run;
- `list_data_notes`: on the preset, the splits and the cases, only when the run's record is first written.

A check returns its notes, or an empty list. A note is a plain string, or a `Remark`, which also says how prominently it
is shown. A `Flaw` marks a note on a methodological problem of the evaluation. A *plan* is the settings that
``preset=auto`` has chosen to fit a time budget.
"""

import itertools
import math
from collections.abc import Iterable
from dataclasses import asdict, replace
from pathlib import Path

from torch import nn

from medvid.cohort.folds import Folds
from medvid.cohort.lineage import Lineage, find_earlier_test
from medvid.cohort.notes import collect_case_notes
from medvid.cohort.partial_labels import warn_of_missing_background, warn_of_scribbles
from medvid.cohort.split_data import require_abnormal_cases
from medvid.cohort.splits.assignment import has_predefined_splits
from medvid.cohort.splits.overlap import has_patient_overlap
from medvid.cohort.training_clips import restrict_mirroring
from medvid.faults import describe_failures
from medvid.fitting.session import Session
from medvid.media.formats import collect_format_notes
from medvid.own.specs import is_custom_name
from medvid.prediction.capabilities import detect_capabilities
from medvid.prediction.cautions import note_pretraining_overlap
from medvid.prediction.studies import warn_of_pooling_choice
from medvid.runs.flaws import LEARNT_BEFORE_NOTE, MODEL_LABELLED_NOTE, STRADDLING_NOTE, Flaw
from medvid.settings.composition import can_be_planned
from medvid.settings.origins import COMMAND_LINE, DEFAULT, OriginKind
from medvid.settings.run import AUTO_PRESET
from medvid.settings.split import SplitConfig
from medvid.training.epoch import have_targets
from medvid.training.pretrained.frozen import find_frozen_parameters
from medvid_core.cases import Case
from medvid_core.config.settings import FULL_PRESET
from medvid_core.data.sampling import RankBatchSampler, count_steps_per_epoch
from medvid_core.errors import join_truncated
from medvid_core.losses.base import ChecksTraining
from medvid_core.optional_methods import find_optional_methods
from medvid_core.remarks import Note, Remark
from medvid_core.runs.stored import StoredRun

MAX_CPU_PARAMETERS = 20_000_000
"""Above this many parameters, training on a CPU takes days."""

MIN_TOTAL_STEPS = 100
"""Shorter runs get a warning: even on their phantoms, the small presets take 140 to 470 steps to learn anything."""

_MIN_PATIENTS_FOR_TEST = 10
"""With fewer labelled patients, a test split of the usual size holds only one or two."""

_MAX_LISTED_FAILURES = 5


# Notes on the training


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
        notes += _describe_test_leakage(session, lineage)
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
    if session.info.weights or resolved.config.preset in ("tiny", "small"):  # their sizes fit no published weights
        return []
    model_settings = {f"model.{name}": value for name, value in asdict(resolved.config.model.config).items()}
    published = resolved.model.card.weights
    constrained_keys = sorted(key for key in model_settings if any(key in weights.settings for weights in published))
    user_keys = [key for key in constrained_keys if resolved.origins.get(key) == COMMAND_LINE]
    if resolved.plan and not user_keys:  # the plan gives its own reason
        return []
    for weights in published:
        keys = model_settings.keys() & weights.settings.keys()
        fits_network = bool(keys) and all(model_settings[key] == weights.settings[key] for key in keys)
        if fits_network:
            return [f"The network starts from random weights. For published ones, use --weights {weights.name}."]
    if not user_keys:
        return []
    overrides = " ".join(f"{key}={model_settings[key]}" for key in user_keys)
    return [f"The network starts from random weights: no published ones are listed for {overrides}."]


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


def _describe_test_leakage(session: Session, lineage: Lineage) -> list[Note]:
    """Return notes on test patients that the initial weights, or a model that made the masks, were trained on.

    ``lineage`` describes the earlier runs from which those weights and masks descend, and the patients they have seen.
    """
    if lineage == Lineage():  # there is no earlier run
        return []
    cases = session.data.index.cases
    test_cases = session.data.splits["test"]
    trained_case_ids = lineage.find_patients(cases, session.config)
    notes = lineage.describe_gaps(cases)
    has_model_labels = bool(Lineage.from_masks(session.config.data_root).ancestors)
    source = "--weights or the model that made the masks" if has_model_labels else "--weights"
    unlabelled_case_ids = lineage.unlabelled_lineage.find_patients(cases, session.config) - trained_case_ids
    if leaked := [case.case_id for case in test_cases if case.case_id in unlabelled_case_ids]:
        note = (
            f"The model in {source} has seen {len(leaked)} test case(s) without labels, which may inflate their "
            f"scores: {join_truncated(leaked)}."
        )
        notes.append(Flaw.SEEN_UNLABELLED.make_warning(note))
    is_split_random = not session.config.split.file and not has_predefined_splits(cases)
    if leaked := [case.case_id for case in test_cases if case.case_id in trained_case_ids]:
        notes.append(LEARNT_BEFORE_NOTE)
        notes.append(f"The model in {source} was trained on {len(leaked)} test case(s): {join_truncated(leaked)}.")
    elif is_split_random:
        notes += _explain_constrained_test_split(session, len(trained_case_ids), source)
    return notes


def _explain_constrained_test_split(session: Session, num_trained_cases: int, source: str) -> list[str]:
    """Print how an earlier run has constrained the random test split. Return a note if few test patients are left.

    An earlier run constrains the split in one of two ways: its test split is reused, or the cases that ``source`` was
    trained on are kept out of the test split.
    """
    test_cases = session.data.splits["test"]
    earlier_test_ids = find_earlier_test(session.composed, session.data.index.cases)
    if any(case.case_id in earlier_test_ids for case in test_cases):
        return _explain_reused_test_split(session)
    if num_trained_cases and test_cases:
        return _explain_exclusion_from_test(session, num_trained_cases, source)
    return []


def _explain_reused_test_split(session: Session) -> list[str]:
    """Print that the test split is reused. Return a note if it has under half of the patients of ``split.test``."""
    session.progress.say("split    the test patients are those of --weights; another split.seed draws them anew")
    num_tested = _count_patients(session.data.splits["test"])
    num_patients = _count_patients(session.data.index.cases)
    num_requested = session.config.split.test * num_patients
    if 2 * num_tested >= num_requested:
        return []
    return [f"Only {num_tested} of {num_patients} patients are tested, as in --weights. For more, change split.seed."]


def _explain_exclusion_from_test(session: Session, num_trained_cases: int, source: str) -> list[str]:
    """Print how many cases cannot be tested. Return a note if the others are too few for ``split.test``."""
    session.progress.say(f"split    {num_trained_cases} case(s) stay out of the test: {source} knows their patients")
    cases = session.data.index.cases
    test_cases = session.data.splits["test"]
    num_tested = _count_patients(test_cases)
    num_patients = _count_patients(cases)
    is_too_small = num_tested < round(session.config.split.test * num_patients)
    are_all_others_tested = len(test_cases) + num_trained_cases == len(cases)
    if not (is_too_small and are_all_others_tested):
        return []
    return [
        f"Only {num_tested} of {num_patients} patients are tested, as {source} was trained on the others. "
        "Add patients, or hold out more in the run that makes the weights (split.test)."
    ]


def _count_patients(cases: Iterable[Case]) -> int:
    return len({case.group_id for case in cases})


# Notes on the data and the preset


def list_data_notes(session: Session) -> list[Note]:
    """Return notes on data and plugins before a new run starts."""
    resolved = session.composed
    data = session.data
    will_train = resolved.config.train.max_steps != 0
    notes: list[Note] = [*map(str, session.registry.problems), *data.index.notes]
    notes += _describe_preset(session)
    feature_cache = session.clips.adapt_to(session.network).features  # only a frozen encoder has one
    # If training uses the plain clip plan, it reads no cached features, and the encoder runs in every step.
    caches_training_features = bool(feature_cache) and session.training_clip_plan is not session.clips
    if feature_cache:
        _print_feature_caching(session, feature_cache, caches_training_features)
    if will_train:
        notes += _describe_cpu_training_time(session, caches_training_features)
        notes += _describe_small_validation_split(session)
        notes += _suggest_cross_validation(session)
    notes += data.notes
    notes += warn_of_scribbles(data.splits[session.reported_split])
    if will_train:
        notes += warn_of_missing_background(data.splits["train"])
    has_model_labels = any(case.model_labelled for cases in data.splits.values() for case in cases)
    if has_model_labels and not data.scores_manual_only:
        notes.append(MODEL_LABELLED_NOTE)
    notes += note_pretraining_overlap(session.info, resolved.original)
    notes += warn_of_pooling_choice(resolved.config.study, data.index.cases, session.info.outputs)
    if has_patient_overlap(data.splits):
        notes.append(STRADDLING_NOTE)
    notes += _describe_cases_outside_folds(session)
    notes += _describe_skipped_cases(session)
    return notes


def _describe_preset(session: Session) -> list[Note]:
    """Return the plan's notes, and notes on a preset that the user may not expect."""
    resolved = session.composed
    notes: list[Note] = list(resolved.plan.notes) if resolved.plan else []
    if resolved.origins["preset"] == DEFAULT and resolved.config.preset == "small":
        notes.append(
            "No --data was given: this is the built-in phantom with preset=small. "
            "Use preset=full for the full size, and --data FOLDER for your own data."
        )
    notes += _explain_missing_plan(session)
    if resolved.origins["train.minutes"] == COMMAND_LINE and resolved.config.preset != AUTO_PRESET:
        notes.append("Without preset=auto, train.minutes has no effect. Set train.epochs or train.max_steps instead.")
    return notes


def _explain_missing_plan(session: Session) -> list[str]:
    """Return a note if a setting or ``--weights`` has turned off automatic planning for a run on the user's data."""
    resolved = session.composed
    has_defaulted_to_full = resolved.origins["preset"] == DEFAULT and resolved.config.preset == FULL_PRESET
    if not has_defaulted_to_full or not can_be_planned(resolved.model) or not resolved.config.data_root:
        return []
    causes = _list_command_line_keys(session, "model.") or _list_command_line_keys(session, "loss.")
    if not causes and not resolved.weights:
        return []
    cause = join_truncated(causes) if causes else "--weights"
    plan_offers_weights = any(candidate.weights for candidate in resolved.model.candidates)
    if plan_offers_weights and not resolved.weights_file:
        missing_features = "time budget, planned sizes or pretrained weights"
    else:
        missing_features = "time budget or planned sizes"
    remedy = "add preset=auto"
    if resolved.model.methods:
        remedy += f" for medvid's variant, or train.method={resolved.model.methods[0].name} for the published method"
    return [f"Because of {cause}, this run uses preset=full, and has no {missing_features}. To get these, {remedy}."]


def _list_command_line_keys(session: Session, prefix: str) -> list[str]:
    """Return the settings under a prefix that the user has given, such as ``model.depth``, but not ``model.name``."""
    given_keys = [key for key, origin in session.composed.origins.items() if origin == COMMAND_LINE]
    return [key for key in given_keys if key.startswith(prefix) and not key.endswith(".name")]


def _print_feature_caching(session: Session, feature_cache: object, caches_training_features: bool) -> None:
    """Log where a frozen encoder's features are cached. This is no note, which the report would show as a warning."""
    exception = "" if caches_training_features else "; not those of training clips, unless augment.preset=none"
    session.progress.say(f"{feature_cache}{exception}", "detail")


def _describe_cpu_training_time(session: Session, caches_training_features: bool) -> list[str]:
    """Return a note if a large network is trained on a CPU."""
    resolved = session.composed
    num_parameters = sum(parameter.numel() for parameter in session.network.parameters())
    if session.accelerator.device.type != "cpu" or num_parameters <= MAX_CPU_PARAMETERS:
        return []
    if caches_training_features:  # only the first epoch, which fills the cache, is slow
        if resolved.plan:
            return []
        return ["On a CPU, the first epoch takes seconds per clip: days for thousands of videos."]
    if "small" not in resolved.model.presets or resolved.config.preset in ("small", "auto"):
        return []
    fast_preset = "auto" if can_be_planned(resolved.model) else "small"
    return [f"A network of this size takes days on a CPU: preset={fast_preset} takes minutes."]


def _describe_small_validation_split(session: Session) -> list[Note]:
    """Return a note if the validation split has no patient, or only one."""
    num_patients = _count_patients(session.data.splits["val"])
    if num_patients == 0:
        return [Remark("note", "There are no validation cases: the last weights are kept, not the best.")]
    if num_patients > 1:
        return []
    alternative = "" if session.config.split.file else ", or test everybody once (medvid-run cv)"
    return [
        "The best weights are chosen on a single patient: validation results are a matter of chance. Validate "
        f"on more (split.val){alternative}."
    ]


def _suggest_cross_validation(session: Session) -> list[str]:
    """Recommend leave-one-patient-out cross-validation if a planned run has only a handful of labelled patients."""
    index = session.data.index
    split = session.config.split
    is_split_random = not split.file and not has_predefined_splits(index.cases)
    if not session.composed.plan or index.synthetic or not is_split_random:
        return []
    root = session.config.data_root
    if Lineage.from_run_inputs(session.composed.weights_file, root).find_patients(index.cases, session.config):
        return []  # an earlier model was trained on some patients, so not all can be tested
    cases = [case.drop_model_labels() for case in index.cases] if session.data.scores_manual_only else index.cases
    labelled = itertools.compress(cases, have_targets(cases, session.info.outputs))
    num_patients = _count_patients(labelled)
    if not 1 < num_patients < _MIN_PATIENTS_FOR_TEST:
        return []
    split_advice = "" if split.test == SplitConfig.test else "leave out split.test, "
    return [
        f"Only {num_patients} patients are labelled: this run can show that the model learns, but not how well it "
        "does on others. To test each patient once and then train on all, begin the command with medvid-run cv "
        f"--folds {num_patients} --final, {split_advice}and give it another --out."
    ]


def _describe_cases_outside_folds(session: Session) -> list[str]:
    """Return a note on cases that are usable now, but were not when the folds in ``split.file`` were made."""
    folds_file = session.config.split.file
    if not folds_file:
        return []
    index = session.data.index
    unused_ids = Folds.read(Path(folds_file)).unused.difference(index.skipped)
    excluded = [case.case_id for case in index.cases if case.case_id in unused_ids]
    if not excluded:
        return []
    return [
        f"{len(excluded)} case(s) could not be used when the folds were made, are in none, and are excluded: "
        f"{join_truncated(excluded)}."
    ]


def _describe_skipped_cases(session: Session) -> list[Note]:
    """Return warnings on the first few cases that could not be indexed, with their reasons."""
    index = session.data.index
    skipped = index.skipped
    # If a plan has decided on the unannotated videos, it explains that itself, so do not list them as skipped.
    if session.composed.origins["train.unlabelled"].kind is OriginKind.PLAN:
        skipped = {case_id: reason for case_id, reason in skipped.items() if case_id not in index.unannotated}
    failures = describe_failures(skipped, max_cases=_MAX_LISTED_FAILURES)
    messages = [f"The run excludes {line}" for line in failures[:_MAX_LISTED_FAILURES]]
    if len(failures) > _MAX_LISTED_FAILURES:
        messages.append(f"More are excluded, {len(skipped)} cases in all: see {StoredRun.RECORD}.")
    return [Flaw.SKIPPED_CASES.make_warning(message) for message in messages]
