"""The catalogue of standard metrics: each one's name, tasks, builder in `medvid_standard.metrics`, and summary."""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import MetricSpec
from medvid_standard.catalogue.common import DENSE_TASKS, make_card

_PROBABILITY_TASKS = ("classification", "multilabel")
_DECISION_TASKS = (*_PROBABILITY_TASKS, "ordinal")
_REGRESSION = ("regression",)
_ORDINAL = ("ordinal",)
_FRAME_CLASSIFICATION = ("frame_classification",)
_ANOMALY = ("anomaly",)
_POINTS = ("points",)


@hookimpl
def medvid_metrics() -> list[MetricSpec]:
    """Overlap and outlines of masks, cardiac measures derived from them, and the usual metrics of all other tasks."""
    return [*_MASK_METRICS, *_MASK_OR_CASE_METRICS, *_CASE_METRICS, *_list_cardiac_phase_metrics()]


def _make_spec(
    name: str, tasks: tuple[str, ...], build: str, summary: str, *, higher_is_better: bool = True
) -> MetricSpec:
    """Return a catalogue entry. ``build`` is ``module:callable`` within `medvid_standard.metrics`."""
    return MetricSpec(
        name=name,
        tasks=tasks,
        build=f"medvid_standard.metrics.{build}",
        higher_is_better=higher_is_better,
        card=make_card(summary=summary),
    )


def _list_cardiac_phase_metrics() -> list[MetricSpec]:
    """Return the metrics that score only the end-diastolic or end-systolic frame, such as ``dice-ed``."""
    return [
        _make_spec(
            f"{metric}-{phase}",
            DENSE_TASKS,
            f"phases:build_{metric}_{phase}",
            f"{metric} at {phase_name} alone.",
            higher_is_better=metric == "dice",
        )
        for metric in ("dice", "hausdorff", "assd")
        for phase, phase_name in (("ed", "end diastole"), ("es", "end systole"))
    ]


