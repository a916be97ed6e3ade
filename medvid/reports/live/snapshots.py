"""Pictures of a run in progress: what the network is trained on, and what it predicts in validation."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
from PIL import Image, ImageDraw

from medvid.fitting.session import Session
from medvid.formatting import as_float, metric_name, number
from medvid.media.text import Text, hide_text, read_shown
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.colours import palette
from medvid.prediction.drawing import Bytes, resize_image, with_prediction
from medvid.reports.embed import Picture
from medvid.reports.overlay import draw_still, frames_of, name_phases
from medvid.reports.render.captions import lines, marked
from medvid.reports.render.draw import as_webp, data_uri, fitted_size
from medvid.reports.render.figures import few
from medvid.reports.studies import leading
from medvid_core.cases import UNLABELLED, Case, Sample
from medvid_core.data.sampling import ClipKey
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.io.json import read_json, write_json
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_CLIPS, _FRAMES, _CASES, _VALIDATIONS = 6, 3, 4, 3
_SIDE = 200  # pixels


class TrainingPictures:
    """A few training clips with their labels, cropped, resized and augmented as for the network."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.clips: dict[str, list[Picture]] = {}
        self.is_due = session.config.evaluate.overlays > 0

    def draw(self) -> None:
        """Draw them once. No cache is touched, and burned-in text is blacked out even if the network sees it."""
        if not self.is_due:
            return
        self.is_due, dataset = False, self.session.build_dataset()
        plan = replace(dataset.clips, pixels=True, features=None, augmented_features=None, frame_cache=None, steps=())
        dataset.clips, dataset.skip_encoder = replace(plan, config=replace(plan.config, black_out=True)), 0
        cases = list(dataset.cases)
        dataset.cases = cases
        for item in few(len(dataset.items), _CLIPS).tolist():
            with suppress(DataError):  # training reports a clip that cannot be read
                number = dataset.items[item].case
                is_composed = plan.framing is not None and ":" in cases[number].streams["video"].reader
                if not is_composed:  # the model's own framing takes such a video apart
                    cases[number] = hide_text(cases[number])
                sample = dataset.load(ClipKey(0, item, item))
                title = " · ".join([sample["case_id"], *self._name_labels(sample["targets"])])
                case = cases[dataset.items[item].case]
                masks = self.session.scorer.masks
                phases = name_phases(case, masks.classes) if masks and not case.source_frames else {}
                self.clips[title] = [self._draw_frame(sample, frame, phases) for frame in _choose_frames(sample)]

    def _draw_frame(self, sample: Sample, frame: int, phases: Mapping[int, str]) -> Picture:
        spec, masks = self.session.clips.spec, self.session.scorer.masks
        shades = sample["video"][frame].permute(1, 2, 0).numpy() * spec.std + spec.mean
        image = np.rint(shades.clip(0, 1) * np.full(3, 255)).astype(np.uint8)
        if self.session.clips.framing is not None:
            image = Text.find([image]).black_out(image)
        image = resize_image(image, fitted_size(image.shape[0], image.shape[1], _SIDE, _SIDE))
        index = int(sample["frame_index"][frame])
        words = [phases.get(index, f"frame {index}")]
        if masks is not None:
            mask = sample["mask"][frame].numpy().astype(np.uint8)
            image = with_prediction(image, mask * (mask != UNLABELLED), len(masks.classes))
            words += [] if sample["mask_labelled"][frame] else ["not annotated"]
        for output in self.session.scorer.others:
            present = sample["frame_targets_present"].get(output.name)
            if present is not None and present[frame].any():
                values = sample["frame_targets"][output.name][frame].masked_fill(~present[frame], np.nan)
                if task_of(output).located:
                    image = _draw_points(image, values.tolist())
                else:
                    words += self._name_labels({output.name: values})
        return _encode(image), ", ".join(words)

    def _name_labels(self, targets: Mapping[str, Any]) -> list[str]:
        known = [output for output in self.session.scorer.others if output.name in targets]
        return [_name_label(output, targets[output.name].flatten().tolist()) for output in known]


