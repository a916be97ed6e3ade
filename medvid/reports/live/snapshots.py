"""Images for the live report: augmented training clips, and the predictions for a few validation cases.

A `CaptionedImage` is a pair of a ``data:`` URL and a caption. ``evaluate.overlays=0`` turns all images off. The
session's ``scorer`` knows the model's outputs: ``masks`` is its segmentation output, or None if it has none.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
from PIL import Image, ImageDraw

from medvid.fitting.session import Session
from medvid.formatting import as_float, metric_name, number
from medvid.media.text import BurnedInText, hide_text, read_redacted_frame
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.colours import palette
from medvid.prediction.drawing import Bytes, overlay_prediction, resize_image
from medvid.reports.embed import CaptionedImage
from medvid.reports.render.captions import draw_marks, list_caption_lines
from medvid.reports.render.draw import as_webp, compute_display_size, data_uri
from medvid.reports.render.figures import subsample_indices
from medvid.reports.stills import draw_still, iterate_shown_frames, name_phases
from medvid.reports.studies import choose_leading_video
from medvid_core.cases import UNLABELLED, Case, Sample
from medvid_core.data.sampling import ClipKey
from medvid_core.data.training_clips import TrainingClips
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.io.json import read_json, write_json
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_NUM_CLIPS = 6  # training clips
_NUM_FRAMES = 3  # of each training clip
_NUM_CASES = 4  # validation cases
_NUM_LATEST_VALIDATIONS = 2  # shown for each validation case, after its first one
_SIDE = 200  # pixels


class TrainingSnapshots:
    """A few training clips with their labels, cropped, resized and augmented as for the network."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.clips: dict[str, list[CaptionedImage]] = {}  # the frames of each clip, by its title
        self.is_due = session.config.evaluate.overlays > 0  # whether the clips are still to be drawn

    def draw(self) -> None:
        """Draw the clips, once. No cache is touched, and burned-in text is blacked out even if the network sees it."""
        if not self.is_due:
            return
        self.is_due = False
        dataset = self._build_pixel_dataset()
        cases = list(dataset.cases)
        dataset.cases = cases  # a copy, in which the drawn cases are replaced
        for item in subsample_indices(len(dataset.items), _NUM_CLIPS).tolist():
            with suppress(DataError):  # training reports a clip that cannot be read
                case_index = dataset.items[item].case
                if _can_hide_text_on_reading(cases[case_index], dataset):
                    cases[case_index] = hide_text(cases[case_index])
                sample = dataset.load(ClipKey(epoch=0, position=item, item=item))
                self._draw_clip(sample, cases[case_index])

    def _build_pixel_dataset(self) -> TrainingClips:
        """Return a data set like that of training, which yields pixels instead of cached frames or features."""
        dataset = self.session.build_dataset()  # a separate one, so that training's own is not changed
        dataset.clip_plan = replace(
            dataset.clip_plan,
            config=replace(dataset.clip_plan.config, black_out=True),
            pixels=True,
            features=None,
            augmented_features=None,
            frame_cache=None,
            steps=(),
        )
        dataset.skip_encoder = 0
        return dataset

    def _draw_clip(self, sample: Sample, case: Case) -> None:
        """Add a few frames of one clip to `clips`, under a title with its case and its labels."""
        title = " · ".join([sample["case_id"], *self._name_labels(sample["targets"])])
        mask_output = self.session.scorer.masks
        # With ``source_frames``, the case has other frame indices than the recording, so no phase is named.
        phases = name_phases(case, mask_output.classes) if mask_output and not case.source_frames else {}
        self.clips[title] = [self._draw_frame(sample, frame, phases) for frame in _choose_clip_frames(sample)]

    def _draw_frame(self, sample: Sample, frame: int, phases: Mapping[int, str]) -> CaptionedImage:
        """Return one frame of a clip, with its labels drawn on it or added to its caption."""
        image = self._restore_image(sample, frame)
        frame_in_video = int(sample["frame_index"][frame])
        caption = [phases.get(frame_in_video, f"frame {frame_in_video}")]
        mask_output = self.session.scorer.masks
        if mask_output is not None:
            mask = sample["mask"][frame].numpy().astype(np.uint8)
            image = overlay_prediction(image, np.where(mask == UNLABELLED, 0, mask), len(mask_output.classes))
            if not sample["mask_labelled"][frame]:
                caption.append("not annotated")
        for output in self.session.scorer.non_mask_outputs:
            is_labelled = sample["frame_targets_present"].get(output.name)  # None unless single frames have labels
            if is_labelled is None or not is_labelled[frame].any():
                continue
            values = sample["frame_targets"][output.name][frame].masked_fill(~is_labelled[frame], np.nan)
            if task_of(output).located:  # the labels are points in the image
                image = _draw_points(image, values.tolist())
            else:
                caption += self._name_labels({output.name: values})
        return _encode(image), ", ".join(caption)

    def _restore_image(self, sample: Sample, frame: int) -> Bytes:
        """Undo the normalisation of a frame, and return it as RGB [H,W,3] at its display size."""
        clip_spec = self.session.clips.spec
        intensities = sample["video"][frame].permute(1, 2, 0).numpy() * clip_spec.std + clip_spec.mean
        rgb_scale = np.full(3, 255)  # it also broadcasts a single grey channel to three
        image = np.rint(intensities.clip(0, 1) * rgb_scale).astype(np.uint8)
        if self.session.clips.framing is not None:  # the text may still be there: see `_can_hide_text_on_reading`
            image = BurnedInText.find([image]).black_out(image)
        return resize_image(image, compute_display_size(image.shape[0], image.shape[1], _SIDE, _SIDE))

    def _name_labels(self, targets: Mapping[str, Any]) -> list[str]:
        labelled_outputs = [output for output in self.session.scorer.non_mask_outputs if output.name in targets]
        return [_name_label(output, targets[output.name].flatten().tolist()) for output in labelled_outputs]