_MASK_METRICS = (
    # Overlap
    _make_spec("dice", DENSE_TASKS, "segmentation:build_dice", "Dice similarity coefficient."),
    _make_spec("jaccard", DENSE_TASKS, "segmentation:build_jaccard", "Jaccard index, intersection over union."),
    _make_spec(
        "specificity",
        DENSE_TASKS,
        "segmentation:build_specificity",
        "Fraction of the background that is predicted as background.",
    ),
    _make_spec(
        "f-measure",
        DENSE_TASKS,
        "segmentation:build_f_measure",
        "Weighted harmonic mean of precision and recall, with beta squared 0.3.",
    ),
    _make_spec(
        "dice-present", DENSE_TASKS, "segmentation:build_dice_present", "Dice on frames that contain the class."
    ),
    _make_spec(
        "jaccard-present",
        DENSE_TASKS,
        "segmentation:build_jaccard_present",
        "Jaccard index on frames that contain the class.",
    ),
    _make_spec(
        "precision-present",
        DENSE_TASKS,
        "segmentation:build_precision_present",
        "Precision on frames that contain the class.",
    ),
    _make_spec(
        "recall-present", DENSE_TASKS, "segmentation:build_recall_present", "Recall on frames that contain the class."
    ),
    # Detection of lesions
    _make_spec(
        "lesions-found", DENSE_TASKS, "lesions:LesionsFound", "Fraction of the annotated lesions that are detected."
    ),
    _make_spec(
        "empty-frames-marked",
        DENSE_TASKS,
        "lesions:EmptyFramesMarked",
        "Fraction of the frames without a lesion in which one is predicted.",
        higher_is_better=False,
    ),
    _make_spec(
        "false-alarms-a-minute",
        DENSE_TASKS,
        "lesions:FalseLesions",
        "False-positive lesions per minute of video.",
        higher_is_better=False,
    ),
    # Distances between outlines
    _make_spec(
        "hausdorff",
        DENSE_TASKS,
        "surface:build_hausdorff",
        "Hausdorff distance between outlines (maximum), in mm.",
        higher_is_better=False,
    ),
    _make_spec(
        "hd95", DENSE_TASKS, "surface:build_hd95", "95th percentile Hausdorff distance, in mm.", higher_is_better=False
    ),
    _make_spec(
        "hd95-pooled",
        DENSE_TASKS,
        "surface:build_pooled_hd95",
        "95th percentile of the distances of both outlines together, in mm (medpy).",
        higher_is_better=False,
    ),
    _make_spec(
        "asd",
        DENSE_TASKS,
        "surface:build_asd",
        "Average surface distance from the prediction to the annotation, in mm.",
        higher_is_better=False,
    ),
    _make_spec(
        "assd", DENSE_TASKS, "surface:build_assd", "Average symmetric surface distance, in mm.", higher_is_better=False
    ),
    # Cardiac measurements derived from masks
    _make_spec(
        "ejection-fraction",
        DENSE_TASKS,
        "ejection_fraction:EjectionFraction",
        "Ejection fraction from masks by Simpson's method of discs, single-plane and biplane: error and agreement.",
        higher_is_better=False,
    ),
    _make_spec(
        "ejection-fraction-area-length",
        DENSE_TASKS,
        "ejection_fraction:AreaLengthEjectionFraction",
        "Ejection fraction from masks by the area-length method: error, bias, slope, limits of agreement.",
        higher_is_better=False,
    ),
    _make_spec(
        "ejection-fraction-camus",
        DENSE_TASKS,
        "ejection_fraction:CamusEjectionFraction",
        "Ejection fraction from masks as in CAMUS, with one long axis for both phases: about 8 points lower.",
        higher_is_better=False,
    ),
    _make_spec(
        "longitudinal-strain",
        DENSE_TASKS,
        "left_heart:LongitudinalStrain",
        "Shortening of the left ventricle's outline: error, bias, slope, limits of agreement.",
        higher_is_better=False,
    ),
    _make_spec(
        "atrial-volume",
        DENSE_TASKS,
        "left_heart:AtrialVolume",
        "Volume of the left atrium at end systole: error, bias, slope, limits of agreement.",
        higher_is_better=False,
    ),
    _make_spec(
        "temporal-consistency",
        DENSE_TASKS,
        "temporal:TemporalConsistency",
        "How far the predicted ventricle jumps from frame to frame; lower is smoother.",
        higher_is_better=False,
    ),
    # Over all thresholds of the probability map
    _make_spec("threshold-mean-dice", DENSE_TASKS, "thresholds:build_mean_dice", "Dice, mean over 256 thresholds."),
    _make_spec(
        "threshold-mean-jaccard",
        DENSE_TASKS,
        "thresholds:build_mean_jaccard",
        "Jaccard index, mean over 256 thresholds.",
    ),
    _make_spec(
        "threshold-mean-precision",
        DENSE_TASKS,
        "thresholds:build_mean_precision",
        "Precision, mean over 256 thresholds.",
    ),
    _make_spec(
        "threshold-mean-recall", DENSE_TASKS, "thresholds:build_mean_recall", "Recall, mean over 256 thresholds."
    ),
    _make_spec(
        "threshold-mean-specificity",
        DENSE_TASKS,
        "thresholds:build_mean_specificity",
        "Specificity, mean over 256 thresholds.",
    ),
    _make_spec(
        "threshold-max-dice", DENSE_TASKS, "thresholds:build_max_dice", "Dice at the best threshold (polyp protocol)."
    ),
    _make_spec(
        "threshold-max-jaccard", DENSE_TASKS, "thresholds:build_max_jaccard", "Jaccard index at the best threshold."
    ),
    _make_spec(
        "threshold-max-specificity",
        DENSE_TASKS,
        "thresholds:build_max_specificity",
        "Specificity at the best threshold.",
    ),
    # From salient object detection
    _make_spec(
        "s-measure",
        DENSE_TASKS,
        "saliency:build_structure_measure",
        "Structure measure (S-measure) of the min-max normalised probability map.",
    ),
    _make_spec(
        "e-measure",
        DENSE_TASKS,
        "saliency:build_mean_alignment",
        "Enhanced-alignment measure (E-measure), mean over 256 thresholds.",
    ),
    _make_spec("e-measure-max", DENSE_TASKS, "saliency:BestAlignment", "E-measure at the best threshold."),
    _make_spec(
        "e-measure-adaptive",
        DENSE_TASKS,
        "saliency:build_adaptive_alignment",
        "E-measure at a threshold of twice the map's mean.",
    ),
    _make_spec(
        "weighted-f", DENSE_TASKS, "saliency:build_weighted_f", "F-measure with errors weighted by their location."
    ),
    _make_spec(
        "stretched-mae",
        DENSE_TASKS,
        "saliency:build_stretched_error",
        "Mean absolute error of the min-max normalised probability map.",
        higher_is_better=False,
    ),
)

