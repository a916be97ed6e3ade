"""What a user should know before a run starts: shown in its header, and kept in its record."""

import itertools
import math
from dataclasses import asdict, replace
from pathlib import Path

from torch import nn

from medvid.cohort.folds import Folds
from medvid.cohort.lineage import Lineage, find_earlier_test
from medvid.cohort.notes import case_notes
from medvid.cohort.partial import warn_of_missing_background, warn_of_scribbles
from medvid.cohort.parts import require_abnormal_cases
from medvid.cohort.splits import fixes_parts, straddles
from medvid.cohort.training_clips import restrict_mirroring
from medvid.faults import describe_failures
from medvid.fitting.session import Session
from medvid.media.formats import format_notes
from medvid.own.specs import is_own
from medvid.prediction.abilities import find_abilities
from medvid.prediction.cautions import on_weights
from medvid.prediction.studies import warn_of_pooling_choice
from medvid.runs.flaws import LEARNT_BEFORE_NOTE, MODEL_LABELLED_NOTE, STRADDLING_NOTE, Flaw
from medvid.settings.composition import can_be_planned
from medvid.settings.origins import COMMAND_LINE, DEFAULT, Giver
from medvid.settings.run import AUTO_PRESET
from medvid.settings.split import SplitConfig
from medvid.training.epoch import have_targets
from medvid.training.pretrained import find_frozen_parameters
from medvid.training.start import Start
from medvid_core.config.settings import FULL_PRESET
from medvid_core.data.sampling import RankBatches, steps_per_epoch
from medvid_core.errors import few
from medvid_core.losses.base import ChecksTraining
from medvid_core.optional_methods import find_methods
from medvid_core.remarks import Note, Remark
from medvid_core.runs.stored import StoredRun


def on_training(session: Session, start: Start) -> list[Note]:
    """Return notes on this training, whether new or resumed.

    Raises:
        MedvidError: the loss cannot learn from these cases.
    """
    data, anew = session.data, start.past is None and start.weights is None
    notes: list[Note] = []
    if anew and not is_own(session.info.name):
        notes += [*_explain_random_start(session), *_frozen_at_random(session.network)]
    if data.fallen and start.past is None:
        notes.append(
            f"{len(data.fallen)} case(s) of the given parts cannot be used and are skipped; the parts are otherwise "
            f"unchanged: {few(data.fallen)}"
        )
    known = zip(data.splits["train"], have_targets(data.splits["train"], session.info.outputs), strict=True)
    explained = {*data.absent, *(case.case_id for case in data.unlabelled)}
    if bare := [case.case_id for case, knows in known if not knows and case.case_id not in explained]:
        learns = session.composed.loss.unlabelled
        what = "are used for training anyway" if learns else "are not used for training"
        notes.append(f"{len(bare)} training case(s) without annotation {what}: {few(bare)}")
    for output in (each for each in session.info.outputs if each.lesions):
        others = ", ".join(name for name in output.mask_classes[1:] if name not in output.lesions)
        remedy = f"Not listed: {others}. Choose with train.lesions" if others else 'For organs, set "train.lesions=[]"'
        notes.append(f"followed and listed as lesions: {', '.join(output.lesions)}. {remedy}")
    if restrict_mirroring(session.config.augment, session.info.outputs) != session.config.augment:
        notes.append(Remark("note", "clips are not mirrored, because the names of the points tell left from right"))
    if isinstance(session.loss, ChecksTraining):
        notes += session.loss.check_training(session.network, data.list_used("train"))
    losses = {term.spec.name for term in session.composed.loss_terms}
    learns_from_labels = losses & {"by-task", "auto", "cross-entropy", "focal"}
    if learns_from_labels and start.past is None and session.config.train.max_steps != 0:
        require_abnormal_cases(data.list_used("train"), session.info.outputs)
    if anew:
        notes += _too_short(session.batches, session.config.train.max_steps)
    pairs = zip(session.training_cases, data.splits["train"], strict=True)
    notes += case_notes(replace(read, notes=read.notes[len(case.notes) :]) for read, case in pairs if read is not case)
    notes += format_notes(data.index.cases, session.info.black_out)
    if start.past is None:
        notes += _describe_learnt(session, Lineage.of_start(start.weights, session.config.data_root))
    if session.reported_split != "test":  # also where the test cases have gone since
        notes.append(f"no test cases: the result is that of the {session.reported_split} cases, and too optimistic")
    return notes


