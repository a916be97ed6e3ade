"""Tell a reader what a model does, what it has learnt from, and how well it scored."""

from collections.abc import Mapping, Sequence

from medvid.formatting import counted, joined, metric_name, number, shortened
from medvid.reports.names import name_structure
from medvid.runs.training_summary import FEWEST_PATIENTS, TrainingSummary
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import masks_of


def describe_outputs(info: ModelInfo) -> str:
    """Say in a sentence what a model outlines and predicts."""
    masks = masks_of(info.outputs)
    phrases = []
    for output in info.outputs:
        if output is masks:
            structures = [name_structure(label) for label in output.mask_classes[1:]]
            phrases.append(f"outlines {shortened(joined(structures), 200)}")
        else:
            classes = f" ({shortened(', '.join(output.classes), 100)})" if len(output.classes) > 1 else ""
            phrases.append(f"predicts {output.name.replace('_', ' ')}{classes}")
    return f"This model {joined(phrases)}."


def _describe_start(weights: Mapping[str, str]) -> list[str]:
    """Name published weights. The name of somebody's own file may hold a patient's, and the page may be sent."""
    if not weights.get("name"):
        return []
    name = f"the weights {weights['name']}" if weights.get("trained_on") else "earlier weights"
    return [f"Its training began from {name}."]


def describe_training(members: Sequence[ModelInfo]) -> list[str]:
    """Say in sentences what a model, or each of the models whose answers are averaged, has learnt from and scored."""
    summaries = [summary for info in members if (summary := TrainingSummary.from_dict(info.training_summary))]
    subject = "The model" if len(members) == 1 else f"The answers are the mean of {len(members)} models. Each"
    origin = _describe_start(members[0].weights)
    if len(summaries) < len(members):
        return ["The model's file does not say what it has learnt from, nor how well it scored.", *origin]
    videos = _count_range([each.videos for each in summaries], "synthetic video" if members[0].synthetic else "video")
    patients = _count_range([each.patients for each in summaries], "patient")
    if all(each.patients == each.videos for each in summaries):  # as when the data name no patients
        patients = f"at most {patients}"
    learnt = f"{subject} has learnt from {videos}" + ("." if members[0].synthetic else f" of {patients}.")
    return [learnt, *origin, *_describe_scores(summaries)]


def _describe_scores(summaries: Sequence[TrainingSummary]) -> list[str]:
    if any(each.split == "train" for each in summaries):
        return ["It has not been tested on other patients."]
    patients = _count_range([each.scored_patients for each in summaries], "other patient")
    scores = [each.score for each in summaries if each.score]
    if len(scores) < len(summaries):
        is_small = any(each.scored_patients < FEWEST_PATIENTS for each in summaries)
        return [f"It was tested on {patients}, which {'is too few for a' if is_small else 'gave no'} score."]
    value = _format_range([score.value for score in scores])
    direction = "higher" if scores[0].is_higher_better else "lower"
    sentences = [f"On {patients} it scored {value} ({metric_name(scores[0].metric)}; {direction} is better)."]
    if baselines := [score.baseline for score in scores if score.baseline is not None]:
        sentences.append(f"The best simple baseline scored {_format_range(baselines)}.")
    if not any(score.beats_baseline for score in scores):
        sentences.append("So the test does not show that it has learnt anything.")
    if any(each.split == "val" for each in summaries):
        sentences.append("These patients also chose its weights, so the score flatters it.")
    if any(score.may_flatter for score in scores):
        sentences.append("This test has a weakness and may flatter it: see the report of its training.")
    return [*sentences, "It may do worse on videos from another scanner or hospital."]


def _count_range(counts: Sequence[int], noun: str) -> str:
    largest = counted(max(counts), noun)
    return largest if min(counts) == max(counts) else f"{min(counts)} to {largest}"


def _format_range(values: Sequence[float]) -> str:
    return " to ".join(dict.fromkeys(number(value) for value in (min(values), max(values))))