class ValidationPictures:
    """The same few validation cases after the first validation and the latest ones. A file keeps them for resuming."""

    def __init__(self, session: Session) -> None:
        self.session, self.file = session, session.run.directory / "overlays" / "validation.json"
        own = session.list_cases_to_score("val")[:: session.accelerator.num_processes]  # what this process scores
        count = _CASES if session.config.evaluate.overlays else 0
        self.cases = {own[place].case_id: own[place] for place in few(len(own), count)}
        self.blocks: dict[str, FrameBlock] = {}
        self.waiting: list[tuple[int, CaseRow]] = []
        self.history: dict[str, dict[str, Picture]] = {}

    def load_history(self) -> None:
        """Read the pictures that a resumed run has drawn before its checkpoint."""
        step_reached = self.session.state.step
        with suppress(DataError):
            for name, steps in read_json(self.file).items():
                self.history[name] = {step: each for step, each in steps.items() if int(step) <= step_reached}

    def keep_frame(self, case: Case, block: FrameBlock) -> None:
        """Keep the frame that is shown of a case, as the scorer passes its masks."""
        if case.case_id in self.cases and (frame := _choose_frame(case)) in block.frames:
            probabilities = block.probabilities[block.frames.index(frame), None].to("cpu", copy=True)
            self.blocks[case.case_id] = replace(block, frames=[frame], probabilities=probabilities)

    def keep(self, step: int, rows: Sequence[CaseRow]) -> None:
        """Keep the rows of a validation until there is time to draw them."""
        self.waiting = [(step, row) for row in rows if row["case_id"] in self.cases and "problem" not in row]

    def draw(self) -> None:
        """Draw the latest validation, if it is new."""
        waiting, self.waiting = self.waiting, []
        for step, row in waiting:
            with suppress(DataError):
                picture = self._draw_case(step, row)
                first, *later = {**self.history.get(row["case_id"], {}), str(step): picture}.items()
                self.history[row["case_id"]] = dict([first, *later[1 - _VALIDATIONS :]])
        if waiting:
            self.file.parent.mkdir(exist_ok=True)
            write_json(self.file, self.history)

    def _draw_case(self, step: int, row: CaseRow) -> Picture:
        case, scorer = self.cases[row["case_id"]], self.session.scorer
        words = lines(row.scored, scorer.others) if row.scored else []
        if (scorer.masks or not words) and (metric := scorer.metrics[0].name) in row:
            words.append(f"{metric_name(metric)} {number(as_float(row[metric]), 2)}")
        if scorer.masks is not None:
            shown = next(frames_of([self.blocks[case.case_id]], case, range(case.frames)))
            image = draw_still(shown, len(scorer.masks.classes), case.shown_aspect, side=_SIDE).overlay
        else:
            assert row.scored is not None
            case = leading(case, row.scored)
            frame = _choose_frame(case)
            image = read_shown(case, frame)
            size = fitted_size(image.shape[0], image.shape[1], _SIDE, _SIDE, case.shown_aspect)
            image = np.asarray(marked(image, frame, row.scored, scorer.others, size))
        return _encode(image), " · ".join([f"step {step}", *words])


def _choose_frame(case: Case) -> int:
    return sorted(case.annotated)[(len(case.annotated) - 1) // 2] if case.annotated else case.frames // 2


def _choose_frames(sample: Sample) -> list[int]:
    """Return a few places in a clip, preferably those with labels."""
    marks = [sample["mask_labelled"], *sample["frame_targets_present"].values()]
    real = np.flatnonzero(sample["frame_real"]).tolist()
    labelled = [frame for frame in real if any(mark[frame].any() for mark in marks)]
    chosen = dict.fromkeys(frames[place] for frames in (labelled, real) for place in few(len(frames), _FRAMES))
    return sorted(list(chosen)[:_FRAMES])


def _name_label(output: OutputSpec, values: Sequence[float]) -> str:
    if task_of(output).exclusive:
        return f"{output.name}: {output.classes[int(values[0])]}"
    names = output.classes if len(values) > 1 else [output.name]
    return ", ".join(f"{name}: {value:.4g}" for name, value in zip(names, values, strict=False))


def _draw_points(image: Bytes, points: Sequence[Sequence[float]]) -> Bytes:
    """Return an image with points, whose x and y are fractions of its size."""
    picture = Image.fromarray(image)
    for (x, y), colour in zip(np.multiply(points, picture.size), palette(len(points) + 1)[1:].tolist(), strict=True):
        if np.isfinite(x + y):
            ImageDraw.Draw(picture).ellipse((x - 4, y - 4, x + 4, y + 4), fill=tuple(colour), outline="black")
    return np.asarray(picture)


def _encode(image: Bytes) -> str:
    return data_uri(as_webp(Image.fromarray(image)), "image/webp")
