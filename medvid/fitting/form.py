"""After training: record what the training videos are like, and find out how the network behaves when it fails."""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from scipy.optimize import lsq_linear

from medvid.cohort.omitted import interleave_patients
from medvid.fitting.patients import LeftOut
from medvid.fitting.session import Session
from medvid.prediction.abilities import Abilities
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.anatomy import survey_anatomy
from medvid.prediction.adapting.appearance import measure_video, spread_frames
from medvid.prediction.adapting.changes import CHANGES, change_case
from medvid.prediction.adapting.choosing import CLEAR_GAIN
from medvid.prediction.adapting.form import find_span, summarise_form
from medvid.prediction.adapting.matching import TURNS, Match
from medvid.prediction.adapting.quality import estimate_dice, measure_symptoms
from medvid.prediction.adapting.reading import harmonise_all
from medvid.prediction.batching.groups import run_in_groups
from medvid.prediction.order import find_orders
from medvid.prediction.pipeline import measure_loads, segment_case
from medvid.prediction.resemblance import summarise, summarise_length
from medvid.prediction.windows import Windows
from medvid.system.gpu_errors import explain_gpu_error
from medvid.system.helpers import measure_readable
from medvid_core.arrays import Floats
from medvid_core.cases import UNLABELLED, Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError, trouble
from medvid_core.models.build import describe
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import PictureSummary, QualityFit, ScannerForm, VideoForm
from medvid_core.specs import OutputSpec

MOST_VIDEOS = 96
"""The number of training videos whose appearance is measured."""

FAMILIAR_CLIPS, CHANGED_CLIPS, TURNED_CLIPS = 32, 48, 6
"""The most clips that the network segments: as they are, under changes, and in each other orientation."""

_LEAST_PATIENTS = 3
"""With fewer validation patients, the estimate keeps its default weights."""

_OVERFIT = 0.98
"""The share of their Dice on training patients that masks with the same symptoms are taken to have on others."""

_DOUBLING = 0.21
"""By default, twice the usual uncertainty lowers the logarithm of Dice by this much."""

_SHARPEST = 0.025
"""A usual uncertainty below this counts as this, or else the slightest blur would look like a failure."""

_PRIOR = 0.1
"""Each default weight counts as much as one clip in which its symptom is raised by this much."""

_LEEWAY = (0.5, 1.5)
"""The factors between which a fitted weight stays: a few failures without symptoms would otherwise inflate it."""


class Trial(NamedTuple):
    """The symptoms of the masks of one clip, and their true Dice."""

    symptoms: Floats
    dice: float


def describe_training(session: Session, left_out: LeftOut) -> dict[str, Any]:
    """Record the look and the form of the training videos. Weights that learn nothing here keep their own.

    Both are published with the model, so no patient must be recognisable in them.
    """
    cases = session.training_cases
    info = describe(session.network)
    if info.pictures:
        return {}
    unread = {*session.data.absent, *session.state.damaged}
    videos = [cases[n] for n in sorted({item.case for item in session.items}) if cases[n].case_id not in unread]
    if info.synthetic:  # drawing them is slow: a short run draws no more than its training did
        videos = videos[: max(1, session.state.step * session.batches.batch_size)]
    pictures = summarise_videos(info, videos)
    if session.config.clip.adapt is False:
        return {"pictures": pictures}
    with session.stop.waiting():
        scanner = session.accelerator.gather_objects(record_form(session, videos))[0]
    return {"pictures": pictures, "form": replace(info.form, scanner=scanner or info.form.scanner)}


def summarise_videos(info: ModelInfo, videos: Sequence[Case]) -> PictureSummary:
    """Return the look and the length of the videos, and the order of their classes."""
    orders = find_orders(info.outputs, videos)
    return replace(summarise(info, videos), longest=summarise_length(info, videos), class_orders=orders)


