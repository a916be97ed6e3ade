"""The verdict of a report: the sentences that compare the model's first ("headline") metric with trivial baselines.

A trivial baseline is a simple predictor that is scored on the same cases, such as a constant. The main verdicts are:

    a baseline is not beaten    "The model does not beat the …", highlighted as bad
    a win is not significant    "The model scores better than the …, but on these cases that may be chance."
    every win is significant    "The model beats all trivial baselines", highlighted as good
"""

from collections.abc import Sequence
from dataclasses import dataclass

from medvid.evaluation.results import MODEL_DEPENDENT_BASELINES
from medvid.formatting import joined, number
from medvid.reports.rundata import RunData


@dataclass(frozen=True)
class Verdict:
    """The comparison with the baselines: a ``claim``, highlighted with the CSS class ``style``, and further text."""

    claim: str = ""
    style: str = ""
    explanation: str = ""


@dataclass(frozen=True)
class _BaselineOutcomes:
    """How the model compares with the baselines that have a value. Each is described as "the LABEL (VALUE)".

    Attributes:
        clearly_beaten: those that the model beats significantly.
        narrowly_beaten: those that it beats by a margin that may be chance.
        unbeaten: those that it does not beat, by their key in the record.
    """

    clearly_beaten: list[str]
    narrowly_beaten: list[str]
    unbeaten: dict[str, str]


def compare_with_baselines(run: RunData) -> Verdict:
    """Return whether the model beats the trivial baselines that have a value: clearly, perhaps by chance, or not."""
    if _ignores_videos(run):
        return Verdict("The predictions do not use the videos, so this is the result of a baseline.", style="bad")
    if not run.results.baselines:
        return Verdict(explanation="No trivial baseline was scored, so there is nothing to compare the value with.")
    outcomes = _group_baselines(run)
    if outcomes.unbeaten:
        return _describe_unbeaten(outcomes, are_fitted_to_scored_cases="baselines_fitted_to" in run.record)
    if outcomes.narrowly_beaten:
        return Verdict(explanation=f"The model {_describe_narrow_wins(outcomes)}{_describe_clear_wins(outcomes)}")
    return _describe_success(outcomes.clearly_beaten, num_baselines=len(run.results.baselines))


def _ignores_videos(run: RunData) -> bool:
    """Return whether ``train.shrink``, which blends each predicted number with a baseline, gave the network no say."""
    network_weights = run.record.get("video_shares", ())  # one for each predicted number
    return len(run.outputs) == 1 and set(network_weights) == {0}


def _group_baselines(run: RunData) -> _BaselineOutcomes:
    """Compare the model's headline metric with that of each baseline."""
    results = run.results
    model = results.rows[0]
    baselines = {key: row for key, row in results.baselines.items() if row[run.headline].is_defined}
    descriptions = {key: f"the {row.label} ({number(row[run.headline].value)})" for key, row in baselines.items()}
    unbeaten = {key: descriptions[key] for key, row in baselines.items() if not results.beats(model, row)}
    clearly_beaten = [descriptions[key] for key, row in baselines.items() if results.beats_clearly(model, row)]
    narrowly_beaten = [text for key, text in descriptions.items() if key not in unbeaten and text not in clearly_beaten]
    return _BaselineOutcomes(clearly_beaten, narrowly_beaten, unbeaten)


def _describe_success(beaten: Sequence[str], num_baselines: int) -> Verdict:
    """Return the verdict on a model that clearly beats every baseline that has a value."""
    if len(beaten) < num_baselines:  # some baselines have no value, so "all" cannot be claimed
        return Verdict(f"The model beats {joined(beaten)}." if beaten else "", style="good")
    phrase_by_count = {1: "the trivial baseline", 2: "both trivial baselines"}
    all_baselines = phrase_by_count.get(num_baselines, "all trivial baselines")
    return Verdict(f"The model beats {all_baselines}", style="good", explanation=f": {joined(beaten)}.")


def _describe_unbeaten(outcomes: _BaselineOutcomes, are_fitted_to_scored_cases: bool) -> Verdict:
    """Return the verdict on a model that fails to beat at least one baseline."""
    verb = "does not beat" if len(outcomes.unbeaten) == 1 else "beats neither"
    claim = f"The model {verb} {' nor '.join(outcomes.unbeaten.values())}."
    wins = _describe_clear_wins(outcomes)
    if outcomes.narrowly_beaten:
        wins += f" It {_describe_narrow_wins(outcomes)}"
    # On a few cases, or on one class, nothing can beat such baselines, so the claim is not highlighted as a failure.
    if are_fitted_to_scored_cases:
        return Verdict(explanation=claim + wins)

    unbeaten_keys = set(outcomes.unbeaten)
    if unbeaten_keys == {"single-frames"}:
        conclusion = "Following the video through time has not helped on these cases."
    elif unbeaten_keys <= set(MODEL_DEPENDENT_BASELINES):
        conclusion = "Training has not helped: this result is of no use yet."
    else:
        conclusion = "A predictor that never looks at the video does at least as well: this result is of no use yet."
    return Verdict(claim, style="bad", explanation=f"{wins} {conclusion}")


def _describe_clear_wins(outcomes: _BaselineOutcomes) -> str:
    return f" It does beat {joined(outcomes.clearly_beaten)}." if outcomes.clearly_beaten else ""


def _describe_narrow_wins(outcomes: _BaselineOutcomes) -> str:
    return f"scores better than {joined(outcomes.narrowly_beaten)}, but on these cases that may be chance."
