"""The command ``calibrate``: write a copy of a model that is adjusted to the conditions under which it will be used.

What is adjusted depends on the user's `CalibrationGoals`:

- With a ``threshold`` or ``false_alarms``, only the model's lesion or alarm threshold changes. This needs no data.
- Otherwise, the run's validation cases are predicted again, and `medvid.fitting.calibration` fits the probabilities of
  the classes and their decision thresholds to them.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.evaluation.analysis.validation_fit import describe_calibration
from medvid.evaluation.evaluator.validation import score_validation
from medvid.evaluation.findings import TOO_FEW, has_findings
from medvid.fitting.calibration import CalibrationGoals, add_calibration
from medvid.fitting.operating_points import adjust_alarms, set_lesion_threshold
from medvid.formatting import escape_control_characters
from medvid.measuring.names import respell
from medvid.prediction.predictor import Predictor
from medvid.statistics.decisions import SENSITIVITY
from medvid.system.abandoned import remove_abandoned
from medvid.system.folder import broadcast_from_main
from medvid.system.progress import Progress
from medvid_core.errors import ConfigError, DataError, shell_quote
from medvid_core.io import checkpoint
from medvid_core.models.info import ModelInfo
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

DEFAULT_NAME = "calibrated"


def calibrate(
    run: Path,
    data: str | None = None,
    settings: Sequence[str] = (),
    aims: CalibrationGoals | None = None,
    name: str = DEFAULT_NAME,
) -> Path:
    """Write a calibrated copy of a run's model beside it, and return the file. The run itself stays as it is.

    Args:
        run: a run directory, or a model file in it.
        data: where the run's data are now, if they have moved.
        settings: ``key=value`` overrides, as for ``evaluate``.
        aims: the sensitivity, prevalences or threshold to calibrate for; None for the defaults.
        name: the name of the new file, without ``.safetensors``.

    Raises:
        ConfigError: the model predicts no probabilities for whole cases, or is a cross-validation; impossible goals.
        DataError: the file exists; the data are not the run's; there are too few validation cases.
    """
    predictor = Predictor.load(run)
    accelerator = predictor.accelerator
    stored_model = predictor.stored
    aims = aims or CalibrationGoals()
    if stored_model.runs:
        raise ConfigError(
            "The mean of several models has no validation cases of its own. Name one run: "
            f"{shell_quote(stored_model.runs[0])}"
        )
    if Path(name).name != name:
        raise ConfigError(f"--name {name} must be a plain name, such as screening: the file is written into the run.")
    output_path = stored_model.file.with_name(f"{name.removesuffix('.safetensors')}.safetensors")
    remove_abandoned(output_path.parent)
    if broadcast_from_main(accelerator, output_path.exists):
        raise DataError(f"{output_path} exists already. Remove it, or choose another --name.")
    info, lines = _apply_goals(predictor, data, settings, aims)

    def write() -> None:
        tensors, header = checkpoint.read(stored_model.file)
        checkpoint.write(output_path, tensors, {**header, **info.to_header()})
        print(*map(escape_control_characters, lines), sep="\n")
        Progress().say(
            f"wrote    {output_path}. Use it in place of the run: medvid-run evaluate {shell_quote(output_path)}"
        )

    broadcast_from_main(accelerator, write)
    return output_path


def _apply_goals(
    predictor: Predictor, data: str | None, settings: Sequence[str], goals: CalibrationGoals
) -> tuple[ModelInfo, list[str]]:
    """Adjust the class probabilities, the lesion threshold or the alarms. Return the metadata, and lines to print."""
    sets_threshold = goals.threshold is not None or goals.false_alarms is not None
    if not sets_threshold:
        info = _calibrate_classes(predictor, data, settings, goals)
        return info, _describe_calibrations(info)
    has_class_options = data or settings or goals.prevalence or goals.sensitivity != SENSITIVITY
    if has_class_options:
        raise ConfigError("--threshold and --false-alarms need only the model. Leave out the data and other settings.")
    if predictor.info.lesions:
        return set_lesion_threshold(predictor.info, goals.threshold)
    return adjust_alarms(predictor.info, goals.threshold, goals.false_alarms)


def _calibrate_classes(
    predictor: Predictor, data: str | None, settings: Sequence[str], goals: CalibrationGoals
) -> ModelInfo:
    """Predict the validation cases without any earlier calibration, and return the metadata with a new one."""
    outputs = [output for output in predictor.info.outputs if has_findings(output)]
    if not outputs:
        raise ConfigError(_explain_missing_classes(predictor))
    prevalences = {_respell_class(name, outputs): prevalence for name, prevalence in goals.prevalence.items()}
    goals = replace(goals, prevalence=prevalences)
    goals.check(outputs)
    cases, dataset_name = score_validation(predictor.uncalibrated().stored, data, settings)
    return add_calibration(predictor.info, cases, dataset_name, goals)


def _explain_missing_classes(predictor: Predictor) -> str:
    """Return the error message for a model without class probabilities, with the option that suits it instead."""
    if predictor.info.alarms:
        remedy = "for its alarms, give --threshold or --false-alarms"
    elif predictor.info.lesions:
        remedy = "for its lesions, give --threshold"
    else:
        remedy = "there is nothing to calibrate"
    return f"{predictor.stored.home} predicts no classes, grades or labels of whole cases: {remedy}."


def _respell_class(name: str, outputs: Sequence[OutputSpec]) -> str:
    """Return ``class``, or ``output/class`` if there are several outputs, as the model spells it."""
    if len(outputs) == 1:
        return respell(name, outputs[0].classes)
    classes = {output.name: output.classes for output in outputs}
    output_name, _, label = name.partition("/")
    output_name = respell(output_name, classes)
    if not label or output_name not in classes:
        return name  # `CalibrationGoals.check` reports it
    return f"{output_name}/{respell(label, classes[output_name])}"


def _describe_calibrations(info: ModelInfo) -> list[str]:
    """Return a heading for each output, and a line with the coefficients and thresholds of each of its labels."""
    lines = []
    fits = {fit.output: fit for fit in info.calibration}
    for output in filter(has_findings, info.outputs):
        if (fit := fits.get(output.name)) is None:
            lines.append(f"{output.name}: not calibrated: {TOO_FEW}")
            continue
        lines.append(f"{output.name}: {fit.cases}")
        for column, label in enumerate(task_of(output).labels(output)):
            thresholds = ", ".join(f"{value:.4g} ({rule})" for rule, value in fit.thresholds.get(label, {}).items())
            lines.append(
                f"  {label}: {describe_calibration(fit, output, column)}; thresholds: {thresholds or 'too few cases'}"
            )
    return lines
