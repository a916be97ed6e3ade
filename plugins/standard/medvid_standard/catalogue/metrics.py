"""The catalogue of standard metrics: each one's name, tasks, builder in `medvid_standard.metrics`, and summary."""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import MetricSpec
from medvid_standard.catalogue.common import DENSE_TASKS, make_card


@hookimpl
def medvid_metrics() -> list[MetricSpec]:
    """Overlap and outlines of masks, cardiac measures derived from them, and the usual metrics of all other tasks."""
    at_ed_and_es = [
        _make_spec(
            f"{name}-{phase}", DENSE_TASKS, f"phases:build_{name}_{phase}", f"{name} at {label} alone.", name == "dice"
        )
        for name in ("dice", "hausdorff", "assd")
        for phase, label in (("ed", "end diastole"), ("es", "end systole"))
    ]
    mask_metrics = [_make_spec(row[0], DENSE_TASKS, *row[1:]) for row in _MASK_METRICS]
    other_metrics = [_make_spec(*row) for row in (*_MASK_OR_CASE_METRICS, *_CASE_METRICS)]
    return [*mask_metrics, *other_metrics, *at_ed_and_es]


_PROBABILITY_TASKS = ("classification", "multilabel")
_DECISION_TASKS = (*_PROBABILITY_TASKS, "ordinal")
_NUMBERS = ("regression",)
_GRADES = ("ordinal",)
_FRAMES = ("frame_classification",)
_ANOMALY = ("anomaly",)
_POINTS = ("points",)

# A row holds the arguments of `_make_spec`: name, tasks, builder, summary and, if lower is better, False.
_MASK_OR_CASE_METRICS = (
    (
        "precision",
        (*DENSE_TASKS, *_DECISION_TASKS),
        "classification:build_precision",
        "Share of the pixels, or cases, predicted as a class that belong to it.",
    ),
    (
        "recall",
        (*DENSE_TASKS, *_DECISION_TASKS),
        "classification:build_recall",
        "Share of the pixels, or cases, of a class that are detected.",
    ),
    (
        "mae",
        (*DENSE_TASKS, *_NUMBERS),
        "regression:build_mae",
        "Mean absolute difference between probability, or number, and annotation.",
        False,
    ),
)

