"""The task with an answer for every pixel."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from medvid.measuring.vocabulary import LESION_METRICS, term
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task

if TYPE_CHECKING:
    from torch import Tensor

    from medvid_core.data.cases import Case

_DISTANCES = ("hausdorff", "hd95", "assd")
_AT_PHASES = ("dice-ed", "dice-es", "hausdorff-ed", "hausdorff-es", "assd-ed", "assd-es")


class Segmentation(Task):
    """A class for every pixel. With one class, it is opposed to the background; with more, the first is the background.

    The contents of masks are read by `medvid.cohort.contents`, and scored by `medvid_core.evaluation.scoring`.
    """

    name = "segmentation"
    belongs_to = "pixel"
    outlines_objects = True
    of_cases = False
    loss = "dice-ce"
    metrics = ("dice", "jaccard", "precision", "recall", "specificity", "f-measure", "mae")

    def further_metrics(self, output: OutputSpec, cases: Sequence[Case]) -> tuple[str, ...]:
        """Return the metrics of lesions, if any, and those of hearts if one class is the left ventricle.

        Distances need no more. End diastole and end systole need a case with two annotated frames. The ejection
        fraction also needs the long axis in every case: a short-axis slice gives no volume.
        """
        of_lesions = LESION_METRICS if output.lesions else ()
        structures = [found.name for name in self.classes(output) if (found := term(name, "structure"))]
        drawn = [case for case in cases if self.is_known(case, output)]
        if structures.count("lv") != 1 or not drawn:
            return of_lesions
        if not any((case.frames if case.labelled is None else len(case.labelled)) > 1 for case in drawn):
            return (*of_lesions, *_DISTANCES)
        volumes = all(_shows_long_axis(case, "la" in structures) for case in drawn)
        if not volumes:
            return (*of_lesions, *_DISTANCES, *_AT_PHASES)
        of_atrium = ("atrial-volume",) if structures.count("la") == 1 else ()
        is_stated = any("ejection_fraction" in case.targets and case.view == "2CH" for case in drawn)  # as in CAMUS
        of_camus = ("ejection-fraction-camus",) if is_stated else ()
        return (
            *of_lesions,
            *_DISTANCES,
            *_AT_PHASES,
            "ejection-fraction",
            *of_camus,
            "longitudinal-strain",
            *of_atrium,
        )

    def is_known(self, case: Case, output: OutputSpec) -> bool:
        """Whether any frame has a mask."""
        return "mask" in case.streams and case.labelled != ()

    def classes(self, output: OutputSpec) -> tuple[str, ...]:
        """Return the classes without the background."""
        return output.classes if len(output.classes) == 1 else output.classes[1:]

    def activate(self, raw: Tensor) -> Tensor:
        """Return probabilities [B,T,K,H,W]: independent for one class, else adding up to 1."""
        return raw.sigmoid() if raw.shape[2] == 1 else raw.softmax(2)

    def about_positive(self, output: OutputSpec) -> str:
        """Say that each class is positive in turn."""
        return f"{output.name}: positive is each class in turn, against all others."


def _shows_long_axis(case: Case, with_atrium: bool) -> bool:
    """Whether the view is apical; if it is not known, whether the left atrium is annotated beside the ventricle."""
    from medvid.measuring import gate

    return not gate.view_obstacle(case) and (with_atrium or bool(gate.view_of(case)))
