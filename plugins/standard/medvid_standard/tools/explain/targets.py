"""Choose the *target* of an explanation: the one number of a model's output that is explained.

It is the log odds of the class in question, ``log p / (1 - p)``, or the number itself for a regression. Log odds, not
logits: a single logit describes the first class as well as the second, with the opposite sign, and a softmax ignores a
shift common to all logits.

An ordinal output with the grades 0, 1 and 2 has two values: those of "above 0" and "above 1".
"""

from dataclasses import dataclass

from torch import Tensor, nn

from medvid.measuring.names import respell
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec

EXPLAINED_TASKS = ("classification", "multilabel", "ordinal", "regression")
"""Tasks with one prediction for a whole clip."""

NEGATION_PREFIX = "not "
"""Written before a class name, it selects the evidence against that class."""


@dataclass(frozen=True)
class AttributionTarget:
    """The scalar to be explained: one value of one of a model's outputs.

    Attributes:
        output: the output.
        index: index of the value: a class, a label, "above grade k", or a regressed number.
        negated: whether the evidence against it is explained.
    """

    output: OutputSpec
    index: int
    negated: bool = False

    @property
    def label(self) -> str:
        """The target as text, in the form that `parse_target` parses."""
        label = self.output.classes[self.index]
        if self.output.task == "ordinal":
            label = f"above {label}"
        return NEGATION_PREFIX + label if self.negated else label

    def score(self, logits: Tensor) -> Tensor:
        """Return the log odds, or the number, [B], of the model's output, [B,K]."""
        value = logits[:, self.index]
        if self.output.task == "classification":  # of a softmax
            other_indices = [index for index in range(logits.shape[1]) if index != self.index]
            value = value - logits[:, other_indices].logsumexp(1)
        return -value if self.negated else value

    def select_prediction(self, predicted: Tensor) -> float:
        """Return the probability, or the number, in the prediction for a video, [K]."""
        value = float(predicted[self.index])
        return 1 - value if self.negated and self.output.task != "regression" else value


def select_output(info: ModelInfo, name: str = "") -> OutputSpec:
    """Return the output to explain.

    Args:
        info: the model.
        name: name of the output; empty: the only one that can be explained.

    Raises:
        ConfigError: there is no output of that name, it cannot be explained, or there are several.
    """
    all_names = [output.name for output in info.outputs]
    name = respell(name, all_names)  # as the model spells it
    if name and name not in all_names:
        raise ConfigError(
            f"--output {name}: the model has no such output.{did_you_mean(name, all_names)} "
            f"It has: {', '.join(all_names)}."
        )
    requested = [output for output in info.outputs if output.name == name] if name else info.outputs
    matches = [output for output in requested if output.task in EXPLAINED_TASKS]
    if len(matches) == 1:
        return matches[0]

    choices = ", ".join(output.name for output in info.outputs if output.task in EXPLAINED_TASKS)
    if matches:
        raise ConfigError(f"The model has several outputs: say which to explain with --output ({choices}).")
    unsupported = requested[0]
    alternatives = f"of this model {choices}" if choices else "of which this model has none"
    raise ConfigError(
        f"Output {unsupported.name!r} ({unsupported.task}) cannot be explained: it has a value for every frame or "
        f"pixel. Only outputs for whole videos can be explained ({', '.join(EXPLAINED_TASKS)}), {alternatives}."
    )


def parse_target(output: OutputSpec, wanted: str) -> AttributionTarget:
    """Parse the user's ``--class`` into a target.

    Args:
        output: the output it is about.
        wanted: a class or label; for grades the one to exceed (``2`` or ``above 2``); a number. With ``not`` in front:
            the evidence against it.

    Raises:
        ConfigError: the output has no such class.
    """
    if output.task == "ordinal":
        labels = output.classes[:-1]  # nothing lies above the highest grade
        index_by_label = {f"above {label}": index for index, label in enumerate(labels)}
    else:
        labels = output.classes
        index_by_label = {}
    index_by_label |= {label: index for index, label in enumerate(labels)}

    def find_index(text: str) -> int | None:
        label = respell(text, index_by_label, numbers=output.task == "regression")  # as the model spells it
        return index_by_label.get(label)

    # Try the text as it is first, since the name of a class may itself begin with "not ".
    index = find_index(wanted)
    if index is not None:
        return AttributionTarget(output, index)
    index = find_index(wanted.removeprefix(NEGATION_PREFIX))
    if index is not None:
        return AttributionTarget(output, index, negated=True)
    kind = {"ordinal": "grade to lie above", "regression": "number"}.get(output.task, "class")
    raise ConfigError(
        f"--class {wanted}: output {output.name!r} has no such {kind}.{did_you_mean(wanted, index_by_label)} "
        f"It has: {', '.join(labels)}."
    )


def choose_predicted_target(output: OutputSpec, predicted: Tensor) -> AttributionTarget:
    """Return the target that matches a video's prediction [K].

    It is the likeliest class or label, the regressed number, or for grade k "above k - 1". For the lowest grade, it is
    "not above" that grade.
    """
    if output.task == "regression":
        return AttributionTarget(output, index=0)
    if output.task != "ordinal":
        return AttributionTarget(output, index=int(predicted.argmax()))
    grade = int((predicted > 0.5).sum())
    if grade == 0:
        return AttributionTarget(output, index=0, negated=True)
    return AttributionTarget(output, index=grade - 1)


class TargetScorer(nn.Module):
    """Wraps a model, in evaluation mode, so that it returns only the scalar to be explained.

    Args:
        model: made by medvid; its parameters must not require gradients, which would be computed in vain.

    Attributes:
        target: the value to return. Set it before each video.
    """

    target: AttributionTarget

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self.eval()

    def forward(self, batch: Batch) -> Tensor:
        """Return the target's log odds, or its regressed number, [B,1]."""
        return self.target.score(self.model(batch)[self.target.output.name].float())[:, None]