# These rows omit the tasks, which are always `DENSE_TASKS`.
_MASK_METRICS = (
    ("dice", "segmentation:build_dice", "Dice similarity coefficient."),
    ("jaccard", "segmentation:build_jaccard", "Jaccard index, intersection over union."),
    ("specificity", "segmentation:build_specificity", "Share of the background that is predicted as background."),
    ("f-measure", "segmentation:build_f_measure", "Weighted mean of precision and recall, beta squared 0.3."),
    ("dice-present", "segmentation:build_dice_present", "Dice on frames that contain the class."),
    ("jaccard-present", "segmentation:build_jaccard_present", "Jaccard index on these frames."),
    ("precision-present", "segmentation:build_precision_present", "Precision on these frames."),
    ("recall-present", "segmentation:build_recall_present", "Recall on these frames."),
    ("lesions-found", "lesions:LesionsFound", "Share of the drawn lesions that are found."),
    ("empty-frames-marked", "lesions:EmptyFramesMarked", "Share of healthy frames with a mark.", False),
    ("false-alarms-a-minute", "lesions:FalseLesions", "False lesions in a minute of video.", False),
    ("hausdorff", "surface:build_hausdorff", "Hausdorff distance between outlines (maximum), in mm.", False),
    ("hd95", "surface:build_hd95", "95th percentile Hausdorff distance, in mm.", False),
    (
        "hd95-pooled",
        "surface:build_pooled_hd95",
        "95th percentile of the distances of both outlines together, in mm (medpy).",
        False,
    ),
    ("asd", "surface:build_asd", "Mean distance, prediction to annotation, in mm.", False),
    ("assd", "surface:build_assd", "Mean distance, both directions, in mm.", False),
    (
        "ejection-fraction",
        "ejection_fraction:EjectionFraction",
        "EF from masks by summation of discs, one plane and two: error, bias, slope, limits of agreement.",
        False,
    ),
    (
        "ejection-fraction-area-length",
        "ejection_fraction:AreaLengthEjectionFraction",
        "EF from masks by area and length: error, bias, slope, limits of agreement.",
        False,
    ),
    (
        "ejection-fraction-camus",
        "ejection_fraction:CamusEjectionFraction",
        "EF from masks as CAMUS computes it, with one long axis for both phases: about 8 points lower.",
        False,
    ),
    (
        "longitudinal-strain",
        "left_heart:LongitudinalStrain",
        "Shortening of the left ventricle's outline: error, bias, slope, limits of agreement.",
        False,
    ),
    (
        "atrial-volume",
        "left_heart:AtrialVolume",
        "Volume of the left atrium at end systole: error, bias, slope, limits of agreement.",
        False,
    ),
    (
        "temporal-consistency",
        "temporal:TemporalConsistency",
        "How far the predicted ventricle jumps from frame to frame; lower is smoother.",
        False,
    ),
    ("threshold-mean-dice", "thresholds:build_mean_dice", "Dice, mean over 256 thresholds."),
    ("threshold-mean-jaccard", "thresholds:build_mean_jaccard", "Jaccard index, mean over 256 thresholds."),
    ("threshold-mean-precision", "thresholds:build_mean_precision", "Precision, mean over 256 thresholds."),
    ("threshold-mean-recall", "thresholds:build_mean_recall", "Recall, mean over 256 thresholds."),
    ("threshold-mean-specificity", "thresholds:build_mean_specificity", "Specificity, mean over 256 thresholds."),
    ("threshold-max-dice", "thresholds:build_max_dice", "Dice at the best threshold (polyp protocol)."),
    ("threshold-max-jaccard", "thresholds:build_max_jaccard", "Jaccard index at the best threshold."),
    ("threshold-max-specificity", "thresholds:build_max_specificity", "Specificity at the best threshold."),
    ("s-measure", "saliency:build_structure_measure", "Structure measure of the stretched map."),
    ("e-measure", "saliency:build_mean_alignment", "Enhanced alignment, mean over 256 levels."),
    ("e-measure-max", "saliency:BestAlignment", "Enhanced alignment at the best level."),
    ("e-measure-adaptive", "saliency:build_adaptive_alignment", "Enhanced alignment at twice the mean."),
    ("weighted-f", "saliency:build_weighted_f", "F-measure with errors weighted by their location."),
    ("stretched-mae", "saliency:build_stretched_error", "Mean error of the stretched map.", False),
)

