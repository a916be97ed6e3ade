"""Target encoding, which predicts a target from a case's category alone, and a permutation test against chance.

The prediction is the weighted mean target of the other patients in the category, shrunk towards the overall mean with
the weight of one patient. A category that no other patient has gets the overall mean, so an identifier predicts
nothing.

For example, if the overall mean is 0.5, and the three other patients from a site all have the target 1, the
prediction for a patient of that site is (3 + 0.5) / (3 + 1) = 0.875.
"""

import math
from dataclasses import dataclass

import numpy as np

from medvid_core.arrays import Floats, Integers

_MAX_PERMUTATIONS = 2000
"""The limit on the permutations of a test, unless its significance level cannot be reached with so few."""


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
        patients = np.unique(patients, return_inverse=True)[1]
        weights = 1 / (values @ values.sum(0)) if balanced else np.ones(len(values))
        return cls(values, patients, weights * (patients.max() + 1) / weights.sum(), balanced)

    def sum_by_group(self, groups: Integers, min_groups: int = 0) -> Floats:
        """Return the weighted sum of the values in each group, and last the sum of the weights, [groups,K+1]."""
        columns = (*(self.values.T * self.weights), self.weights)
        return np.stack([np.bincount(groups, column, min_groups) for column in columns], 1)


def predict(targets: Targets, categories: Integers, new_categories: Integers) -> Floats:
    """Return the prediction [M,K] for new cases from their categories [M], given those of the known cases [N]."""
    sums = targets.sum_by_group(categories, int(new_categories.max()) + 1)
    total = sums.sum(0)
    return _compute_shrunk_mean(sums[new_categories], total[:-1] / total[-1])


def _compute_shrunk_mean(sums: Floats, overall: Floats) -> Floats:
    """Return the means [N,K] of `Targets.sum_by_group`'s sums [N,K+1], with ``overall`` added at weight 1."""
    mean: Floats = (sums[:, :-1] + overall) / (sums[:, -1:] + 1)
    return mean


class LeaveOnePatientOut:
    """Predicts each patient's cases from all other patients. It needs at least two patients.

    Attributes:
        targets: the targets of the N cases.
        rebalance: for each case, the factor [N,K] that restores each class's total weight without its patient.
        overall: for each case, the mean target [N,K] of all other patients: the prediction without a category.
        error: the weighted squared error of that prediction.
    """

    def __init__(self, targets: Targets) -> None:
        self.targets = targets
        patient_sums = targets.sum_by_group(targets.patients)
        total_sums = patient_sums.sum(0)
        other_sums = (total_sums - patient_sums)[targets.patients]
        # Holding out a patient lowers the weight of their classes, which would bias against the true class.
        other_class_weights = other_sums[:, :-1]
        is_class_left = other_class_weights > 1e-9
        self.rebalance = total_sums[:-1] / np.maximum(other_class_weights, 1e-9) * is_class_left
        other_sums = self._rebalance_sums(other_sums)
        self.overall = other_sums[:, :-1] / other_sums[:, -1:]
        self.error = self._compute_error(self.overall)

    def _rebalance_sums(self, sums: Floats) -> Floats:
        """Return sums over the other patients [N,K+1] with the weights that these alone would get."""
        if not self.targets.balanced:
            return sums
        classes = sums[:, :-1] * self.rebalance
        return np.hstack([classes, classes.sum(1, keepdims=True)])

    def _compute_error(self, predicted: Floats) -> float:
        return float(self.targets.weights @ ((predicted - self.targets.values) ** 2).sum(1))

    def predict(self, categories: Integers) -> Floats:
        """Return the prediction [N,K] from the categories [N]."""
        targets = self.targets
        # Number each combination of a category and a patient, to subtract a patient's own cases from their category.
        combinations = np.unique(categories * len(categories) + targets.patients, return_inverse=True)[1]
        category_sums = targets.sum_by_group(categories)[categories]
        same_patient_sums = targets.sum_by_group(combinations)[combinations]
        return _compute_shrunk_mean(self._rebalance_sums(category_sums - same_patient_sums), self.overall)

    def compute_explained(self, categories: Integers) -> float:
        """Return the fraction of the overall mean's squared error that the categories [N] remove."""
        return 1 - self._compute_error(self.predict(categories)) / self.error

    def beats_chance(self, categories: Integers, level: float) -> bool:
        """Whether a permutation test over patients has a p-value of at most ``level``.

        Each patient gets the categories of another (the "donor"), in random order, repeated if that one has fewer
        cases. The test stops as soon as too many permutations have done as well as the real categories.
        """
        patients = self.targets.patients
        observed = self.compute_explained(categories)
        rng = np.random.default_rng(0)
        case_counts = np.bincount(patients)
        starts = case_counts.cumsum() - case_counts  # where each patient's cases begin, once sorted by patient
        index_in_patient = np.empty_like(patients)
        index_in_patient[np.argsort(patients, kind="stable")] = np.arange(len(patients)) - np.repeat(
            starts, case_counts
        )
        max_exceedances = max(1, min(10, int(level * _MAX_PERMUTATIONS)))
        num_exceedances = 1  # the observed data count as one permutation
        for _ in range(math.ceil(max_exceedances / level) - 1):
            # Sort the cases by patient, and at random within each patient.
            shuffled = categories[np.argsort(patients + rng.random(len(patients)))]
            donors = rng.permutation(len(case_counts))[patients]
            permuted = shuffled[starts[donors] + index_in_patient % case_counts[donors]]
            if self.compute_explained(permuted) >= observed - 1e-9:
                num_exceedances += 1
            if num_exceedances > max_exceedances:
                return False
        return True