def record_form(session: Session, videos: Sequence[Case]) -> ScannerForm | None:
    """Return the form of the pictures. A short run looks at few videos, to spend little of its time here."""
    info = session.info
    scorer = session.scorer
    chosen = interleave_patients(videos)[: 16 if info.synthetic else MOST_VIDEOS]  # drawing phantoms is slow
    measured = measure_readable(lambda video: measure_video(video, spread_frames(video, 3), info.clip_config()), chosen)
    if not measured:
        return None
    form = summarise_form(measured, info.outputs)
    if scorer.masks is None or scorer.pointing or session.abilities.is_tracker:
        return form
    training = [video for video, _ in measured if video.mask_count]
    unseen = interleave_patients([video for video in session.list_cases_to_score("val") if video.mask_count])
    most = max(2, session.state.step * session.batches.batch_size // 20)
    anatomy = survey_anatomy(training[:FAMILIAR_CLIPS], scorer.masks)
    trials = Trials(session.abilities, scorer.masks, scorer.windows, QualityFit(always=anatomy.always))
    form = replace(form, in_one_piece=anatomy.in_one_piece, is_sided=form.is_sided or anatomy.is_sided)
    areas = {f"area/{label}": find_span(shares) for label, shares in enumerate(anatomy.areas, 1) if max(shares)}
    form = replace(form, spans=form.spans | areas, quality=trials.default)
    try:
        form = fit_form(form, trials, training[:most], harmonise_all(info, unseen[:most]), min(most, CHANGED_CLIPS))
    except Exception as error:  # a plugin's code meets unusual videos here, and the run's results are still to come
        if trouble(error) or explain_gpu_error(error):
            raise
        session.note(f"the estimate of the masks' quality could not be fitted, and keeps its defaults: {error}")
    return form


@dataclass(frozen=True)
class Trials:
    """Runs a network on one annotated clip of a video, and compares its masks with the annotation."""

    abilities: Abilities
    output: OutputSpec
    windows: Windows
    default: QualityFit

    def run(self, videos: Sequence[Case], changes: Sequence[Sequence[str]] = ((),), turn: str = "") -> Iterator[Trial]:
        """Yield a trial for each video that can be read, under each of the lists of changes in turn."""

        def run_changed(video: Case, names: Sequence[str], seed: int) -> list[Trial]:
            with suppress(DataError):
                for name in names:
                    video = change_case(video, name, seed)
                return list(self._run_one(video, self._turn(video, turn) if turn else Adaptation()))
            return []

        numbered = enumerate(zip(videos, itertools.cycle(changes), strict=False))
        tasks = [partial(run_changed, video, names, seed) for seed, (video, names) in numbered]
        loads = measure_loads(self.abilities, [self.output], videos, replace(self.windows, only=(0,)))
        for get_trials in run_in_groups(tasks, loads):
            yield from get_trials()

    def _turn(self, video: Case, name: str) -> Adaptation:
        info = replace(describe(self.abilities.model), form=VideoForm(scanner=ScannerForm()))
        return Match(info, video, measure_video(video, [0], self.windows.clip), TURNS[name]).adaptation

    def _run_one(self, video: Case, adaptation: Adaptation) -> Iterator[Trial]:
        windows, labelled = self.windows.with_adaptation(adaptation), video.labelled or range(video.frames)
        offsets = (windows.clip.stride * windows.weights.nonzero().flatten()).tolist()
        start = next(each for each in windows.starts(video.frames) if labelled[len(labelled) // 2] - each in offsets)
        blocks = list(segment_case(self.abilities, self.output, video, replace(windows, only=(start,))))
        scores = []
        for frame, found in (pair for block in blocks for pair in block.masks()):
            true = read_case_masks(video, [frame], found.shape)[0][0]
            known = true != UNLABELLED
            outlined = [each for each in range(1, len(self.output.mask_classes)) if each not in video.unknown_classes]
            for label in outlined if known.any() else ():
                one, other = true == label, (found == label) & known
                scores.append(2 * (one & other).sum() / total if (total := one.sum() + other.sum()) else 1.0)
        if scores:
            yield Trial(measure_symptoms(blocks, self.default), float(np.mean(scores)))


def fit_form(
    form: ScannerForm, trials: Trials, training: Sequence[Case], unseen: Sequence[Case], changed: int
) -> ScannerForm:
    """Add the estimate of quality to a form, and the orientations that are worth trying.

    Args:
        form: that of the training videos.
        trials: runs the network.
        training: annotated videos that it has learnt from. They only show its usual symptoms, if no others can.
        unseen: annotated validation videos.
        changed: how many of their clips are also tried under changes.
    """
    patients = len({video.group_id for video in unseen[:FAMILIAR_CLIPS]})
    videos = (unseen if patients >= _LEAST_PATIENTS else training)[:FAMILIAR_CLIPS]
    if not (familiar := list(trials.run(videos))):
        return form
    usual = np.median(np.nan_to_num([trial.symptoms for trial in familiar]), axis=0)
    dice = float(np.median([trial.dice for trial in familiar]))
    weights = (round(_DOUBLING / max(float(usual[0]), _SHARPEST), 3), *trials.default.weights[1:])
    fit = replace(trials.default, dice=round(dice * _OVERFIT, 3), usual=tuple(usual.round(4).tolist()), weights=weights)
    if patients >= _LEAST_PATIENTS:
        # Flips are left out, since a network can be sure of a mask on the wrong side.
        pairs = list(itertools.combinations([name for name in CHANGES if min(CHANGES[name].zoom) > 0], 2))
        others = trials.run(list(itertools.islice(itertools.cycle(videos), changed)), pairs)
        fit = _fit_weights(replace(fit, dice=round(dice, 3), patients=patients), [*familiar, *others])
    unsure = np.quantile([estimate_dice(trial.symptoms, fit) for trial in familiar], 0.05)
    form = replace(form, quality=replace(fit, unsure=round(min(float(unsure), fit.dice - CLEAR_GAIN), 3)))
    return _find_turns(form, trials, videos[:TURNED_CLIPS], familiar[:TURNED_CLIPS])


def _fit_weights(fit: QualityFit, trials: Sequence[Trial]) -> QualityFit:
    """Fit by least squares within `_LEEWAY`. Gross failures count less: any weights would find them."""
    raised = np.nan_to_num([trial.symptoms - fit.usual for trial in trials])
    lost = np.log(max(fit.dice, 0.1) / np.maximum([trial.dice for trial in trials], 0.1))
    share = 1 / np.maximum(1, raised @ fit.weights / 0.2)
    inputs = np.vstack([raised * share[:, None], _PRIOR * np.eye(len(fit.weights))])
    targets = np.concatenate([lost * share, _PRIOR * np.array(fit.weights)])
    weights = lsq_linear(inputs, targets, np.outer(_LEEWAY, fit.weights)).x
    return replace(fit, weights=tuple(weights.round(3).tolist()))


def _find_turns(form: ScannerForm, trials: Trials, videos: Sequence[Case], upright: Sequence[Trial]) -> ScannerForm:
    """Keep the turns that make the network both worse and less sure.

    If it is wrong about mirrored videos without noticing, it tells structures apart by their side.
    """

    def score(trial: Trial) -> Floats:
        return np.array([estimate_dice(trial.symptoms, form.quality), trial.dice])

    turns, is_sided = [], form.is_sided
    for name in TURNS:
        if name != "mirror" and form.sector_deg is not None:  # a sector shows which way is up
            turns.append(name)
            continue
        pairs = zip(upright, trials.run(videos, turn=name), strict=False)
        noticed, lost = np.median([score(one) - score(other) for one, other in pairs] or [np.zeros(2)], axis=0)
        turns += [name] if min(noticed, lost) > CLEAR_GAIN else []
        is_sided |= bool(name == "mirror" and lost > 0.3 and noticed < lost / 10)
    return replace(form, turns=tuple(turns), is_sided=is_sided)
