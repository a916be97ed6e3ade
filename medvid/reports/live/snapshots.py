"""Images for the live report: augmented training clips, and the predictions for a few validation cases."""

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
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.io.json import read_json, write_json
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_NUM_CLIPS = 6  # training clips
_NUM_FRAMES = 3  # of each training clip
_NUM_CASES = 4  # validation cases
_NUM_VALIDATIONS = 3  # of each validation case: the first, and the latest ones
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
        dataset = self.session.build_dataset()  # a separate one, so that training's own is not changed
        # Make it return pixels: no cached features or frames, and no further steps.
        plan = replace(
            dataset.clip_plan, pixels=True, features=None, augmented_features=None, frame_cache=None, steps=()
        )
        dataset.clip_plan = replace(plan, config=replace(plan.config, black_out=True))
        dataset.skip_encoder = 0
        cases = list(dataset.cases)
        dataset.cases = cases
        for item in subsample_indices(len(dataset.items), _NUM_CLIPS).tolist():
            with suppress(DataError):  # training reports a clip that cannot be read
                case_index = dataset.items[item].case
                # A model with its own ``framing`` may split up a video that a custom reader (``package:function``) has
                # composed. That reader must stay in place, so `_draw_frame` hides the text in the finished clip.
                has_custom_reader = ":" in cases[case_index].streams["video"].reader
                if plan.framing is None or not has_custom_reader:
                    cases[case_index] = hide_text(cases[case_index])
                sample = dataset.load(ClipKey(0, item, item))  # epoch 0, position and item
                self._draw_clip(sample, cases[case_index])

    def _draw_clip(self, sample: Sample, case: Case) -> None:
        """Add a few frames of one clip to `clips`, under a title with its case and its labels."""
        title = " · ".join([sample["case_id"], *self._name_labels(sample["targets"])])
        mask_output = self.session.scorer.masks
        # With ``source_frames``, the case has other frame indices than the recording, so no phase is named.
        phases = name_phases(case, mask_output.classes) if mask_output and not case.source_frames else {}
        self.clips[title] = [self._draw_frame(sample, frame, phases) for frame in _choose_frames(sample)]

    def _draw_frame(self, sample: Sample, frame: int, phases: Mapping[int, str]) -> CaptionedImage:
        """Return one frame of a clip, with its normalisation undone and its labels drawn or added to its caption."""
        spec = self.session.clips.spec
        masks = self.session.scorer.masks
        intensities = sample["video"][frame].permute(1, 2, 0).numpy() * spec.std + spec.mean
        image = np.rint(intensities.clip(0, 1) * np.full(3, 255)).astype(np.uint8)
        if self.session.clips.framing is not None:
            image = BurnedInText.find([image]).black_out(image)
        image = resize_image(image, compute_display_size(image.shape[0], image.shape[1], _SIDE, _SIDE))
        index = int(sample["frame_index"][frame])
        caption = [phases.get(index, f"frame {index}")]
        if masks is not None:
            mask = sample["mask"][frame].numpy().astype(np.uint8)
            image = overlay_prediction(image, np.where(mask == UNLABELLED, 0, mask), len(masks.classes))
            if not sample["mask_labelled"][frame]:
                caption.append("not annotated")
        for output in self.session.scorer.non_mask_outputs:
            present = sample["frame_targets_present"].get(output.name)
            if present is not None and present[frame].any():
                values = sample["frame_targets"][output.name][frame].masked_fill(~present[frame], np.nan)
                if task_of(output).located:  # the labels are points in the image
                    image = _draw_points(image, values.tolist())
                else:
                    caption += self._name_labels({output.name: values})
        return _encode(image), ", ".join(caption)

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
        shard = session.list_cases_to_score("val")[:: session.accelerator.num_processes]  # what this process scores
        count = _NUM_CASES if session.config.evaluate.overlays else 0
        self.cases = {shard[index].case_id: shard[index] for index in subsample_indices(len(shard), count)}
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
        frame = _choose_frame(case)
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
                snapshot = self._draw_case(step, row)
                # Add the new image, and keep the first one and the latest ones.
                first, *later = {**self.history.get(row["case_id"], {}), str(step): snapshot}.items()
                self.history[row["case_id"]] = dict([first, *later[1 - _NUM_VALIDATIONS :]])
        if waiting:
            self.file.parent.mkdir(exist_ok=True)
            write_json(self.file, self.history)

    def _draw_case(self, step: int, row: CaseRow) -> CaptionedImage:
        case = self.cases[row["case_id"]]
        scorer = self.session.scorer
        caption = list_caption_lines(row.scored, scorer.non_mask_outputs) if row.scored else []
        if (scorer.masks or not caption) and (metric := scorer.metrics[0].name) in row:
            caption.append(f"{metric_name(metric)} {number(as_float(row[metric]), 2)}")
        if scorer.masks is not None:
            shown = next(iterate_shown_frames([self.blocks[case.case_id]], case, range(case.frames)))
            image = draw_still(shown, len(scorer.masks.classes), case.shown_aspect, side=_SIDE).overlay
        else:
            assert row.scored is not None
            case = choose_leading_video(case, row.scored)
            frame = _choose_frame(case)
            image = read_redacted_frame(case, frame)
            size = compute_display_size(image.shape[0], image.shape[1], _SIDE, _SIDE, case.shown_aspect)
            image = np.asarray(draw_marks(image, frame, row.scored, scorer.non_mask_outputs, size))
        return _encode(image), " · ".join([f"step {step}", *caption])


def _choose_frame(case: Case) -> int:
    """Return the median annotated frame of a case, or its middle frame if none is annotated."""
    return sorted(case.annotated)[(len(case.annotated) - 1) // 2] if case.annotated else case.frames // 2


def _choose_frames(sample: Sample) -> list[int]:
    """Return the indices of a few frames in a clip, preferably labelled ones, and never padding."""
    label_masks = [sample["mask_labelled"], *sample["frame_targets_present"].values()]
    real = np.flatnonzero(sample["frame_real"]).tolist()
    labelled = [frame for frame in real if any(label_mask[frame].any() for label_mask in label_masks)]
    candidates = [frames[index] for frames in (labelled, real) for index in subsample_indices(len(frames), _NUM_FRAMES)]
    return sorted(list(dict.fromkeys(candidates))[:_NUM_FRAMES])


def _name_label(output: OutputSpec, values: Sequence[float]) -> str:
    if task_of(output).exclusive:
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