# These score the pixels of a mask, or else whole cases, depending on the task.
_MASK_OR_CASE_METRICS = (
    _make_spec(
        "precision",
        (*DENSE_TASKS, *_DECISION_TASKS),
        "classification:build_precision",
        "Fraction of the pixels, or cases, predicted as a class that belong to it.",
    ),
    _make_spec(
        "recall",
        (*DENSE_TASKS, *_DECISION_TASKS),
        "classification:build_recall",
        "Fraction of the pixels, or cases, of a class that are detected.",
    ),
    _make_spec(
        "mae",
        (*DENSE_TASKS, *_REGRESSION),
        "regression:build_mae",
        "Mean absolute difference between probability, or number, and annotation.",
        higher_is_better=False,
    ),
)

_CASE_METRICS = (
    # Classification and grading
    _make_spec("accuracy", _DECISION_TASKS, "classification:Accuracy", "Fraction of cases classified correctly."),
    _make_spec(
        "balanced-accuracy", _DECISION_TASKS, "classification:build_balanced_accuracy", "Mean recall over classes."
    ),
    _make_spec(
        "recall-absent-zero",
        _DECISION_TASKS,
        "classification:build_recall_absent_zero",
        "Recall; 0 for classes that are predicted but never occur (scikit-learn).",
    ),
    _make_spec("f1", _DECISION_TASKS, "classification:build_f1", "Macro F1: mean over classes."),
    _make_spec(
        "auroc", _PROBABILITY_TASKS, "classification:AUROC", "Area under the ROC curve, each class against all others."
    ),
    _make_spec(
        "average-precision",
        _PROBABILITY_TASKS,
        "classification:AveragePrecision",
        "Average precision; also reports the prevalence.",
    ),
    _make_spec(
        "ece",
        _DECISION_TASKS,
        "calibration:ECE",
        "Expected calibration error; also adaptive ECE, and the calibration intercept and slope.",
        higher_is_better=False,
    ),
    _make_spec(
        "brier",
        _DECISION_TASKS,
        "calibration:Brier",
        "Mean squared error of the probabilities.",
        higher_is_better=False,
    ),
    _make_spec(
        "grade-mae", _ORDINAL, "classification:GradeMAE", "Mean absolute error in grades.", higher_is_better=False
    ),
    _make_spec("kappa", _ORDINAL, "classification:Kappa", "Cohen's kappa with quadratic weights."),
    # Regression
    _make_spec("rmse", _REGRESSION, "regression:build_rmse", "Root mean squared error.", higher_is_better=False),
    _make_spec("r2", _REGRESSION, "regression:build_r2", "1 - SSE / SST, which is not the squared correlation."),
    _make_spec(
        "squared-correlation", _REGRESSION, "regression:build_squared_correlation", "Square of Pearson's correlation."
    ),
    _make_spec("correlation", _REGRESSION, "regression:build_correlation", "Pearson's correlation."),
    _make_spec(
        "bland-altman",
        _REGRESSION,
        "regression:BlandAltman",
        "Bland-Altman analysis: half the width of the limits of agreement, the bias, and both limits.",
        higher_is_better=False,
    ),
    _make_spec(
        "auroc-below", _REGRESSION, "regression:AUROCBelow", "AUROC for detecting true values below 35, 40, 45 and 50."
    ),
    _make_spec(
        "auroc-worsened",
        _REGRESSION,
        "regression:AUROCWorsened",
        "AUROC for detecting a fall by 10 since the last visit.",
    ),
    _make_spec(
        "c-index", _REGRESSION, "regression:CIndex", "Concordance of predicted and true change since the last visit."
    ),
    _make_spec(
        "mae-low",
        _REGRESSION,
        "regression:LowRangeError",
        "Mean absolute error where true values are low.",
        higher_is_better=False,
    ),
    # Frame labels, workflow phases and events
    _make_spec(
        "frame-accuracy", _FRAME_CLASSIFICATION, "frames:FrameAccuracy", "Fraction of frames classified correctly."
    ),
    _make_spec("frame-f1", _FRAME_CLASSIFICATION, "frames:FrameF1", "Macro F1 of all frames."),
    _make_spec(
        "phase-jaccard",
        _FRAME_CLASSIFICATION,
        "workflow:PhaseOverlap",
        "Jaccard of each video's phases, averaged over videos.",
    ),
    _make_spec(
        "phase-precision", _FRAME_CLASSIFICATION, "workflow:build_precision", "Precision of each video's phases."
    ),
    _make_spec("phase-recall", _FRAME_CLASSIFICATION, "workflow:build_recall", "Recall of each video's phases."),
    _make_spec(
        "duration-error",
        _FRAME_CLASSIFICATION,
        "workflow:DurationError",
        "Absolute error of a phase's duration, in seconds.",
        higher_is_better=False,
    ),
    _make_spec(
        "segmental-f1", _FRAME_CLASSIFICATION, "frames:SegmentalF1", "F1 of segments that overlap by 50, 25 and 10 %."
    ),
    _make_spec(
        "edit-score",
        _FRAME_CLASSIFICATION,
        "frames:EditScore",
        "Edit score: how closely the order of the predicted segments matches the true one.",
    ),
    _make_spec(
        "segmental-f1-foreground",
        _FRAME_CLASSIFICATION,
        "frames:build_segmental_f1_foreground",
        "Segmental F1 without the class background (MS-TCN).",
    ),
    _make_spec(
        "edit-score-foreground",
        _FRAME_CLASSIFICATION,
        "frames:build_edit_score_foreground",
        "Edit score without the class background (MS-TCN).",
    ),
    _make_spec(
        "instant-f1",
        ("instants",),
        "events:InstantF1",
        "F1 of instantaneous events, which must be detected within 0.1 s.",
    ),
    _make_spec(
        "count-error",
        (*_FRAME_CLASSIFICATION, "instants"),
        "events:CountError",
        "Absolute error of the number of events.",
        higher_is_better=False,
    ),
    # Anomaly detection
    _make_spec("anomaly-auroc", _ANOMALY, "anomaly:AnomalyAUROC", "frame-auroc where it is defined, else video-auroc."),
    _make_spec("frame-auroc", _ANOMALY, "anomaly:FrameAUROC", "Area under the ROC curve of frames."),
    _make_spec("frame-ap", _ANOMALY, "anomaly:FrameAP", "Average precision of frames; also reports the prevalence."),
    _make_spec("video-auroc", _ANOMALY, "anomaly:VideoAUROC", "Area under the ROC curve of videos."),
    _make_spec("video-ap", _ANOMALY, "anomaly:VideoAP", "Average precision of videos; also reports the prevalence."),
    _make_spec(
        "sensitivity-at-95-specificity",
        _ANOMALY,
        "operating_point:Sensitivity",
        "Sensitivity of frames at 95 % specificity.",
    ),
    # Landmarks
    _make_spec(
        "point-error",
        _POINTS,
        "points:PointError",
        "Mean distance between predicted and true points, in mm.",
        higher_is_better=False,
    ),
    _make_spec(
        "median-point-error",
        _POINTS,
        "points:MedianPointError",
        "Median distance of all points, in mm.",
        higher_is_better=False,
    ),
    _make_spec("pck", _POINTS, "points:PCK", "Fraction of points within 5 mm or pixels of their true position."),
    _make_spec(
        "length-error",
        _POINTS,
        "points:LengthError",
        "Mean absolute error of the lengths of lines, in mm.",
        higher_is_better=False,
    ),
    # Delays and alarms
    _make_spec(
        "detection-delay",
        _ANOMALY,
        "operating_point:DetectionDelay",
        "Delay until an anomaly is detected, in frames, at 95 % specificity.",
        higher_is_better=False,
    ),
    _make_spec(
        "events-found",
        _ANOMALY,
        "alarms:build_events_found",
        "Fraction of abnormal events during which an alarm is on.",
    ),
    _make_spec(
        "false-alarms",
        _ANOMALY,
        "alarms:build_false_alarms",
        "False alarms per hour of normal video.",
        higher_is_better=False,
    ),
    _make_spec(
        "false-alarm-time",
        _ANOMALY,
        "alarms:build_false_alarm_time",
        "Fraction of normal time in which an alarm is on.",
        higher_is_better=False,
    ),
    _make_spec(
        "alarm-delay",
        _ANOMALY,
        "alarms:build_alarm_delay",
        "Seconds from the start of an event to its alarm.",
        higher_is_better=False,
    ),
)
