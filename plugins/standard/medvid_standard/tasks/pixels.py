"""The segmentation task. `medvid_core.tasks.Task` documents the methods."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from medvid.measuring.vocabulary import LESION_METRICS, find_term
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task

if TYPE_CHECKING:
    from torch import Tensor

    from medvid_core.data.cases import Case

_DISTANCE_METRICS = ("hausdorff", "hd95", "assd")
_ED_ES_METRICS = ("dice-ed", "dice-es", "hausdorff-ed", "hausdorff-es", "assd-ed", "assd-es")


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
        """Return the lesion metrics, if there are lesions, and cardiac metrics if one class is the left ventricle.

        Surface distances need only that class. Metrics at end diastole and end systole need a case with two annotated
        frames. The ejection fraction also needs a long-axis view in every case: a short-axis slice gives no volume.
        """
        lesion_metrics = LESION_METRICS if output.lesions else ()
        terms = [find_term(name, "structure") for name in self.classes(output)]
        structures = [structure.name for structure in terms if structure]
        annotated_cases = [case for case in cases if self.is_known(case, output)]
        if structures.count("lv") != 1 or not annotated_cases:
            return lesion_metrics
        labelled_counts = [case.frames if case.labelled is None else len(case.labelled) for case in annotated_cases]
        if max(labelled_counts) <= 1:
            return (*lesion_metrics, *_DISTANCE_METRICS)
        has_volumes = all(_shows_long_axis(case, "la" in structures) for case in annotated_cases)
        if not has_volumes:
            return (*lesion_metrics, *_DISTANCE_METRICS, *_ED_ES_METRICS)
        atrium_metrics = ("atrial-volume",) if structures.count("la") == 1 else ()
        has_stated_ef = any(
            "ejection_fraction" in case.targets and case.view == "2CH" for case in annotated_cases
        )  # as in CAMUS
        camus_metrics = ("ejection-fraction-camus",) if has_stated_ef else ()
        return (
            *lesion_metrics,
            *_DISTANCE_METRICS,
            *_ED_ES_METRICS,
            "ejection-fraction",
            *camus_metrics,
            "longitudinal-strain",
            *atrium_metrics,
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
        """Return a sentence that states that each class is positive in turn."""
        return f"{output.name}: positive is each class in turn, against all others."


def _shows_long_axis(case: Case, with_atrium: bool) -> bool:
    """Whether the view is apical; if it is not known, whether the left atrium is annotated beside the ventricle."""
    from medvid.measuring.echo_views import get_view, view_obstacle

    return not view_obstacle(case) and (with_atrium or bool(get_view(case)))
