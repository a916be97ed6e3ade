"""Statistics of the training videos in a model file, for test-time normalisation and out-of-distribution detection.

A model records what its training videos were like. *Test-time normalisation* uses that to make a new video more like
them, for example by mirroring it or changing its contrast. *Out-of-distribution* detection uses it to warn of a video
that is unlike them. `ModelInfo` holds the statistics in two fields::

    form: TrainingStatistics
        reading: StorageStatistics          bit depth and anatomical orientation
        scanner: AppearanceStatistics       colour, geometry and intensities
            quality: QualityFit             estimates the Dice of masks without annotation
    pictures: OodStatistics
        statistics: FeatureDistribution     one for each group of image features
        class_orders: ClassOrder            one for each output that labels frames

They are published with the model, so none describes a single patient. The names of the fields are the keys in the
file, so a field whose meaning changes needs a new name.
"""

from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

Vector = tuple[float, ...]


class ValueRange(NamedTuple):
    """The range of a measurement over the training videos, without outliers, and its typical value (``usual``)."""

    low: float
    usual: float
    high: float

    def holds(self, value: float, factor: float = 1.0, margin: float = 0.0) -> bool:
        """Whether a value lies in the range, widened by a factor and a margin."""
        return self.low / factor - margin <= value <= self.high * factor + margin


@dataclass(frozen=True, kw_only=True)
class QualityFit:
    """A model that estimates Dice without annotation: ``dice * exp(-weights @ (symptoms - usual))``.

    The *symptoms* are three signs of error that are measured in the predicted masks, such as their uncertainty and
    their flicker from frame to frame; see `medvid.prediction.adapting.quality`.

    Attributes:
        dice: the Dice of masks with typical symptoms.
        usual: these typical symptoms.
        weights: how much Dice falls with each symptom.
        unsure: the 5th percentile of the estimate on in-distribution videos.
        always: the classes that nearly every annotated frame shows.
        patients: the number of validation patients that it was fitted on; 0 for the default weights.
    """

    dice: float = 0.9
    usual: Vector = (0.05, 0.0, 0.0)
    weights: Vector = (3.5, 0.5, 0.5)
    unsure: float = 0.87
    always: tuple[int, ...] = ()
    patients: int = 0

    @property
    def limit(self) -> float:
        """The estimate below which masks are unreliable. It is lower where even good masks score less (vessels)."""
        return min(0.8, max(0.7, self.dice - 0.1))


@dataclass(frozen=True, kw_only=True)
class AppearanceStatistics:
    """The appearance of the training videos.

    Attributes:
        sector_deg: if they are ultrasound sectors, the direction in which these open (0 is down); else None.
        is_grey: whether they have no colour.
        moves: whether their frames differ from one another.
        is_sided: whether left and right carry meaning, so that a video must never be mirrored.
        turns: those of ``mirror``, ``invert`` and ``transpose`` to which the network is sensitive, so that trying them
            at test time can help.
        in_one_piece: the classes that form a single connected component, so that small further ones are removed.
        spans: the range of each measurement that is known: the image's edges and intensities, the frame's size in
            millimetres and ``aspect``, the sector's ``tilt``, the fraction of ``lettering``, ``fps``, and the fraction
            ``area/<class index>`` of the frame that each class of the masks covers.
        quality: the estimate of the masks' quality.
    """

    sector_deg: float | None = None
    is_grey: bool = False
    moves: bool = True
    is_sided: bool = False
    turns: tuple[str, ...] = ("mirror", "invert")
    in_one_piece: tuple[int, ...] = ()
    spans: dict[str, ValueRange] = field(default_factory=dict)
    quality: QualityFit = field(default_factory=QualityFit)


@dataclass(frozen=True)
class StorageStatistics:
    """How the training videos are stored: their bit depth and their anatomical orientation.

    Attributes:
        stretches: whether most have more than 8 bits. Every video's contrast is then stretched, even an 8-bit one's.
        planes: for each imaging plane, the typical directions of right and down, in LPS patient coordinates.
        is_made_up: whether these directions come from placeholder headers, and so carry no anatomical meaning.
    """

    stretches: bool = False
    planes: tuple[tuple[tuple[float, float, float], tuple[float, float, float]], ...] = ()
    is_made_up: bool = False


@dataclass(frozen=True)
class TrainingStatistics:
    """The statistics to which new videos are normalised at test time. It is falsy if it records nothing.

    Attributes:
        reading: how the files store the videos, which is determined before training; None for ordinary 8-bit videos
            without an orientation.
        scanner: what the videos look like, which is added when training ends; None until then.
    """

    reading: StorageStatistics | None = None
    scanner: AppearanceStatistics | None = None

    def __bool__(self) -> bool:
        return bool(self.reading or self.scanner)

    @property
    def is_unfinished(self) -> bool:
        """Whether the model is still in training."""
        return bool(self.reading and not self.scanner)

    def to_dict(self) -> dict[str, Any]:
        """Return it as files store it."""
        return {name: value for name, value in asdict(self).items() if value}


@dataclass(frozen=True)
class FeatureDistribution:
    """A Gaussian fit to D statistics of the training images.

    Attributes:
        mean: the mean of the statistics, [D].
        whitening: the matrix that makes their covariance the identity, [D,D].
        limit: the Mahalanobis distance, divided by √D, beyond which a video is out of distribution.
    """

    mean: Vector
    whitening: tuple[Vector, ...]
    limit: float


@dataclass(frozen=True)
class ClassOrder:
    """The classes of frames in their typical order, and the transitions between them that occur in the labels."""

    classes: tuple[str, ...] = ()
    transitions: tuple[tuple[str, str], ...] = ()

    def is_unusual(self, before: str, after: str) -> bool:
        """Return whether the labels have transitions, and both classes, but never this transition."""
        has_both_classes = {before, after} <= {*self.classes}
        return bool(self.transitions) and has_both_classes and (before, after) not in self.transitions


@dataclass(frozen=True)
class OodStatistics:
    """The reference statistics for out-of-distribution detection. It is falsy if it records nothing.

    They are used with or without test-time normalisation.

    Attributes:
        statistics: the distribution of whole videos, for each group of features, such as ``colour``.
        frames: the same for single frames, for live streams through a model that labels frames.
        longest: for a regression model, the ``frames`` and, if known, the ``seconds`` of a long training video.
        class_orders: the order of the classes of frames, by output.
    """

    statistics: dict[str, FeatureDistribution] = field(default_factory=dict)
    frames: OodStatistics | None = None
    longest: dict[str, float] = field(default_factory=dict)
    class_orders: dict[str, ClassOrder] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return any(vars(self).values())

    def to_dict(self) -> dict[str, Any]:
        """Return it as files store it."""
        fields = asdict(self) | {"frames": self.frames and self.frames.to_dict()}
        return {name: value for name, value in fields.items() if value}