_CASE_METRICS = (
    ("accuracy", _DECISION_TASKS, "classification:Accuracy", "Share of cases classified correctly."),
    ("balanced-accuracy", _DECISION_TASKS, "classification:build_balanced_accuracy", "Mean recall over classes."),
    (
        "recall-absent-zero",
        _DECISION_TASKS,
        "classification:build_recall_absent_zero",
        "Recall; 0 for classes that are predicted but never occur (scikit-learn).",
    ),
    ("f1", _DECISION_TASKS, "classification:build_f1", "Macro F1: mean over classes."),
    ("auroc", _PROBABILITY_TASKS, "classification:AUROC", "Area under the ROC curve, each class against all others."),
    (
        "average-precision",
        _PROBABILITY_TASKS,
        "classification:AveragePrecision",
        "Average precision, with the prevalence.",
    ),
    (
        "ece",
        _DECISION_TASKS,
        "calibration:ECE",
        "Expected calibration error; also adaptive, intercept and slope.",
        False,
    ),
    ("brier", _DECISION_TASKS, "calibration:Brier", "Mean squared error of the probabilities.", False),
    ("grade-mae", _GRADES, "classification:GradeMAE", "Mean absolute error in grades.", False),
    ("kappa", _GRADES, "classification:Kappa", "Cohen's kappa with quadratic weights."),
    ("rmse", _NUMBERS, "regression:build_rmse", "Root mean squared error.", False),
    ("r2", _NUMBERS, "regression:build_r2", "1 - SSE / SST, which is not the squared correlation."),
    ("squared-correlation", _NUMBERS, "regression:build_squared_correlation", "Square of Pearson's correlation."),
    ("correlation", _NUMBERS, "regression:build_correlation", "Pearson's correlation."),
    ("bland-altman", _NUMBERS, "regression:BlandAltman", "Limits of agreement: half their width, bias, both.", False),
    ("auroc-below", _NUMBERS, "regression:AUROCBelow", "AUROC for true values below 35, 40, 45 and 50."),
    ("auroc-worsened", _NUMBERS, "regression:AUROCWorsened", "AUROC for a fall by 10 since the last visit."),
    ("c-index", _NUMBERS, "regression:CIndex", "Concordance of predicted and true change since the last visit."),
    ("mae-low", _NUMBERS, "regression:LowRangeError", "Mean absolute error where true values are low.", False),
    ("frame-accuracy", _FRAMES, "frames:FrameAccuracy", "Share of frames classified correctly."),
    ("frame-f1", _FRAMES, "frames:FrameF1", "Macro F1 of all frames."),
    ("phase-jaccard", _FRAMES, "workflow:PhaseOverlap", "Jaccard of each video's phases, averaged over videos."),
    ("phase-precision", _FRAMES, "workflow:build_precision", "Precision of each video's phases."),
    ("phase-recall", _FRAMES, "workflow:build_recall", "Recall of each video's phases."),
    ("duration-error", _FRAMES, "workflow:DurationError", "Absolute error of a phase's duration, in seconds.", False),
    ("segmental-f1", _FRAMES, "frames:SegmentalF1", "F1 of segments that overlap by 50, 25 and 10 %."),
    ("edit-score", _FRAMES, "frames:EditScore", "Whether segments come in the right order."),
    (
        "segmental-f1-foreground",
        _FRAMES,
        "frames:build_segmental_f1_foreground",
        "Segmental F1 without the class background (MS-TCN).",
    ),
    (
        "edit-score-foreground",
        _FRAMES,
        "frames:build_edit_score_foreground",
        "Edit score without the class background (MS-TCN).",
    ),
    ("instant-f1", ("instants",), "events:InstantF1", "F1 of instants that are found within 0.1 s."),
    ("count-error", (*_FRAMES, "instants"), "events:CountError", "Absolute error of the number of events.", False),
    ("anomaly-auroc", _ANOMALY, "anomaly:AnomalyAUROC", "frame-auroc where it is defined, else video-auroc."),
    ("frame-auroc", _ANOMALY, "anomaly:FrameAUROC", "Area under the ROC curve of frames."),
    ("frame-ap", _ANOMALY, "anomaly:FrameAP", "Average precision of frames, with the prevalence."),
    ("video-auroc", _ANOMALY, "anomaly:VideoAUROC", "Area under the ROC curve of videos."),
    ("video-ap", _ANOMALY, "anomaly:VideoAP", "Average precision of videos, with the prevalence."),
    ("sensitivity-at-95-specificity", _ANOMALY, "anomaly:Sensitivity", "Sensitivity of frames at 95 % specificity."),
    ("point-error", _POINTS, "points:PointError", "Mean distance between predicted and true points, in mm.", False),
    ("median-point-error", _POINTS, "points:MedianPointError", "Median distance of all points, in mm.", False),
    ("pck", _POINTS, "points:PCK", "Share of points within 5 mm or pixels of their true place."),
    ("length-error", _POINTS, "points:LengthError", "Mean absolute error of the lengths of lines, in mm.", False),
    ("detection-delay", _ANOMALY, "anomaly:DetectionDelay", "Delay in frames, at 95 % specificity.", False),
    ("events-found", _ANOMALY, "alarms:build_events_found", "Share of abnormal events during which an alarm is on."),
    ("false-alarms", _ANOMALY, "alarms:build_false_alarms", "Alarms that begin in an hour of normal video.", False),
    (
        "false-alarm-time",
        _ANOMALY,
        "alarms:build_false_alarm_time",
        "Share of normal time in which an alarm is on.",
        False,
    ),
    ("alarm-delay", _ANOMALY, "alarms:build_alarm_delay", "Seconds from the start of an event to its alarm.", False),
)


def _make_spec(
    name: str, tasks: tuple[str, ...], build: str, summary: str, higher_is_better: bool = True
) -> MetricSpec:
    return MetricSpec(
        name=name,
        tasks=tasks,
        build=f"medvid_standard.metrics.{build}",
        higher_is_better=higher_is_better,
        card=make_card(summary=summary),
    )
