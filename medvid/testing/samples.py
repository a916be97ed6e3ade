"""Small synthetic clips with known content, loaded through the real data loader, and helpers for conformance tests.

A *case* is a video with its targets, a *sample* is one clip of it, and a *batch* is several samples. The module has:

- `DiscScene` and the ``read_…`` functions, which render a case's streams in place of reading files;
- the ``make_…`` functions, which build cases, samples and random predictions;
- the ``with_…`` functions, which return a modified copy of a batch;
- `ModelUnderTest`, which builds a model and batches that suit it.

The ONNX export checks its graphs on these clips when a user runs it, so this module must not import pytest.
"""

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from medvid.cohort.steps import LOADED_STREAMS, PreprocessingStep, plan_steps
from medvid.settings.composition import resolve_config
from medvid.settings.resolved import ResolvedConfig
from medvid_core.config.model import resolve_clip_spec
from medvid_core.config.settings import ClipConfig
from medvid_core.data.batches import collate, select_clips
from medvid_core.data.cases import UNLABELLED, Array, Batch, Case, Point, Sample, Source, Target
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import get_window_indices
from medvid_core.losses.base import Loss
from medvid_core.models.build import create_model
from medvid_core.plugins import Registry, RegistryEntry, registry
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, PreprocessorSpec, resolve
from medvid_core.tasks import task_of

TINY_OVERRIDES = ("preset=tiny",)

_NUM_JOINTS = 17


@dataclass(frozen=True)
class DiscScene:
    """A bright disc that moves over a dim, noisy background; with three classes, a brighter disc lies inside it.

    Attributes:
        number: the index of the case, which shifts the disc and seeds the noise.
        size: height and width.
        classes: the number of mask classes, including the background.
    """

    number: int
    size: tuple[int, int]
    classes: int

    def locate_centre(self, frame: int) -> tuple[float, float]:
        """Return the disc's centre (x, y) in a frame, as fractions of the image's width and height."""
        return 0.6 - 0.08 * self.number - 0.02 * frame, 0.4 + 0.08 * self.number + 0.02 * frame

    def draw(self, frame: int) -> tuple[Array, Array]:
        """Render the image and the class mask of one frame, each uint8 [H,W]."""
        height, width = self.size
        rng = np.random.default_rng([self.number, frame])
        y, x = np.mgrid[:height, :width]
        centre_x, centre_y = self.locate_centre(frame)
        distance = np.hypot((y - height * centre_y) / height, (x - width * centre_x) / width)
        mask = (distance < 0.3).astype(np.uint8)
        if self.classes > 2:
            mask += distance < 0.15
        image = 40 + 90 * mask + rng.integers(0, 30, self.size)
        return image.astype(np.uint8), mask


def read_video(source: Source, frames: Sequence[int]) -> Array:
    """Render the images, uint8 [T,H,W]."""
    return np.stack([source.options.draw(frame)[0] for frame in frames])


def read_mask(source: Source, frames: Sequence[int]) -> Array:
    """Render the masks, uint8 [T,H,W]."""
    return np.stack([source.options.draw(frame)[1] for frame in frames])


def read_person_mask(source: Source, frames: Sequence[int]) -> Array:
    """Render the disc as a binary mask, uint8 [T,H,W], 0 and 255."""
    return 255 * (read_mask(source, frames) > 0).astype(np.uint8)


def read_flow(source: Source, frames: Sequence[int]) -> Array:
    """Return the disc's optical flow, float32 [T,2,H,W], in pixels."""
    height, width = source.options.size
    step = np.array([-0.02 * width, 0.02 * height], np.float32)
    inside = (read_mask(source, frames) > 0).astype(np.float32)
    return inside[:, None] * step[:, None, None]


def read_joints(source: Source, frames: Sequence[int]) -> Array:
    """Return points around the disc, float32 [T,17,2], in pixels."""
    joint_names = tuple(f"joint {index}" for index in range(_NUM_JOINTS))
    output = OutputSpec(name="joints", task="points", classes=joint_names)
    points = make_points(output, source.options, max(frames) + 1)
    return np.array([points[frame] for frame in frames], np.float32)


SYNTHETIC_STREAMS = ("person_mask", "flow", "joints")
"""The streams that synthetic cases have besides video and annotation, so that models that read them can be tested."""


def read_walk(source: Source, frames: Sequence[int]) -> Array:
    """Render a bright figure that crosses a static, noisy background at two pixels per frame, uint8 [T,96,160]."""
    background = np.random.default_rng(0).integers(40, 90, (96, 160)).astype(np.uint8)
    images = np.repeat(background[None], len(frames), 0)
    for image, frame in zip(images, frames, strict=True):
        image[24:84, 8 + 2 * frame : 28 + 2 * frame] = 220
    return images


