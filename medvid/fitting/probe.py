"""Fit a `LinearProbe` on the training patients, and let validation patients weigh it against the network.

The probe is a ridge regression, because a head that is trained by gradient descent overfits a few dozen patients.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from medvid.fitting.layers.linear_probe import Line, LinearProbe
from medvid.fitting.patients import LeftOut, choose_windows, collect_from_cases, name_patients
from medvid.fitting.ridge import Fit, fit_simplest
from medvid.fitting.scales import LEAST, Truth, fit_scales
from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.prediction.gate import Withheld
from medvid.prediction.pipeline import predict_case
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.inference.answers import with_truth
from medvid_core.metrics import ScoredCase
from medvid_core.models.build import describe
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

SHARES = (0.0, 0.25, 0.5, 0.75, 1.0)
"""The shares of the answer that a rival network may get."""

LEAST_TO_OVERRULE = 8
"""Fewer validation patients cannot take more than half of the answer from a probe that has beaten a constant."""

PROBE_ALONE = "the answers come from a linear probe of the frames' features: the temporal layers are not used"


@dataclass(frozen=True)
class Seen:
    """A video as the probe sees it: means over its windows.

    Attributes:
        case: the video.
        summary: of its features, [3D].
        network: by output, the network's logits or standardised numbers, [K].
    """

    case: Case
    summary: Floats
    network: Mapping[str, Floats]


def fit_probe(probe: LinearProbe, session: Session) -> LeftOut:
    """Fit every output of the probe, and say what was chosen. Return the left-out numbers that are to be shrunk.

    Raises:
        DataError: no training case can be read.
    """
    if not probe.outputs:
        return {}
    probe.reset()
    training = _read(probe, session, "train")
    if not training:
        raise DataError("No training case can be read, so the linear probe cannot be fitted.")
    refits, shrinks = session.config.train.refit_probe, session.config.train.shrink
    validation = _read(probe, session, "val") if session.state.step or refits or shrinks else []
    shares, left_out = [], {}
    constants: list[str] = []
    for output, line in zip(probe.outputs, cast("Sequence[Line]", probe.lines), strict=True):
        known = [seen for seen in training if output.name in seen.case.targets]
        judges = [seen for seen in validation if output.name in seen.case.targets]
        fit, said, is_useful = _fit(output, known, probe.width)
        if probe.is_rival and session.state.step:
            share, verdict = _weigh_paths(output, fit, is_useful, judges, session.config.train.motion_share)
            shares.append(share)
            factor = max(LEAST, 1 - share)  # above 0, or the probe would look as if it had not been fitted
        else:
            factor, share, verdict = _add_network(output, fit, judges, is_trained=session.state.step > 0)
        if shrinks and task_of(output).numeric:
            is_leading = not share or (is_useful and factor >= share)
            left_out[output.name] = _answer_unseen(output, fit, known if is_leading else [], judges, (factor, share))
        if refits and judges:
            fit = _fit(output, [*known, *judges], probe.width)[0]
            verdict += ". The probe was then fitted again, with the validation patients"
        line.weight.copy_(torch.tensor(factor * fit.weight))
        line.bias.copy_(torch.tensor(factor * fit.bias))
        line.share.fill_(share)
        if not share:
            constants += compress(Withheld.name_answers(output), fit.are_constant)
        session.note(f"{output.name}: {said}; {verdict}", "detail")
    network: Any = session.network
    network.medvid = replace(describe(network), constants=tuple(constants))
    session.run.update(
        caveat="" if probe.uses_network else PROBE_ALONE, fitted_on_validation=refits, motion_shares=shares
    )
    return left_out


def _answer_unseen(
    output: OutputSpec, fit: Fit, training: Sequence[Seen], judges: Sequence[Seen], factors: tuple[float, float]
) -> list[ScoredCase]:
    """Return numbers in their unit. The network knows the ``training`` videos, so the probe answers these."""
    answers = list(fit.left_out) if training else []
    if judges:
        answers.extend(_stack_scores(output, fit, judges) @ np.array(factors))
    numbers = (torch.from_numpy(np.array(output.center) + np.array(output.scale) * answer) for answer in answers)
    pairs = zip([*training, *judges], numbers, strict=True)
    return [with_truth(seen.case, [output], {output.name: own}) for seen, own in pairs]


def _read(probe: LinearProbe, session: Session, part: str) -> list[Seen]:
    """Run the network over the annotated videos of a part, each process its share."""
    windows: list[list[Tensor]] = []

    def keep(_: nn.Module, inputs: tuple[Any, ...]) -> None:
        summary = probe.summary(inputs[1])
        if not probe.fits_trend:
            summary[:, 2 * probe.width :] = 0  # a constant gets no weight
        windows.append([summary, *(inputs[0][output.name] for output in probe.outputs)])

    def read(case: Case) -> list[Floats]:
        windows.clear()
        with probe.register_forward_pre_hook(keep):
            predict_case(session.abilities, probe.outputs, case, choose_windows(session, part))
        return [torch.cat(values).cpu().double().mean(0).numpy() for values in zip(*windows, strict=True)]

    names = [output.name for output in probe.outputs]
    found = collect_from_cases(session, session.data.splits[part], probe.outputs, read, "linear probe")
    return [Seen(case, summary, dict(zip(names, answers, strict=True))) for case, (summary, *answers) in found]


def _truth(output: OutputSpec, videos: Sequence[Seen]) -> Truth:
    """Return the targets of videos."""
    true = np.array([seen.case.targets[output.name] for seen in videos], np.float64)
    return Truth.of(output, true, np.array(name_patients([seen.case for seen in videos])), balanced=True)


def _fit(output: OutputSpec, videos: Sequence[Seen], width: int) -> tuple[Fit, str, bool]:
    """Return the fit of an output, what it is in words, and whether it beats a constant on patients left out.

    Raises:
        DataError: fewer than two videos have a value of it.
    """
    if len(videos) < 2:
        raise DataError(
            f"A linear probe needs at least two training videos with {output.name!r}, and there are {len(videos)}. "
            "Add videos, or set model.linear_probe=false."
        )
    task, x, truth = task_of(output), np.stack([seen.summary for seen in videos]), _truth(output, videos)
    if task.several:
        parts = [_fit_one(x, width, truth.column(column)) for column in range(truth.values.shape[1])]
        weight, bias = np.concatenate([part.weight for part in parts]), np.concatenate([part.bias for part in parts])
        left_out = np.hstack([part.left_out for part in parts])
        are_constant = tuple(all(part.are_constant) for part in parts)
        fit = Fit(weight, bias, np.sum([part.losses for part in parts], 0), left_out, are_constant)
    else:
        fit = fit_simplest(x, width, truth, graded=truth.link == "sigmoid")
    reads = "mean features and their changes" if fit.weight[:, width:].any() else "mean features"
    patients = counted(len({seen.case.group_id for seen in videos}), "patient")
    said = f"a linear probe of {reads}, fitted on {patients}"
    if truth.link == "softmax":
        said += " as if all classes were equally common"
    constant = fit_scales(np.zeros((*truth.values.shape, 1)), truth, intercept=True)
    if not (is_useful := truth.shows(fit.losses, constant.losses)):
        said += ", does no better than a constant on those left out in turn"
    return fit, said, is_useful


def _fit_one(x: Floats, width: int, truth: Truth) -> Fit:
    """Fit one label or number on the cases where it is known; a constant, if these are of a single patient."""
    known = ~np.isnan(truth.values[:, 0])
    left_out = np.full((len(x), 1), np.nan)
    if len(set(truth.patients[known])) < 2:
        constant = fit_scales(np.zeros((len(x), 1, 1)), truth, intercept=True)
        return Fit(np.zeros((1, x.shape[1])), constant.intercept, constant.losses, left_out, are_constant=(True,))
    own = Truth(truth.values[known], truth.patients[known], truth.weights[known], truth.link)
    fit, losses = fit_simplest(x[known], width, own), np.zeros(len(x))
    losses[known] = fit.losses
    left_out[known] = fit.left_out
    return Fit(fit.weight, fit.bias, losses, left_out, fit.are_constant)


def _add_network(output: OutputSpec, fit: Fit, judges: Sequence[Seen], is_trained: bool) -> tuple[float, float, str]:
    """Return the factors of probe and network, and why: 1 and 0, unless both do better than the probe at any factor."""
    if not (judges and is_trained):
        why = "no validation patients can show a gain (split.val)" if is_trained else "they were not trained"
        return 1.0, 0.0, f"the network's own layers are not used, as {why}"
    truth, scores = _truth(output, judges), _stack_scores(output, fit, judges)
    alone, both = fit_scales(scores[..., :1], truth), fit_scales(scores, truth)
    if not truth.shows(both.losses, alone.losses):
        return 1.0, 0.0, "the network is no help on the validation patients, so it is not used"
    factor, share = both.factors.tolist()
    return factor, share, f"the network helps on the validation patients, so it counts {share / (factor + share):.0%}"


def _weigh_paths(
    output: OutputSpec, fit: Fit, is_useful: bool, judges: Sequence[Seen], given: float | None
) -> tuple[float, str]:
    """Return the network's share of the answer, of which the probe gets the rest, and the evidence in words.

    The probe answers alone if it has beaten a constant, and otherwise the network does. Another share must be better by
    more than a standard error over the validation patients. The measure is the squared error (for classes, the Brier
    score), because among few patients a single confident mistake would decide the likelihood.
    """
    share = 0.0 if is_useful else 1.0
    evidence = "no validation patients can weigh it against the network for motion (split.val)"
    if given is not None:
        share, evidence = given, "train.motion_share weighs it against the network for motion"
    elif judges:
        truth, scores = _truth(output, judges), _stack_scores(output, fit, judges)
        errors = {each: truth.compute_squared_errors(scores @ np.array([1 - each, each])) for each in SHARES}
        count = len({seen.case.group_id for seen in judges})
        most = 0.5 if is_useful and count < LEAST_TO_OVERRULE else 1.0
        best = min((each for each in SHARES if each <= most), key=lambda each: errors[each].sum())
        share = best if truth.shows(errors[best], errors[share]) else share
        patients = counted(count, "validation patient")
        evidence = (
            f"on {patients}, its squared error is {errors[0.0].mean():.3f}, and that of the network for motion is "
            f"{errors[1.0].mean():.3f}"
        )
    return share, f"{evidence}. Appearance counts {1 - share:.0%} and motion {share:.0%}"


def _stack_scores(output: OutputSpec, fit: Fit, videos: Sequence[Seen]) -> Floats:
    """Return the scores of the probe and of the network, [N,K,2]."""
    linear = np.stack([seen.summary for seen in videos]) @ fit.weight.T + fit.bias
    return np.stack([linear, np.stack([seen.network[output.name] for seen in videos])], 2)
