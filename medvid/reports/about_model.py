"""Plain-language sentences on what a model predicts, what it was trained on, and how well it scored."""

from collections.abc import Mapping, Sequence

from medvid.formatting import counted, joined, metric_name, number, truncate_text
from medvid.reports.names import name_structure
from medvid.runs.training_summary import MIN_SCORED_PATIENTS, TrainingSummary
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import find_mask_output


def describe_outputs(info: ModelInfo) -> str:
    """Return a sentence on the structures that a model segments and the other outputs that it predicts."""
    masks = find_mask_output(info.outputs)
    phrases = []
    for output in info.outputs:
        if output is masks:
            structures = [name_structure(label) for label in output.mask_classes[1:]]
            phrases.append(f"outlines {truncate_text(joined(structures), 200)}")
        else:
            classes = f" ({truncate_text(', '.join(output.classes), 100)})" if len(output.classes) > 1 else ""
            phrases.append(f"predicts {output.name.replace('_', ' ')}{classes}")
    return f"This model {joined(phrases)}."


def _describe_initial_weights(weights: Mapping[str, str]) -> list[str]:
    """Name the initial weights only if they are published: a private file's name may identify a patient."""
    if not weights.get("name"):
        return []
    name = f"the weights {weights['name']}" if weights.get("trained_on") else "earlier weights"
    return [f"Its training began from {name}."]


def describe_training(members: Sequence[ModelInfo]) -> list[str]:
    """Return sentences on the training data and test score of a model, or of the members of an ensemble."""
    summaries = [summary for info in members if (summary := TrainingSummary.from_dict(info.training_summary))]
    subject = "The model" if len(members) == 1 else f"The predictions are the mean of {len(members)} models. Each"
    origin = _describe_initial_weights(members[0].weights)
    if len(summaries) < len(members):
        return ["The model's file does not say what it was trained on, nor how well it scored.", *origin]
    is_synthetic = members[0].synthetic
    video_noun = "synthetic video" if is_synthetic else "video"
    videos = _format_count_range([summary.videos for summary in summaries], video_noun)
    patients = _format_count_range([summary.patients for summary in summaries], "patient")
    if all(summary.patients == summary.videos for summary in summaries):  # as when the data name no patients
        patients = f"at most {patients}"
    training_data = f"{subject} was trained on {videos}" + ("." if is_synthetic else f" of {patients}.")
    return [training_data, *origin, *_describe_scores(summaries)]


def _describe_scores(summaries: Sequence[TrainingSummary]) -> list[str]:
    """Return sentences on the test score, the best baseline, and the reasons why the score may be optimistic."""
    if any(summary.split == "train" for summary in summaries):
        return ["It has not been tested on other patients."]
    patients = _format_count_range([summary.scored_patients for summary in summaries], "other patient")
    scores = [summary.score for summary in summaries if summary.score]
    if len(scores) < len(summaries):
        is_small = any(summary.scored_patients < MIN_SCORED_PATIENTS for summary in summaries)
        return [f"It was tested on {patients}, which {'is too few for a' if is_small else 'gave no'} score."]
    value = _format_range([score.value for score in scores])
    direction = "higher" if scores[0].is_higher_better else "lower"
    sentences = [f"On {patients} it scored {value} ({metric_name(scores[0].metric)}; {direction} is better)."]
    if baselines := [score.baseline for score in scores if score.baseline is not None]:
        sentences.append(f"The best simple baseline scored {_format_range(baselines)}.")
    if not any(score.beats_baseline for score in scores):
        sentences.append("So the test does not show that it has learnt anything.")
    if any(summary.split == "val" for summary in summaries):
        sentences.append("These patients were also used to choose its weights, so the score is optimistic.")
    if any(score.may_flatter for score in scores):
        sentences.append("This test has a weakness, so the score may be optimistic: see the report of its training.")
    return [*sentences, "It may do worse on videos from another scanner or hospital."]


def _format_count_range(counts: Sequence[int], noun: str) -> str:
    largest = counted(max(counts), noun)
    return largest if min(counts) == max(counts) else f"{min(counts)} to {largest}"


def _format_range(values: Sequence[float]) -> str:
    return " to ".join(dict.fromkeys(number(value) for value in (min(values), max(values))))
