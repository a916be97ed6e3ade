"""Notes on the preset, the splits and the cases of a new run.

Each check returns its notes, or an empty list. A note is a plain string, or a `Remark`, which also says how prominently
it is shown. ``session.composed`` is the resolved configuration: its ``origins`` say who has set each setting, and its
``plan`` holds the settings that ``preset=auto`` has chosen to fit a time budget.
"""

import itertools
from pathlib import Path

from medvid.cohort.folds import Folds
from medvid.cohort.lineage import Lineage
from medvid.cohort.partial_labels import warn_of_missing_background, warn_of_scribbles
from medvid.cohort.splits.assignment import has_predefined_splits
from medvid.cohort.splits.overlap import has_patient_overlap
from medvid.faults import describe_failures
from medvid.fitting.session import Session
from medvid.prediction.cautions import note_pretraining_overlap
from medvid.prediction.studies import warn_of_pooling_choice
from medvid.runs.flaws import MODEL_LABELLED_NOTE, STRADDLING_NOTE, Flaw
from medvid.settings.composition import can_be_planned
from medvid.settings.origins import COMMAND_LINE, DEFAULT, OriginKind
from medvid.settings.run import AUTO_PRESET
from medvid.settings.split import SplitConfig
from medvid.training.advice.on_leakage import count_patients
from medvid.training.epoch import have_targets
from medvid_core.config.settings import FULL_PRESET
from medvid_core.errors import join_truncated
from medvid_core.remarks import Note, Remark
from medvid_core.runs.stored import StoredRun

MAX_CPU_PARAMETERS = 20_000_000
"""Above this many parameters, training on a CPU takes days."""

_MIN_PATIENTS_FOR_TEST = 10
"""With fewer labelled patients, a test split of the usual size holds only one or two."""

_MAX_LISTED_FAILURES = 5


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
    if caches_training_features and resolved.plan:  # the plan has budgeted for filling the cache
        return []
    if caches_training_features:  # only the first epoch, which fills the cache, is slow
        return ["On a CPU, the first epoch takes seconds per clip: days for thousands of videos."]
    has_faster_preset = "small" in resolved.model.presets and resolved.config.preset not in ("small", "auto")
    if not has_faster_preset:
        return []
    fast_preset = "auto" if can_be_planned(resolved.model) else "small"
    return [f"A network of this size takes days on a CPU: preset={fast_preset} takes minutes."]


def _describe_small_validation_split(session: Session) -> list[Note]:
    """Return a note if the validation split has no patient, or only one."""
    num_patients = count_patients(session.data.splits["val"])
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
    num_patients = count_patients(labelled)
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
