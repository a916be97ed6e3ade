"""Classes, grades and labels as binary findings, and the minimum numbers of patients for reporting a statistic."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from medvid.evaluation.gather import stack_case_values, stack_predictions
from medvid.measuring.vocabulary import find_normal
from medvid.prediction.pooling.bags import is_distribution
from medvid_core.arrays import Bools, Floats
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

MIN_PATIENTS = 10
MIN_PATIENTS_PER_CLASS = 5
TOO_FEW_PATIENTS = f"fewer than {MIN_PATIENTS} patients"
TOO_FEW = f"{TOO_FEW_PATIENTS}, or fewer than {MIN_PATIENTS_PER_CLASS} with or without the finding"


@dataclass(frozen=True)
class Finding:
    """A binary finding in the N cases where it is known: a class against the rest, a label, or "above this grade".

    Attributes:
        name: as in the columns ``p/<output>/<name>``.
        column: its index among the output's probabilities.
        p: its probability, [N].
        y: whether it is present, [N].
        patients: the patient of each case, [N].
    """

    name: str
    column: int
    p: Floats
    y: Bools
    patients: npt.NDArray[np.str_]

    @property
    def has_enough_patients(self) -> bool:
        """Whether there are enough patients to report a statistic; see `TOO_FEW`."""
        minority_count = min(len(set(self.patients[self.y])), len(set(self.patients[~self.y])))
        return len(set(self.patients)) >= MIN_PATIENTS and minority_count >= MIN_PATIENTS_PER_CLASS


def encode_binary_targets(output: OutputSpec, true: Floats) -> Floats:
    """Encode targets [N,...] like the probabilities, [N,K]: 1, 0, or NaN where unknown."""
    if task_of(output).several:
        return true
    class_indices = np.arange(len(task_of(output).labels(output)))
    if is_distribution(output):  # mutually exclusive classes: one-hot
        return np.asarray(class_indices == true[:, None], np.float64)
    return np.asarray(class_indices < true[:, None], np.float64)  # grades: cumulative


def list_findings(output: OutputSpec, cases: Sequence[ScoredCase], keep_normal_class: bool = False) -> list[Finding]:
    """Return the findings of an output; of two classes only the positive one, unless ``keep_normal_class``."""
    predicted, true = stack_predictions(cases, output)
    is_annotated = stack_case_values(cases, ("annotated", output.name), lambda case: output.name in case.true)
    patients = stack_case_values(cases, "patient", lambda case: case.group_id)[is_annotated.astype(bool)]
    names = task_of(output).labels(output)
    binary_targets = encode_binary_targets(output, true)
    binary_findings = []
    for column, (name, y) in enumerate(zip(names, binary_targets.T, strict=True)):
        is_known = ~np.isnan(y)
        finding = Finding(name, column, p=predicted[is_known, column], y=y[is_known] > 0.5, patients=patients[is_known])
        binary_findings.append(finding)
    if is_distribution(output) and len(binary_findings) == 2 and not keep_normal_class:
        del binary_findings[find_normal(output.classes)]
    return binary_findings


def has_findings(output: OutputSpec) -> bool:
    """Whether an output consists of probabilities for a whole case."""
    return task_of(output).has_probabilities and task_of(output).belongs_to == "clip"