class ValidationSnapshots:
    """The predictions for a few fixed validation cases, at the first validation and at the latest ones.

    The images are stored in a file, so that a resumed run keeps them.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self.file = session.run.directory / "overlays" / "validation.json"
        # The processes take the cases in turn. This is the first process, and it sees only its own predictions.
        own_cases = session.list_cases_to_score("val")[:: session.accelerator.num_processes]
        count = _NUM_CASES if session.config.evaluate.overlays else 0
        self.cases = {own_cases[index].case_id: own_cases[index] for index in subsample_indices(len(own_cases), count)}
        self.blocks: dict[str, FrameBlock] = {}  # by case id, the predicted mask of the displayed frame
        self.waiting: list[tuple[int, CaseRow]] = []  # the step and the rows of a validation that is not yet drawn
        self.history: dict[str, dict[str, CaptionedImage]] = {}  # the images by case id, and then by step

    def load_history(self) -> None:
        """Read the images that a resumed run had drawn before its checkpoint."""
        step_reached = self.session.state.step
        with suppress(DataError):
            for name, steps in read_json(self.file).items():
                self.history[name] = {step: snapshot for step, snapshot in steps.items() if int(step) <= step_reached}

    def keep_frame(self, case: Case, block: FrameBlock) -> None:
        """Keep the predicted probabilities of a case's displayed frame. The scorer calls this for every block."""
        if case.case_id not in self.cases:
            return
        frame = _choose_case_frame(case)
        if frame in block.frames:
            probabilities = block.probabilities[block.frames.index(frame), None].to("cpu", copy=True)
            self.blocks[case.case_id] = replace(block, frames=[frame], probabilities=probabilities)

    def keep(self, step: int, rows: Sequence[CaseRow]) -> None:
        """Keep the rows of a validation until there is time to draw them."""
        self.waiting = [(step, row) for row in rows if row["case_id"] in self.cases and "problem" not in row]

    def draw(self) -> None:
        """Draw the latest validation, if it is new."""
        waiting = self.waiting
        self.waiting = []
        for step, row in waiting:
            with suppress(DataError):
                self._add_to_history(row["case_id"], step, self._draw_case(step, row))
        if waiting:
            self.file.parent.mkdir(exist_ok=True)
            write_json(self.file, self.history)

    def _add_to_history(self, case_id: str, step: int, snapshot: CaptionedImage) -> None:
        """Add an image of a case. Of all its images, only the first and the latest ones are kept."""
        snapshots_by_step = {**self.history.get(case_id, {}), str(step): snapshot}
        first, *later = snapshots_by_step.items()
        self.history[case_id] = dict([first, *later[-_NUM_LATEST_VALIDATIONS:]])

    def _draw_case(self, step: int, row: CaseRow) -> CaptionedImage:
        case = self.cases[row["case_id"]]
        caption = " · ".join([f"step {step}", *self._describe_prediction(row)])
        mask_output = self.session.scorer.masks
        image = self._draw_marks(case, row) if mask_output is None else self._draw_mask(case, mask_output)
        return _encode(image), caption

    def _describe_prediction(self, row: CaseRow) -> list[str]:
        """Return the predictions in words. Masks, and predictions without words, get the case's first metric."""
        scorer = self.session.scorer
        lines = list_caption_lines(row.scored, scorer.non_mask_outputs) if row.scored else []
        if scorer.masks or not lines:
            metric = scorer.metrics[0].name
            if metric in row:
                lines.append(f"{metric_name(metric)} {number(as_float(row[metric]), 2)}")
        return lines

    def _draw_mask(self, case: Case, mask_output: OutputSpec) -> Bytes:
        """Return the frame that `keep_frame` has kept, with its predicted mask."""
        shown = next(iterate_shown_frames([self.blocks[case.case_id]], case, range(case.frames)))
        return draw_still(shown, len(mask_output.classes), case.shown_aspect, side=_SIDE).overlay

    def _draw_marks(self, case: Case, row: CaseRow) -> Bytes:
        """Return a frame with the predicted class or points. If the case is a study, one of its videos is shown."""
        assert row.scored is not None
        video = choose_leading_video(case, row.scored)
        frame = _choose_case_frame(video)
        image = read_redacted_frame(video, frame)
        size = compute_display_size(image.shape[0], image.shape[1], _SIDE, _SIDE, video.shown_aspect)
        return np.asarray(draw_marks(image, frame, row.scored, self.session.scorer.non_mask_outputs, size))