def read_walking_joints(source: Source, frames: Sequence[int]) -> Array:
    """Return 17 points on the figure of `read_walk`, from top to bottom, float32 [T,17,2], in pixels."""
    y = np.linspace(26, 82, _NUM_JOINTS)
    joints = [np.stack([np.full(_NUM_JOINTS, 18.0 + 2 * frame), y], -1) for frame in frames]
    return np.stack(joints).astype(np.float32)


def make_walk() -> Case:
    """Return a synthetic video of a walking person, for preprocessors of whole videos."""
    streams = {
        "video": Source(reader=f"{__name__}:read_walk"),
        "joints": Source(reader=f"{__name__}:read_walking_joints", kind="points"),
    }
    return Case(case_id="walk", group_id="walk", frames=48, fps=30.0, streams=streams)


def make_case(case_index: int, num_frames: int, size: tuple[int, int], output: OutputSpec) -> Case:
    """Return a synthetic case of a moving disc, with targets for this output. ``case_index`` varies the content."""
    num_classes = max(2, len(output.classes)) if output.task == "segmentation" else 2
    scene = DiscScene(case_index, size, num_classes)
    targets, frame_targets = make_targets(output, case_index, num_frames)
    return Case(
        case_id=f"case {case_index}",
        group_id=f"patient {case_index}",
        frames=num_frames,
        fps=20.0,
        spacing=(0.5, 0.5),
        streams={
            "video": Source(reader=f"{__name__}:read_video", options=scene),
            "mask": Source(reader=f"{__name__}:read_mask", options=scene, values=tuple(range(num_classes))),
            "person_mask": Source(reader=f"{__name__}:read_person_mask", options=scene, kind="mask"),
            "flow": Source(reader=f"{__name__}:read_flow", options=scene, kind="vector"),
            "joints": Source(reader=f"{__name__}:read_joints", options=scene, kind="points"),
        },
        targets=targets,
        frame_targets=frame_targets,
        points={output.name: make_points(output, scene, num_frames)} if output.task == "points" else {},
    )


def make_points(output: OutputSpec, scene: DiscScene, frames: int) -> dict[int, tuple[Point, ...]]:
    """Return points that move with the disc: its middle, and others to the right of it."""
    height, width = scene.size
    points_by_frame = {}
    for frame in range(frames):
        centre_x, centre_y = scene.locate_centre(frame)
        offsets = (0.1 * index for index in range(len(output.classes)))
        points_by_frame[frame] = tuple((width * (centre_x + offset), height * centre_y) for offset in offsets)
    return points_by_frame