def _describe_learnt(session: Session, lineage: Lineage) -> list[Note]:
    """Say what follows for the test if the initial weights, or a model that made masks, know some patients."""
    if lineage == Lineage():
        return []
    cases, tested, split = session.data.index.cases, session.data.splits["test"], session.config.split
    root = session.config.data_root
    learnt = lineage.find_patients(cases, session.config)
    notes = lineage.describe_gaps(cases)
    is_random = not split.file and not fixes_parts(cases)
    who = "--weights or the model that made the masks" if Lineage.of_masks(root).ancestors else "--weights"
    unlabelled = lineage.without_labels.find_patients(cases, session.config) - learnt
    if seen := [case.case_id for case in tested if case.case_id in unlabelled]:
        note = f"{who} has seen {len(seen)} test case(s) without labels, which may flatter them: {few(seen)}"
        notes.append(Flaw.SEEN_UNLABELLED.mark(note))
    held, patients = (len({case.group_id for case in each}) for each in (tested, cases))
    if seen := [case.case_id for case in tested if case.case_id in learnt]:
        notes.append(LEARNT_BEFORE_NOTE)
        notes.append(f"{who} has learnt from {len(seen)} test case(s): {few(seen)}")
    elif is_random and not find_earlier_test(session.composed, cases).isdisjoint(case.case_id for case in tested):
        session.progress.say("split    the test patients are those of --weights; another split.seed draws them anew")
        if 2 * held < split.test * patients:
            notes.append(f"only {held} of {patients} patients are tested, as in --weights. For more, change split.seed")
    elif learnt and tested and is_random:
        session.progress.say(f"split    {len(learnt)} case(s) stay out of the test: {who} knows their patients")
        if held < round(split.test * patients) and len(tested) + len(learnt) == len(cases):
            notes.append(
                f"only {held} of {patients} patients are tested, as {who} has learnt from the others. Add "
                "patients, or hold out more in the run that makes the weights (split.test)"
            )
    return notes


def _explain_random_start(session: Session) -> list[str]:
    """Say that a network starts at random if weights for it are listed, or the user has chosen one that has none."""
    composed = session.composed
    if session.info.weights or composed.config.preset in ("tiny", "small"):  # their sizes fit no published weights
        return []
    own = {f"model.{name}": value for name, value in asdict(composed.config.model.config).items()}
    needs = {each.name: own.keys() & each.settings.keys() for each in composed.model.card.weights}
    typed = [key for key in sorted(set().union(*needs.values())) if composed.origins.get(key) == COMMAND_LINE]
    if composed.plan and not typed:  # the plan gives its own reason
        return []
    for weights in composed.model.card.weights:
        if needs[weights.name] and all(own[key] == weights.settings[key] for key in needs[weights.name]):
            return [f"the network starts from random weights. For published ones, use --weights {weights.name}"]
    chosen = " ".join(f"{key}={own[key]}" for key in typed)
    return [f"the network starts from random weights: no published ones are listed for {chosen}"] if typed else []


def _frozen_at_random(model: nn.Module) -> list[str]:
    """Warn if a part that is not trained has random weights; a network that loads its own sets ``pretrained``."""
    frozen = sum(parameter.numel() for parameter in find_frozen_parameters(model).values())
    may_free_them = find_methods(model).before_step is not None
    if not frozen or may_free_them or find_abilities(model).is_pretrained:
        return []
    return [f"{frozen / 1e6:.2f} M parameters stay as drawn at random: give them weights with --weights."]


LARGE = 20_000_000
"""Above this many parameters, training on a CPU is hopeless."""

FEWEST_STEPS = 100
"""Below this users are warned: on their own phantoms, the small presets take 140 to 470 steps to learn anything."""


def _too_short(batches: RankBatches, asked: int | None) -> list[str]:
    """Warn if all epochs together are too few steps to learn from random weights, unless the user set the steps."""
    total = batches.last_step
    if asked is not None or total >= FEWEST_STEPS:
        return []
    an_epoch = steps_per_epoch(batches.items, batches.batch_size)
    return [
        f"All epochs together are {total} steps, {an_epoch} each: probably too few to learn much from random weights. "
        f"Set train.epochs={math.ceil(FEWEST_STEPS / an_epoch)} or more."
    ]


_ENOUGH_FOR_A_TEST = 10
"""With fewer labelled patients, a test part of the usual size holds one or two."""


def _suggest_cross_validation(session: Session) -> list[str]:
    """Say what a planned run on a handful of patients can show, and name the command that uses each of them."""
    index, split = session.data.index, session.config.split
    if not session.composed.plan or index.synthetic or split.file or fixes_parts(index.cases):
        return []
    root = session.config.data_root
    if Lineage.of_start(session.composed.weights_file, root).find_patients(index.cases, session.config):
        return []  # these patients cannot be tested any more
    cases = [case.drop_model_labels() for case in index.cases] if session.data.drawn_only else index.cases
    labelled = itertools.compress(cases, have_targets(cases, session.info.outputs))
    patients = len({case.group_id for case in labelled})
    if not 1 < patients < _ENOUGH_FOR_A_TEST:
        return []
    leave_out = "" if split.test == SplitConfig.test else "leave out split.test, "
    return [
        f"only {patients} patients are labelled: this run can show that the model learns, but not how well it does on "
        f"others. To test each patient once and then train on all, begin the command with medvid-run cv --folds "
        f"{patients} --final, {leave_out}and give it another --out"
    ]


