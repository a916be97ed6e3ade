"""The settings ``evaluate.…`` and ``study.…``."""

from dataclasses import dataclass

from medvid_core.config.settings import check_setting, require_choice

VALIDATION_KEYS = ("evaluate.at", "evaluate.prompt", "clip.overlap")
"""The evaluation settings that also affect validation during training."""

SCORING_KEYS = (
    "metrics",
    *VALIDATION_KEYS,
    *("evaluate.batch_size", "evaluate.overlays", "evaluate.prevalence", "evaluate.consecutive"),
    *("evaluate.frames_alone", "evaluate.changed_cases"),
)
"""The settings with which a trained run can be scored again. ``evaluate.model_labelled`` also decides the split."""


@dataclass
class EvaluateConfig:
    """Evaluation and prediction.

    Attributes:
        at: ``source`` scores at the resolution of the original video, ``model`` at the resolution of the clips.
        batch_size: windows computed together. A CUDA GPU takes as many more as fill it, also of several short cases.
        overlays: number of best and of worst cases shown in the report.
        prompt: for models that take prompts, the prompt that each class gets in the first annotated frame that shows
            it: ``point``, ``box``, ``mask`` or ``none``. Prompted frames are not scored, so an ejection fraction that
            needs such a frame is undefined.
        map: for the command ``evaluate``, rules that match the model's classes with the data's: ``a:b`` renames,
            ``a+b:c`` merges, ``a:-`` drops, ``~a`` marks a different definition, ``data/a@mm`` gives a unit.
        prevalence: a prevalence, between 0 and 1, for which ``evaluate`` also gives each finding's predictive values.
        consecutive: whether the cases are a consecutive sample of patients, as needed for decision curves.
        model_labelled: whether masks that a model made are scored like manual ones. They are always scored if the
            data have no manual mask.
        frames_alone: after training, at most this many test cases are also scored with each frame as a clip of its own.
            The report then shows whether the model relies on other frames. 0 switches that off.
        changed_cases: after training, at most this many test cases are also scored under perturbations that imitate
            other scanners. The report then shows where the model fails. 0 switches that off.
    """

    at: str = "source"
    batch_size: int = 4
    overlays: int = 2
    prompt: str = "none"
    map: tuple[str, ...] = ()
    prevalence: float | None = None
    consecutive: bool = False
    model_labelled: bool = False
    frames_alone: int = 0
    changed_cases: int = 0

    def __post_init__(self) -> None:
        check_setting(self.frames_alone >= 0, "evaluate.frames_alone", self.frames_alone, "0 or more")
        check_setting(self.changed_cases >= 0, "evaluate.changed_cases", self.changed_cases, "0 or more")
        require_choice("evaluate.at", self.at, ("source", "model"))
        require_choice("evaluate.prompt", self.prompt, ("none", "point", "box", "mask"))
        check_setting(self.batch_size >= 1, "evaluate.batch_size", self.batch_size, "at least 1")
        check_setting(self.overlays >= 0, "evaluate.overlays", self.overlays, "0 or more")
        if self.prevalence is not None:
            is_fraction = 0 < self.prevalence < 1
            check_setting(is_fraction, "evaluate.prevalence", self.prevalence, "between 0 and 1, such as 0.05 for 5 %")


@dataclass
class StudyConfig:
    """One prediction per study, for classes, grades, labels and numbers.

    Attributes:
        pool: how the videos of a study are combined: ``mean``, ``median``, ``top``, ``views``, ``attention``, or
            ``none``. ``auto``: ``mean`` if studies (``study_id``) have several videos and one ground truth each.
        views: only videos of these views are used, also in training; a study without any gets no prediction. Empty:
            all views.
        top: number of videos that ``top`` takes.
        features: the layer whose input is read by ``pool=attention``; empty: the first and the last linear layer.
    """

    pool: str = "auto"
    views: tuple[str, ...] = ()
    top: int = 3
    features: str = ""

    def __post_init__(self) -> None:
        check_setting(self.top >= 1, "study.top", self.top, "at least 1")

    def includes_view(self, view: str) -> bool:
        """Return whether videos of this view are used. The comparison ignores case."""
        return not self.views or view.casefold() in {name.casefold() for name in self.views}
