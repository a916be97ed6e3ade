"""Explain a trained model's prediction for a video with attribution maps over space and time.

`explain` is the entry point of ``medvid-run explain``. For each video it:

1. predicts as ``predict`` does, and chooses the *target*: the class that the user named, or else the predicted one;
2. cuts the video into windows, attributes each with Grad-CAM or integrated gradients, and blends the maps of
   overlapping windows in time (`explain_case`);
3. writes an overlay video, a sheet of stills, the maps and a JSON record (`write_explanation`).

A prediction is *withheld* if medvid knows it to be unreliable and does not report it; its maps are still written.
*Test-time normalisation* (an `Adaptation`) changes a video so that it resembles the training videos.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import nn

from medvid.own.copying import copy_module
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.cautions import detect_distribution_shift
from medvid.prediction.pipeline import subsample_and_normalise
from medvid.prediction.predictor import Predictor
from medvid.prediction.windows import Windows
from medvid.prediction.withholding import Withheld
from medvid.settings.datasets import require_dataset_overrides
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, did_you_mean, shell_quote
from medvid_core.metrics import WEIGHTED_SUFFIX
from medvid_core.specs import OutputSpec
from medvid_standard.tools.explain.attribution import (
    METHODS,
    AttributionMethod,
)
from medvid_standard.tools.explain.explanation import (
    Explanation,
    describe_prediction,
    format_map_sizes,
    list_notes,
)
from medvid_standard.tools.explain.targets import (
    AttributionTarget,
    TargetScorer,
    choose_predicted_target,
    parse_target,
    select_output,
)
from medvid_standard.tools.explain.video_maps import explain_case
from medvid_standard.tools.explain.writing import write_explanation


def explain(
    model_or_run: nn.Module | Path | str,
    path: Path | str,
    out: Path | str = "explanations",
    *,
    wanted: str = "",
    output: str = "",
    method: str = "grad-cam",
    overlap: int = 0,
    cache: Path | str = "",
    settings: Sequence[str] = (),
) -> list[Path]:
    """Explain a model's predictions for a video, a folder of frames, a folder of either, or a data set.

    Each case gets a folder with, for each stream, a video and a sheet of stills that show the evidence for what is
    asked, ``explanation.json`` and ``explanation.safetensors`` (the maps).

    Args:
        model_or_run: a model made by medvid, a run directory, or a model file.
        path: what to explain.
        out: folder to write to.
        wanted: the class to explain, see `targets.parse_target`; empty: the class predicted for each video.
        output: the output to explain; empty: the only one that can be explained.
        method: ``grad-cam`` or ``integrated-gradients``.
        overlap: frames that neighbouring windows share; 0 for as many as in the model's run.
        cache: folder of prepared videos, for models whose videos are prepared; empty: the user's own.
        settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``, if the layout alone does not determine how ``path`` is
            read; ``clip.adapt=false`` to turn test-time normalisation off.

    Returns:
        The folder of each case.

    Raises:
        ConfigError: the model, output, class or method do not fit; or ``path`` matches several data set layouts; or
            a setting does not fit.
        CheckpointError: the model cannot be loaded. DataError: nothing to explain; or ``out`` holds explanations of
            some of the cases; or, raised after all others are written, some cases cannot be read.
    """
    # Check the settings before the model is loaded, so that a mistake is reported at once.
    require_dataset_overrides([override for override in settings if not override.startswith("clip.adapt=")])
    predictor = _load_single_model(model_or_run)
    output_spec = select_output(predictor.info, output)
    _require_reported_output(predictor, output_spec)
    target = _parse_requested_target(output_spec, wanted)
    if method not in METHODS:
        raise ConfigError(
            f"--method {method}: there is no such method.{did_you_mean(method, METHODS)} Known: {', '.join(METHODS)}."
        )
    scorer = TargetScorer(predictor.model)
    attributor = METHODS[method](scorer, predictor.info)
    videos = predictor.open(path, settings=settings, overlap=overlap, cache=cache)
    explainer = _VideoExplainer(
        predictor=videos.predictor,  # unlike ``predictor``, it crops the videos as the settings say
        windows=videos.windows,
        output=output_spec,
        requested_target=target,
        scorer=scorer,
        attributor=attributor,
        method_name=method,
        extra_record={"model": predictor.info.name, "overlap": overlap},
    )
    # A repeated command resumes only if these options are the same.
    options = {"overlap": overlap, "data": list(settings), "output": output, "wanted": wanted, "method": method}
    return videos.write_folders(out, "explanation", explainer.write, **options)


def _load_single_model(model_or_run: nn.Module | Path | str) -> Predictor:
    """Load a private copy of the model, which may be hooked and needs no gradients of its parameters."""
    predictor = Predictor.load(copy_module(model_or_run), progress=True)
    if predictor.is_ensemble:
        remedy = f"Name one run: {shell_quote(predictor.stored.runs[0])}" if predictor.loaded else "Choose one of them"
        raise ConfigError(f"One model is explained, not the mean of several. {remedy}.")
    predictor.model.requires_grad_(False)
    return predictor


def _require_reported_output(predictor: Predictor, output: OutputSpec) -> None:
    """Raise `ConfigError` if the model's predictions for this output are withheld for every video."""
    withheld = Withheld.for_model(predictor.model)
    if withheld.covers(output):
        raise ConfigError(f"There is no prediction to explain. {' '.join(withheld.select(output).describe())}")