def _explain_missing_plan(session: Session) -> list[str]:
    """Say what a run on the user's data goes without, because a setting or its weights have turned the plan off."""
    composed, origins = session.composed, session.composed.origins
    if origins["preset"] != DEFAULT or composed.config.preset != FULL_PRESET or not can_be_planned(composed.model):
        return []
    typed = [key for key, origin in origins.items() if origin == COMMAND_LINE and not key.endswith(".name")]
    causes = [key for key in typed if key.startswith("model.")] or [key for key in typed if key.startswith("loss.")]
    if not composed.config.data_root or not (causes or composed.weights):
        return []
    has_lost_weights = not composed.weights_file and any(each.weights for each in composed.model.candidates)
    lost = "time budget, planned sizes or pretrained weights" if has_lost_weights else "time budget or planned sizes"
    cause = few(causes) if causes else "--weights"
    remedy = "add preset=auto"
    if composed.model.methods:
        remedy += f" for medvid's variant, or train.method={composed.model.methods[0].name} for the published method"
    return [f"because of {cause}, this run uses preset=full, and has no {lost}. To get these, {remedy}"]


def on_data(session: Session) -> list[Note]:
    """Return notes on data and plugins before a new run starts."""
    composed, splits = session.composed, session.data.splits
    notes: list[Note] = [*map(str, session.registry.problems), *session.data.index.notes]
    notes += composed.plan.notes if composed.plan else ()
    if composed.origins["preset"] == DEFAULT and composed.config.preset == "small":
        notes.append(
            "no --data was given: this is the built-in phantom with preset=small. "
            "Full size: preset=full; your own data: --data FOLDER"
        )
    notes += _explain_missing_plan(session)
    if composed.origins["train.minutes"] == COMMAND_LINE and composed.config.preset != AUTO_PRESET:
        notes.append("train.minutes has no effect without preset=auto. Set train.epochs or train.max_steps instead")
    learns = composed.config.train.max_steps != 0
    large = learns and sum(parameter.numel() for parameter in session.network.parameters()) > LARGE
    if features := session.clips.adapt_to(session.network).features:
        cached = session.training_clip_plan is not session.clips  # else the encoder runs in every step
        but = "" if cached else "; not those of training clips, unless augment.preset=none"
        session.progress.say(f"{features}{but}", "detail")  # not recorded: in the report, it would look like a warning
        if large and cached and not composed.plan and session.accelerator.device.type == "cpu":
            notes.append("on a CPU, the first epoch takes seconds per clip: days for thousands of videos")
        large = large and not cached
    if (
        large
        and session.accelerator.device.type == "cpu"
        and "small" in composed.model.presets
        and composed.config.preset not in ("small", "auto")
    ):
        quick = "auto" if can_be_planned(composed.model) else "small"
        notes.append(f"a network of this size takes days on a CPU: preset={quick} takes minutes")
    if learns and not splits["val"]:
        notes.append(Remark("note", "no validation cases: the last weights are kept, not the best"))
    if learns and splits["val"] and len({case.group_id for case in splits["val"]}) == 1:
        other = "" if composed.config.split.file else ", or test everybody once (medvid-run cv)"
        notes.append(
            "the best weights are chosen on a single patient: validation results are a matter of chance. Validate "
            f"on more (split.val){other}"
        )
    notes += _suggest_cross_validation(session) if learns else []
    notes += session.data.notes
    notes += warn_of_scribbles(splits[session.reported_split])
    notes += warn_of_missing_background(splits["train"]) if learns else []
    if not session.data.drawn_only and any(case.model_labelled for part in splits.values() for case in part):
        notes.append(MODEL_LABELLED_NOTE)
    notes += on_weights(session.info, composed.original)
    notes += warn_of_pooling_choice(composed.config.study, session.data.index.cases, session.info.outputs)
    if straddles(splits):
        notes.append(STRADDLING_NOTE)
    file, skipped = composed.config.split.file, session.data.index.skipped
    unused = Folds.read(Path(file)).unused.difference(skipped) if file else frozenset()
    if apart := [case.case_id for case in session.data.index.cases if case.case_id in unused]:
        notes.append(
            f"{len(apart)} case(s) could not be used when the folds were made, are in none, and are left out: "
            f"{few(apart)}"
        )
    if composed.origins["train.unlabelled"].giver is Giver.PLAN:  # it has said why it leaves these videos out
        skipped = {case: reason for case, reason in skipped.items() if case not in session.data.index.unannotated}
    failures = describe_failures(skipped, most=5)
    notes += [Flaw.SKIPPED_CASES.mark(f"left out {line}") for line in failures[:5]]
    if len(failures) > 5:
        notes.append(Flaw.SKIPPED_CASES.mark(f"… and more, {len(skipped)} cases in all: see {StoredRun.RECORD}"))
    return notes