def make_targets(
    output: OutputSpec, case_index: int, num_frames: int
) -> tuple[dict[str, Target], dict[str, tuple[float, ...]]]:
    """Return the targets of the whole video, and those of its frames, each by the output's name."""
    num_classes = len(output.classes)
    frames = range(num_frames)
    name = output.name
    match output.task:
        case "segmentation" | "points":  # their targets are not stored with these
            return {}, {}
        case "multilabel":  # every other label is present
            return {name: tuple(float((case_index + label) % 2) for label in range(num_classes))}, {}
        case "regression":
            return {name: (0.5 + case_index,) * num_classes}, {}
        case "frame_classification":  # the class changes halfway through the video
            return {}, {name: tuple(float((2 * frame // num_frames + case_index) % num_classes) for frame in frames)}
        case "instants":  # an event in every fourth frame; class 0 means none
            return {}, {name: tuple(float(frame % 4 == 1) * (1 + case_index % (num_classes - 1)) for frame in frames)}
        case "anomaly" if case_index % 2:  # odd cases are normal, with one label for the whole video
            return {name: 0}, {}
        case "anomaly":  # even cases are abnormal in their second half
            return {}, {name: tuple(float(2 * frame >= num_frames) for frame in frames)}
        case _:
            return {name: case_index % num_classes}, {}


def list_tabular_streams(registry: Registry, streams: Sequence[str]) -> list[str]:
    """Return the streams that no plugin provides: each is taken to be one number per case, such as an age."""
    derived_streams = {stream for spec in registry.specs(PreprocessorSpec) for stream in spec.provides}
    return [stream for stream in streams if stream not in (*LOADED_STREAMS, *SYNTHETIC_STREAMS, *derived_streams)]


def make_sample(
    number: int,
    output: OutputSpec,
    frames: int,
    size: tuple[int, int],
    spec: ClipSpec | None = None,
    steps: Sequence[PreprocessingStep] = (),
    num_real_frames: int | None = None,
) -> Sample:
    """Make one sample through the loader.

    Args:
        number: which scene.
        output: what is to be predicted.
        frames: clip length T.
        size: height and width.
        spec: the input that the model is made for.
        steps: preprocessors that add streams.
        num_real_frames: the number of real frames; the rest of the clip is padding. None: all.
    """
    spec = spec or ClipSpec()
    case = make_case(number, frames if num_real_frames is None else num_real_frames, size, output)
    tabular_streams = {
        name: Source(reader="", kind="numbers", options=(0.5 + number,))
        for name in list_tabular_streams(registry(), spec.streams)
    }
    case = replace(case, streams={**case.streams, **tabular_streams})
    clip = ClipConfig(frames=frames, size=size)
    indices, real = get_window_indices(0, case.frames, clip)
    return load_sample(case, indices, real, ClipPlan(clip, spec, steps))


def make_random_outputs(output: OutputSpec, batch: Batch, seed: int = 0, scale: float = 2.0) -> dict[str, Tensor]:
    """Return random predictions that require gradients; anomaly scores are positive, as they may be errors."""
    generator = torch.Generator().manual_seed(seed)
    values = scale * torch.randn(task_of(output).shape(output, tuple(batch["video"].shape)), generator=generator)
    if output.task == "anomaly":
        values = values.abs()
    return {output.name: values.requires_grad_()}


def without_labels(batch: Batch) -> Batch:
    """Return the batch without any annotation."""
    unlabelled = copy.deepcopy(batch)
    unlabelled["mask"] = torch.full_like(unlabelled["mask"], UNLABELLED)
    unlabelled["mask_labelled"] = torch.zeros_like(unlabelled["mask_labelled"])
    for key in ("targets_present", "frame_targets_present"):
        unlabelled[key] = {name: torch.zeros_like(known) for name, known in unlabelled[key].items()}
    return unlabelled


def with_other_padding(batch: Batch) -> Batch:
    """Return the batch with different images and masks in the padding frames."""
    changed = copy.deepcopy(batch)
    padding = ~changed["frame_real"]
    changed["video"][padding] = 1 - changed["video"][padding]
    changed["mask"][padding] = 1 - changed["mask"][padding].clamp(0, 1)
    return changed


def with_all_frames_labelled(batch: Batch) -> Batch:
    """Mark every frame as annotated, including padding: a loss must check ``frame_real`` and ``mask_labelled``."""
    return {**batch, "mask_labelled": torch.ones_like(batch["mask_labelled"])}


def compute_total_loss(loss: Loss, outputs: Mapping[str, Tensor], batch: Batch) -> Tensor:
    """Return the loss as the engine computes it, ``Σ sum / count``."""
    counts = loss.counts(batch)
    terms = [value / counts[name].clamp(min=1) for name, value in loss(outputs, batch).items()]
    return torch.stack(terms).sum()


@dataclass(frozen=True)
class ModelUnderTest:
    """A model on its tiny preset, for one output. ``provided`` is the model's entry in the ``registry``."""

    registry: Registry
    provided: RegistryEntry
    output: OutputSpec

    @property
    def spec(self) -> ModelSpec:
        """The spec that its plugin declares."""
        assert isinstance(self.provided.spec, ModelSpec)
        return self.provided.spec

    @cached_property
    def resolved(self) -> ResolvedConfig:
        """The configuration of a run on the tiny preset."""
        return resolve_config(self.registry, self.provided.full_name, overrides=TINY_OVERRIDES)

    @property
    def frames(self) -> int:
        """Clip length of the tiny preset."""
        return self.resolved.config.clip.frames

    @property
    def size(self) -> tuple[int, int]:
        """Height and width of the tiny preset."""
        return self.resolved.config.clip.size

    def build(self, seed: int = 0) -> nn.Module:
        """Build the network from a seed, in evaluation mode."""
        torch.manual_seed(seed)
        return create_model(self.provided.full_name, outputs=(self.output,), preset="tiny").eval()

    def batch(
        self,
        clips: int = 2,
        frames: int | None = None,
        size: tuple[int, int] | None = None,
        num_real_frames: int | None = None,
    ) -> Batch:
        """Make a batch of different clips."""
        spec = resolve_clip_spec(self.spec, self.resolved.config.model.config)
        steps = plan_steps(
            self.registry, spec.streams, (*SYNTHETIC_STREAMS, *list_tabular_streams(self.registry, spec.streams))
        )
        frames = frames or self.frames
        size = size or self.size
        return collate(
            [make_sample(index, self.output, frames, size, spec, steps, num_real_frames) for index in range(clips)]
        )

    def loss(self) -> Loss:
        """Build its recipe's loss."""
        loss: Loss = resolve(self.resolved.loss.build)(self.resolved.config.loss.config, (self.output,))
        return loss


def run_without_gradients(network: nn.Module, batch: Batch) -> dict[str, Tensor]:
    """Compute the outputs without gradients."""
    with torch.no_grad():
        outputs: dict[str, Tensor] = network(batch)
    return outputs


def select_batch_clips(batch: Mapping[str, Any], clips: Sequence[int]) -> Batch:
    """Return some clips of a batch, in the given order."""
    return cast(Batch, select_clips(dict(batch), list(clips)))


def with_unlabelled_pixels(batch: Batch) -> Batch:
    """Return the batch with a quarter of the pixels unlabelled, spread over the image."""
    mask = batch["mask"].clone()
    mask[..., ::2, ::2] = UNLABELLED
    return {**batch, "mask": mask}