def _can_hide_text_on_reading(case: Case, dataset: TrainingClips) -> bool:
    """Return whether `hide_text` may replace the reader of a case's video with one that blacks out burned-in text.

    A model that crops and resizes frames in its own way (``framing``) may split up a video that a custom reader has
    composed. That reader must stay in place, so the text is hidden later, in the finished clip.
    """
    has_custom_reader = ":" in case.streams["video"].reader  # "package:function"
    return dataset.clip_plan.framing is None or not has_custom_reader


def _choose_case_frame(case: Case) -> int:
    """Return the median annotated frame of a case, or its middle frame if none is annotated."""
    return sorted(case.annotated)[(len(case.annotated) - 1) // 2] if case.annotated else case.frames // 2


def _choose_clip_frames(sample: Sample) -> list[int]:
    """Return the indices of a few frames in a clip, preferably labelled ones, and never padding."""
    label_masks = [sample["mask_labelled"], *sample["frame_targets_present"].values()]
    real = np.flatnonzero(sample["frame_real"]).tolist()
    labelled = [frame for frame in real if any(label_mask[frame].any() for label_mask in label_masks)]
    candidates = [labelled[index] for index in subsample_indices(len(labelled), _NUM_FRAMES)]
    candidates += [real[index] for index in subsample_indices(len(real), _NUM_FRAMES)]
    distinct_candidates = list(dict.fromkeys(candidates))
    return sorted(distinct_candidates[:_NUM_FRAMES])


def _name_label(output: OutputSpec, values: Sequence[float]) -> str:
    """Return a label as text, such as ``view: A4C`` or ``ef: 55.2``."""
    if task_of(output).exclusive:  # one class out of several, given by its index
        return f"{output.name}: {output.classes[int(values[0])]}"
    names = output.classes if len(values) > 1 else [output.name]
    return ", ".join(f"{name}: {value:.4g}" for name, value in zip(names, values, strict=False))


def _draw_points(image: Bytes, points: Sequence[Sequence[float]]) -> Bytes:
    """Return an image with points, whose x and y are fractions of its size."""
    canvas = Image.fromarray(image)
    for (x, y), colour in zip(np.multiply(points, canvas.size), palette(len(points) + 1)[1:].tolist(), strict=True):
        if np.isfinite(x + y):
            ImageDraw.Draw(canvas).ellipse((x - 4, y - 4, x + 4, y + 4), fill=tuple(colour), outline="black")
    return np.asarray(canvas)


def _encode(image: Bytes) -> str:
    return data_uri(as_webp(Image.fromarray(image)), "image/webp")