def _parse_requested_target(output: OutputSpec, wanted: str) -> AttributionTarget | None:
    """Return the target that ``--class`` names; None if it is empty, so that each video's prediction is explained."""
    if wanted:
        return parse_target(output, wanted)
    if output.task == "regression" and len(output.classes) > 1:
        raise ConfigError(
            f"Output {output.name!r} has several numbers: say which with --class ({', '.join(output.classes)})."
        )
    return None


@dataclass(frozen=True, kw_only=True)
class _VideoExplainer:
    """Explains one video after another, with the same model, method and settings.

    Attributes:
        predictor: the model.
        windows: how videos are cut into windows and read.
        output: the output to explain.
        requested_target: the class that the user named; None for the one predicted for each video.
        scorer: wraps the model for ``attributor``. Its target is set for each video.
        attributor: the attribution method, which the user calls ``method_name``.
        extra_record: further entries for each ``explanation.json``.
    """

    predictor: Predictor
    windows: Windows
    output: OutputSpec
    requested_target: AttributionTarget | None
    scorer: TargetScorer
    attributor: AttributionMethod
    method_name: str
    extra_record: Mapping[str, Any]

    def write(self, case: Case, folder: Path) -> None:
        """Explain a video, print the result and its warnings, and write its files into ``folder``."""
        progress = self.predictor.progress
        adaptation = _choose_adaptation(self.predictor, case, self.windows)
        analysed_video, explanation = self._attribute(case, adaptation)
        explanation = _withhold_prediction(explanation, self._find_withheld(case))

        progress.say(f"{case.case_id}: {describe_prediction(explanation)}{format_map_sizes(explanation)}")
        for line in list_notes(case, explanation):
            progress.note(f"{case.case_id}: {line}")
        shift_warning = detect_distribution_shift(self.predictor.info, case, [adaptation]).caution
        video_cautions = [shift_warning] if shift_warning else []
        for caution in video_cautions:
            progress.say(f"caution  {case.case_id}: {caution}")

        model_cautions = self.predictor.cautions(decides=False)
        extra_record = {**self.extra_record, "cautions": [*model_cautions, *video_cautions]}
        write_explanation(folder, analysed_video, explanation, self.attributor, self.method_name, extra_record)

    def _attribute(self, case: Case, adaptation: Adaptation) -> tuple[Case, Explanation]:
        """Predict, choose the target, and attribute it. Return the video at the model's frame rate, and its maps."""
        windows = replace(self.windows, batch_size=1).with_adaptation(adaptation)
        predictions = self.predictor.answers(case, windows, [self.output])
        prediction = predictions[self.output.name]
        # The predicted class is chosen by the probabilities before any correction for the class weights of training.
        weighted_prediction = predictions.get(self.output.name + WEIGHTED_SUFFIX, prediction)
        self.scorer.target = self.requested_target or choose_predicted_target(self.output, weighted_prediction)
        subsampled = subsample_and_normalise(self.predictor.info, case, windows)
        explanation = explain_case(
            self.scorer,
            self.attributor,
            subsampled.video,
            subsampled.windows,
            prediction,
            is_predicted_target=self.requested_target is None,
            progress=self.predictor.progress,
        )
        return subsampled.video, explanation

    def _find_withheld(self, case: Case) -> Withheld:
        """Return the predictions that are withheld for this video."""
        if self.output.task == "regression":  # it may be withheld for this video alone, as only a full prediction shows
            return self.predictor.predict(case, self.windows).withheld
        return Withheld.for_model(self.predictor.model)


def _choose_adaptation(predictor: Predictor, case: Case, windows: Windows) -> Adaptation:
    """Return the test-time normalisation that ``predict`` would use for this video.

    If the model also segments, its masks decide the orientation, so the normalisation is taken from its first masks.
    """
    has_training_statistics = bool(predictor.info.form)
    may_normalise = has_training_statistics or windows.clip.adapt
    first_masks = next(predictor.masks(case, windows), None) if may_normalise else None
    adaptation = first_masks.adaptation if first_masks else predictor.choose_adaptations(case, windows)[0]
    # Use one normalisation for the whole video, not one for each segment.
    return replace(adaptation, segment_adaptations=())


def _withhold_prediction(explanation: Explanation, withheld: Withheld) -> Explanation:
    """Return the explanation without its predicted value, if ``predict`` withholds that. The maps are kept."""
    # Each label or regressed number is withheld under its own name; the classes of a softmax share one.
    value_names = Withheld.list_value_names(explanation.target.output)
    value_index = explanation.target.index if len(value_names) > 1 else 0
    reason = withheld.get(value_names[value_index])
    return replace(explanation, prediction=math.nan, withheld=reason) if reason else explanation
