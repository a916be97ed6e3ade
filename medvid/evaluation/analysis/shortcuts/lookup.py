"""Target encoding, which predicts a target from a case's category alone, and a permutation test against chance.

The prediction is the weighted mean target of the other patients in the category, shrunk towards the overall mean with
the weight of one patient. A category that no other patient has gets the overall mean, so an identifier predicts
nothing.

For example, if the overall mean is 0.5, and the three other patients from a site all have the target 1, the
prediction for a patient of that site is (3 + 0.5) / (3 + 1) = 0.875.

Shapes: N cases have known targets, M are new, and a target has K values, such as K one-hot classes. Means are computed
from "sums" [...,K+1]: the K weighted sums of the values, followed by the sum of the weights. So the sums of a set of
cases can be subtracted from those of a larger set.
"""

import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from medvid_core.arrays import Floats, Integers

_MAX_PERMUTATIONS = 2000
"""The limit on the permutations of a test, unless its significance level cannot be reached with so few."""

_MAX_EXCEEDANCES = 10
"""The most permutations that may do as well as the real categories in a test that passes."""

_ROUNDING_ERROR = 1e-9


@dataclass(frozen=True)
class Targets:
    """The targets of N cases, with their patients and sample weights.

    Attributes:
        values: [N,K]; classes are one-hot.
        patients: the patient of each case [N], numbered from 0 without gaps.
        weights: [N]; they add up to the number of patients.
        balanced: whether the values are classes, which then weigh the same.
    """

    values: Floats
    patients: Integers
    weights: Floats
    balanced: bool

    @classmethod
    def build(cls, values: Floats, patients: Integers, balanced: bool) -> Targets:
        """Weigh every case the same, as training and metrics do; if ``balanced``, every class."""
        _, patients = np.unique(patients, return_inverse=True)
        num_patients = patients.max() + 1
        if balanced:
            size_of_own_class = values @ values.sum(0)
            weights = 1 / size_of_own_class
        else:
            weights = np.ones(len(values))
        return cls(values, patients, weights * num_patients / weights.sum(), balanced)

    def sum_by_group(self, groups: Integers, min_groups: int = 0) -> Floats:
        """Return the sums [G,K+1] of G groups of cases, given the group of each case [N]."""
        columns = (*(self.values.T * self.weights), self.weights)
        return np.stack([np.bincount(groups, column, min_groups) for column in columns], 1)


def predict(targets: Targets, categories: Integers, new_categories: Integers) -> Floats:
    """Return the prediction [M,K] for new cases from their categories [M], given those of the known cases [N]."""
    category_sums = targets.sum_by_group(categories, min_groups=int(new_categories.max()) + 1)
    overall_mean = _compute_mean(category_sums.sum(0))
    return _compute_shrunk_mean(category_sums[new_categories], overall_mean)


def _split_sums(sums: Floats) -> tuple[Floats, Floats]:
    """Split sums [...,K+1] into those of the values [...,K] and that of the weights [...,1]."""
    return sums[..., :-1], sums[..., -1:]


def _compute_mean(sums: Floats) -> Floats:
    value_sums, weight_sum = _split_sums(sums)
    mean: Floats = value_sums / weight_sum
    return mean


def _compute_shrunk_mean(sums: Floats, overall_mean: Floats) -> Floats:
    """Return the means [...,K] after adding one more patient, whose target is ``overall_mean``."""
    value_sums, weight_sum = _split_sums(sums)
    mean: Floats = (value_sums + overall_mean) / (weight_sum + 1)
    return mean


class LeaveOnePatientOut:
    """Predicts each patient's cases from all other patients. It needs at least two patients.

    Holding out a patient lowers the total weight of that patient's class, which would bias the prediction against the
    true class. So the other patients are "rebalanced": each class is scaled back to its original total weight.
    """

    def __init__(self, targets: Targets) -> None:
        self.targets = targets
        patient_sums = targets.sum_by_group(targets.patients)
        total_sums = patient_sums.sum(0)
        other_sums = (total_sums - patient_sums)[targets.patients]  # for each case, of all other patients

        total_class_weights, _ = _split_sums(total_sums)
        other_class_weights, _ = _split_sums(other_sums)
        is_class_left = other_class_weights > _ROUNDING_ERROR
        self._class_factors = total_class_weights / np.maximum(other_class_weights, _ROUNDING_ERROR) * is_class_left

        self._overall_means = _compute_mean(self._rebalance(other_sums))  # the prediction [N,K] without a category
        self._error_of_overall_means = self._compute_error(self._overall_means)

    def _rebalance(self, sums: Floats) -> Floats:
        """Rebalance each case's sums [N,K+1] over other patients. Targets that are not classes stay as they are."""
        if not self.targets.balanced:
            return sums
        class_weights, _ = _split_sums(sums)
        class_weights = class_weights * self._class_factors
        return np.hstack([class_weights, class_weights.sum(1, keepdims=True)])

    def _compute_error(self, predicted: Floats) -> float:
        return float(self.targets.weights @ ((predicted - self.targets.values) ** 2).sum(1))

    def predict(self, categories: Integers) -> Floats:
        """Return the prediction [N,K] from the categories [N]."""
        targets = self.targets
        # Number each combination of a category and a patient, to subtract a patient's own cases from their category.
        _, combinations = np.unique(categories * len(categories) + targets.patients, return_inverse=True)
        category_sums = targets.sum_by_group(categories)[categories]
        same_patient_sums = targets.sum_by_group(combinations)[combinations]
        return _compute_shrunk_mean(self._rebalance(category_sums - same_patient_sums), self._overall_means)

    def compute_explained(self, categories: Integers) -> float:
        """Return the fraction of the overall mean's squared error that the categories [N] remove."""
        return 1 - self._compute_error(self.predict(categories)) / self._error_of_overall_means

    def beats_chance(self, categories: Integers, level: float) -> bool:
        """Whether a permutation test over patients has a p-value of at most ``level``.

        The p-value is the fraction of "exceedances": permutations that explain as much as the real categories. The
        test stops as soon as there are too many.
        """
        observed = self.compute_explained(categories)
        max_exceedances = max(1, min(_MAX_EXCEEDANCES, int(level * _MAX_PERMUTATIONS)))
        num_permutations = math.ceil(max_exceedances / level)
        num_exceedances = 1  # the real categories count as the first permutation
        permutations = _permute_among_patients(categories, self.targets.patients)
        for permuted in itertools.islice(permutations, num_permutations - 1):
            if self.compute_explained(permuted) >= observed - _ROUNDING_ERROR:
                num_exceedances += 1
            if num_exceedances > max_exceedances:
                return False
        return True


def _permute_among_patients(categories: Integers, patients: Integers) -> Iterator[Integers]:
    """Yield categories [N] without end, in which each patient has those of a random patient, the "donor".

    The donor's categories come in random order, and are repeated if the donor has fewer cases: a patient with three
    cases may get (b, a, b) from a donor with (a, b).
    """
    rng = np.random.default_rng(0)
    case_counts = np.bincount(patients)
    first_positions = case_counts.cumsum() - case_counts  # where each patient's cases begin, once sorted by patient
    sorted_positions = np.argsort(np.argsort(patients, kind="stable"))  # where each case is then
    index_in_patient = sorted_positions - first_positions[patients]
    while True:
        random_order_within_patients = np.argsort(patients + rng.random(len(patients)))
        sorted_categories = categories[random_order_within_patients]
        donors = rng.permutation(len(case_counts))[patients]
        index_in_donor = index_in_patient % case_counts[donors]
        yield sorted_categories[first_positions[donors] + index_in_donor]
