"""The request and response types of the HTTP API, from which FastAPI also generates the OpenAPI description.

Version 1 of the API may gain fields, but none is changed or removed.
"""

from typing import Annotated, Any, Literal

from pydantic import BaseModel, Field

from medvid.prediction.lesion_list import Lesion

Number = float | None
Row = dict[str, Any]
Frame = Annotated[int, Field(ge=0, description="Counted from 0.")]
Sentences = list[str]
MaskFormat = Literal["rle", "png", "none"]


class Rle(BaseModel):
    """A binary mask in COCO's run-length encoding: column by column, beginning with a run outside the mask."""

    size: list[int] = Field(min_length=2, max_length=2, description="Height and width.")
    counts: str | list[int] = Field(description="Compressed as by pycocotools; a prompt may also list the runs.")


class Prompt(BaseModel):
    """Points, a box or a mask that select a structure. Coordinates are pixels from the centre of the top left one."""

    frame: Frame
    name: str = Field(default_factory=str, alias="class", description="Optional if the model has one class.")
    points: list[tuple[float, float]] = Field(default_factory=list, description="x and y of each.")
    labels: list[Literal[0, 1]] = Field(default_factory=list, description="1 inside (the default), 0 outside.")
    box: tuple[float, float, float, float] | None = Field(default=None, description="Left, top, right, bottom.")
    mask: Rle | None = None


class Mask(BaseModel):
    """One class in one frame, with the fields of a COCO annotation."""

    frame: Frame
    name: str = Field(serialization_alias="class")
    category_id: int = Field(description="The class's index in `classes`, and its value in a PNG.")
    area: int = Field(description="In pixels.")
    bbox: list[int] = Field(description="Left, top, width, height.")
    segmentation: Rle


class Video(BaseModel):
    """The clip to which frames and pixels refer."""

    frames: int
    height: int
    width: int
    fps: Number
    times_s: list[float] | None = Field(description="The time of each frame, if they are not evenly spaced.")
    spacing_mm: list[float] | None = Field(description="Height and width of a pixel, if the file states one scale.")
    prepared: bool = Field(description="Whether this is the output of the model's preprocessor, and not the upload.")
    frame_index: list[int] = Field(description="The index of each frame in the upload.")


class Measurement(BaseModel):
    """A number that has passed the checks of view, scale, beat and plausibility, or the reason why it is withheld."""

    output: str
    name: str = Field(description="What is measured, such as `ejection_fraction` or `edv`, or a predicted number.")
    value: Number
    unit: str | None = Field(description="Null if it is unknown.")
    withheld: str | None = Field(description="Why there is no value.")
    frames: list[int] = Field(description="The frames in which it was measured; empty for the whole clip.")
    caveats: Sentences


class Areas(BaseModel):
    """The area of each class in every frame."""

    unit: Literal["cm²", "pixels"]
    unscaled: str | None = Field(description="Why the areas are in pixels; null if they are in cm².")
    values: dict[str, list[float]]
    caveats: Sentences = Field(default=[], description="Warnings about areas that are not validated, or biased.")


class Decision(BaseModel):
    """Whether a finding counts as present, at a threshold that `calibrate` chose."""

    output: str
    label: str
    rule: str
    threshold: float
    probability: float
    positive: bool


class Quality(BaseModel):
    """The estimated quality of the masks, computed without any annotation."""

    estimated_dice: Number = Field(description="From 0 to 1, as a mean over frames and classes.")
    doubt: str | None = Field(description="Why the masks are unreliable; null if they are not.")


class Segment(BaseModel):
    """A run of frames with the same predicted class. Its times are null if the frame rate is unknown."""

    label: str
    start_frame: int
    end_frame: int = Field(description="Its last frame.")
    start_s: Number
    end_s: Number = Field(description="When the next frame begins.")
    duration_s: Number
    confidence: Number = Field(description="The mean probability of the class; null for anomalies.")
    doubtful: bool = Field(description="Whether the segment is unreliable.")
    unusual_order: bool = Field(description="Whether its class never follows the previous one in the training labels.")
    peak: tuple[int, float, float] | None = Field(
        default=None, description="The frame, x and y at which an alarm is strongest."
    )
    score: Number = Field(
        default=None, description="The highest anomaly score of an `unusual` segment; such segments replace alarms."
    )


class Answer(BaseModel):
    """The predictions for a clip of T frames. Objects are keyed by output name; NaN and infinity become null."""

    model: str
    notice: str
    cautions: Sentences = Field(description="Why the predictions may be wrong. Show them with every result.")
    notes: Sentences
    clip: Video
    classes: dict[str, list[str]] = Field(description="The K classes, numbers or points, in the order of the arrays.")
    labels: dict[str, str | None] = Field(description="The class or grade of the whole clip.")
    probabilities: dict[str, dict[str, Number]] = Field(
        description="The class probabilities of the whole clip; calibrated if the model is."
    )
    numbers: dict[str, Number] = Field(
        description="The regression values of the whole clip; `measurements` says why one is withheld."
    )
    per_frame: dict[str, list[Any]] = Field(description="Probabilities [T,K], numbers or scores of every frame.")
    points: dict[str, list[list[list[Number]]]] = Field(description="x and y in pixels, [T,K,2].")
    decisions: list[Decision]
    measurements: list[Measurement]
    areas: Areas | None
    row: Row = Field(description="The row of `prediction.csv`, without the case's name.")
    frame_rows: list[Row] = Field(description="The rows of `frames.csv`, without the case's name.")
    quality: Quality | None = Field(default=None, description="Null if the model makes no such estimate.")
    adapted: list[str] = Field(default=[], description="The steps of test-time normalisation applied to the clip.")
    segments: dict[str, list[Segment]] = Field(default={}, description="The temporal segments of each output.")
    lesions: list[Lesion] | None = Field(
        default=None, description="Sorted by confidence; null if the model segments only organs. See `areas.caveats`."
    )
    events: dict[str, list[Row]] = Field(default={}, description="The rows of `beats.csv` and the like.")
    masks: list[Mask] | None = Field(description="The non-empty masks, in order of frames; null unless `masks=rle`.")


class Output(BaseModel):
    """One output of the model."""

    name: str
    task: str
    belongs_to: Literal["clip", "frame", "pixel"]
    classes: list[str] = Field(description="For masks, the name of each pixel value, beginning with the background.")
    thresholds: dict[str, dict[str, float]] = Field(description="The decision thresholds, by label and rule.")


class Limits(BaseModel):
    """The largest clip, and the longest wait."""

    megabytes: int = Field(description="The size of the file, also when it is unpacked, in millions of bytes.")
    frames: int
    side: int = Field(description="The height or width of a frame, in pixels.")
    wait: int = Field(description="Seconds for which a clip waits in the queue.")
    callers: int = Field(description="The number of concurrent requests. The model processes them one by one.")


class Model(BaseModel):
    """The model that is served."""

    name: str
    version: str = Field(description="The version of the package that built it.")
    intended_use: str | None
    notice: str
    synthetic: bool = Field(description="Whether it is known to have been trained on synthetic clips.")
    cautions: Sentences
    weights: dict[str, str] | None = Field(description="`name` and `terms` of the weights on which it builds.")
    outputs: list[Output]
    prompts: bool = Field(description="Whether it takes prompts.")
    prepared: bool = Field(description="Whether its predictions refer to a video that its preprocessor makes.")
    endings: list[str] = Field(description="The file extensions that it accepts.")
    limits: Limits


class Error(BaseModel):
    """The response to a request that failed."""

    error: str = Field(description="What is wrong, and what to do.")
