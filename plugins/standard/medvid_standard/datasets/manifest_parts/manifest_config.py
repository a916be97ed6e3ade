"""The settings of the data set ``manifest``."""

from dataclasses import dataclass, field

from medvid_standard.datasets.manifest_parts.labels import LabelConfig
from medvid_standard.datasets.masks.masks import MaskConfig


@dataclass(frozen=True, kw_only=True)
class ManifestConfig(LabelConfig, MaskConfig):
    """How the table is read.

    Attributes:
        classes: in a table without masks, a synonym of ``labels``.
        points: names of the points in order; default: those found, in natural order.
        min_likelihood: exclude points whose value in the column ``likelihood`` or ``confidence`` is lower than this.
        label_column: the column that holds the label.
        group_column: the column that names the patient.
        covariates: columns of numbers known in addition to the images, such as age; an empty cell is NaN.
        progression: a column with a number to forecast. Each case then consists of a patient's earlier visits, and its
            target is the number at the next visit (see `medvid_standard.datasets.manifest_parts.visits`).
        series_column: with ``progression``, a column that distinguishes a patient's separate series, such as two eyes.
        horizon: what ``predict`` forecasts for: a date, or a time after the last measurement, such as ``6months``.
    """

    points: tuple[str, ...] = ()
    min_likelihood: float = 0.0
    label_column: str = "label"
    group_column: str = "group_id"
    covariates: tuple[str, ...] = ()
    progression: str = ""
    series_column: str = field(default="", kw_only=True)
    horizon: str = field(default="", kw_only=True)

    OF_FOLDER = MaskConfig.OF_FOLDER.union(
        ("labels", "ordinal", "multilabel", "frame_classes", "points"),
        ("targets", "covariates", "label_column", "group_column", "unmarked", "subjects", "observers"),
    )
