"""Pretrained weights, and the candidate networks that ``preset=auto`` chooses from. Imports no torch.

A candidate is a network configuration with its training settings and its estimated cost. A network has up to two paths:
an image encoder for the appearance of each frame, and a small motion network. `list_encoder_candidates` returns these
groups, each in order of preference:

===============================  ======================================================  ==============================
labels                           network                                                 listed by
===============================  ======================================================  ==============================
long phases, as in surgery       a classifier of single frames, then a sequence decoder  `_list_single_frame_candidates`
the same, without a decoder      a frozen encoder, then temporal layers                  `_list_phase_candidates`
short actions, and instants      an encoder and the motion network                       `_list_action_candidates`
anomalies, without frame labels  nearest neighbours in a memory bank of normal features  `_list_memory_candidates`
any other                        a fine-tuned ResNet and the motion network              `_add_motion_path`
the same, on a smaller budget    a frozen encoder and the motion network                 `_list_two_path_candidates`
the same, without weights        the motion network alone                                `_make_motion_candidate`
===============================  ======================================================  ==============================

A ``_make_…`` function builds a basic candidate. The ``_add_…`` and ``_configure_…`` functions return a changed copy.
These fields are inherited from `Candidate`:

- ``sides``, ``frames``, ``span_s``: the frame sizes that it may use, and the length of a clip in frames and seconds.
- ``cost``, ``encoder_cost``: CPU seconds per million pixels, for a training step and for a frozen encoder.
- ``memory``: the gigabytes of activations per million pixels.
- ``least_steps``, ``least_patients``: the minimum number of training steps and of patients.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import NamedTuple

from medvid.planning.authors import FEW_PATIENTS, MIN_VALIDATION_PATIENTS, SpecialCandidate
from medvid_cnn_mamba.config import NO_ENCODER
from medvid_core.specs import Settings, Weights
from medvid_standard.pretrained import BACKBONES, DINOV2_S, RESNET18, RESNET50

_DINOV2_SETTINGS: Settings = {
    "model.encoder": "vit_small_patch14_dinov2",
    "model.encoder_size": 224,
    "clip.size": (224, 224),
}

WEIGHTS = tuple(
    replace(backbone, source="dinov2", settings=_DINOV2_SETTINGS)
    if backbone is DINOV2_S
    else backbone.with_settings({"model.encoder": backbone.architecture})
    for backbone in BACKBONES
)

CLIP_TASKS = ("classification", "multilabel", "regression", "ordinal")

_SHORT_RUN_SETTINGS: Settings = {"optimizer.lr": 1e-3, "train.ema": 0.0}
_FROZEN_SETTINGS: Settings = {
    **_SHORT_RUN_SETTINGS,
    "model.frozen": True,
    "model.linear_probe": True,
    "augment.preset": "none",
}
_MOTION_SETTINGS: Settings = {**_SHORT_RUN_SETTINGS, "optimizer.lr": 3e-3, "model.motion": True, "model.width": 64}

_FIXED_CLIP_SETTINGS: Settings = {"augment.preset": "none", "clip.sampling": "all"}
_MEMORY_SETTINGS: Settings = {"loss.name": "normal-only", "train.max_steps": 0, **_FIXED_CLIP_SETTINGS}

_SLOW_APPEARANCE_SETTINGS: Settings = {"optimizer.lr_scale": {"frames.project.*": 0.02}}
"""A low learning rate for the projection of frozen appearance features, which would otherwise mask the motion."""


class _FrozenEncoder(NamedTuple):
    """A pretrained image encoder that is not trained, with its frame sizes and its cost per million pixels."""

    name: str
    weights: Weights
    sides: tuple[int, ...]
    cost: float
    size_settings: Settings = MappingProxyType({})


_CLIP_TASK_ENCODERS = (
    _FrozenEncoder("DINOv2-S", DINOV2_S, sides=(224,), cost=4.4),
    _FrozenEncoder("ResNet-18", RESNET18, sides=(112, 160, 224), cost=1.6),
)

_FRAME_TASK_ENCODERS = (
    _FrozenEncoder("DINOv2-S", DINOV2_S, sides=(168,), cost=4.4, size_settings={"model.encoder_size": 168}),
    # for users who set this size
    _FrozenEncoder(
        "DINOv2-S at 224 pixels", DINOV2_S, sides=(224,), cost=4.4, size_settings={"model.encoder_size": 224}
    ),
    _FrozenEncoder("ResNet-18", RESNET18, sides=(112, 160, 224), cost=1.6),
)
"""The encoders for frame classification, which needs many frames more than large ones."""

_MIN_STEPS_BY_MOTION_SIDE = {96: 5000, 64: 500}
"""For each input size of the motion network, the number of training steps that the budget must allow."""

_PROBE_STRIDES = (4, 12)
"""A linear probe beside the motion network reads only every n-th frame."""


@dataclass(frozen=True, kw_only=True)
class CnnCandidate(SpecialCandidate):
    """A candidate of this plugin. ``choices.py`` selects among them, and ``schedules.py`` estimates their run time.

    Attributes:
        segments: the frame labels that it is designed for: ``long`` phases, ``short`` actions or ``instants``; or
            ``normal`` for anomaly detection without frame labels. Empty for a general candidate.
        trained_side: if set, the trained layers read their own augmented frames with this side length, in addition to
            the frozen encoder's frames. ``cost`` then refers to those pixels.
        encoder_stride: if set, the frozen encoder processes only every n-th frame, and is not needed in training.
        max_encoder_fraction: the largest fraction of the budget for ``encoder_cost``; 0 for the default.
        min_passes: if set, the candidate is chosen only if the budget allows ``least_steps``, and also this many
            passes over the clips. The steps for these passes are capped at twice ``least_steps``.
        min_windows: if set, a video with one label is scored on all its windows or, if time is short, on this many.
    """

    select: str = "medvid_cnn_mamba.choices:select_candidates"
    schedule: str = "medvid_cnn_mamba.schedules:CnnSchedule"
    segments: str = ""
    trained_side: int = 0
    encoder_stride: int = 0
    max_encoder_fraction: float = 0.0
    min_passes: int = 0
    min_windows: int = 0

    @property
    def is_specialised(self) -> bool:
        """Whether the candidate is designed for one kind of segments."""
        return bool(self.segments)


def get_implied_settings(settings: Settings) -> Settings:
    """Return the defaults that other settings imply; see `ModelSpec.implies`.

    A memory bank needs no training steps. A frozen encoder gets fixed clips without augmentation, so that its features
    can be cached.
    """
    if settings.get("model.anomaly") == "memory":
        return dict(_MEMORY_SETTINGS)
    is_frozen = str(settings.get("model.frozen")).lower() == "true"
    if is_frozen and not settings.get("model.motion_size"):
        return dict(_FIXED_CLIP_SETTINGS)
    return {}


def describe_variant(config: Settings) -> str:
    """State that every configuration of CNN-Mamba is medvid's own design; see `ModelSpec.variant`."""
    return "medvid's own design of CNN-Mamba: the project of that name has published a diagram, but no network"


def list_encoder_candidates(temporal_settings: Settings, has_decoder: bool = False) -> tuple[CnnCandidate, ...]:
    """Return the candidates of a model on an image encoder, in order of preference.

    Args:
        temporal_settings: the settings of the model's temporal network, at its small size.
        has_decoder: whether the model supports sequence decoders and memory banks, as only CNN-Mamba does.
    """
    fine_tuned = _make_fine_tuned_candidate(temporal_settings)
    untrained = make_scratch_candidate({"model.encoder": "test_resnet", **temporal_settings}, cost=0.75)
    single_path_candidates = (
        _switch_to_resnet50(fine_tuned),
        fine_tuned,
        *_list_frozen_candidates(temporal_settings),
        untrained,
    )
    segment_candidates = _list_phase_candidates(temporal_settings)
    is_framewise_baseline = not temporal_settings["model.motion"]  # it has no temporal network
    if is_framewise_baseline:
        return (
            *segment_candidates,
            *single_path_candidates,
            _configure_for_visits(fine_tuned),
            _configure_for_visits(untrained),
        )

    two_path = _add_motion_path(fine_tuned)
    motion_only = _make_motion_candidate(temporal_settings)
    if has_decoder:
        segment_candidates = _list_cnn_mamba_candidates(segment_candidates, two_path, motion_only)
    return (
        *segment_candidates,
        _switch_to_resnet50(two_path),
        two_path,
        *_list_two_path_candidates(motion_only),
        _configure_for_whole_videos(motion_only),
        motion_only,
        _configure_for_frames(motion_only),
        *(replace(candidate, is_fallback=True) for candidate in single_path_candidates),
        _configure_for_visits(two_path),
        _configure_for_visits(motion_only),
    )


def _list_cnn_mamba_candidates(
    phase_candidates: Sequence[CnnCandidate], two_path: CnnCandidate, motion_only: CnnCandidate
) -> list[CnnCandidate]:
    """Return CNN-Mamba's candidates for phases, actions, instants and anomalies."""
    action_candidates = list(_list_action_candidates(two_path, motion_only))
    return [
        *map(_add_decoder, _list_single_frame_candidates(phase_candidates)),
        *map(_add_decoder, action_candidates),
        *map(_configure_for_instants, action_candidates),
        *(replace(candidate, is_fallback=True) for candidate in phase_candidates),
        *_list_memory_candidates(),
    ]


# Basic candidates


def _make_fine_tuned_candidate(temporal_settings: Settings) -> CnnCandidate:
    """Return a pretrained ResNet-18 that is trained together with the temporal network."""
    return CnnCandidate(
        summary="ResNet-18, fine-tuned",
        settings={
            **temporal_settings,
            **_SHORT_RUN_SETTINGS,
            "optimizer.lr_scale": {"frames.encoder": 0.2},
            "train.calibrate": True,
        },
        weights=RESNET18.name,
        sides=(112, 160, 224),
        frames=16,
        cost=4.6,
        least_steps=800,
        least_patients=FEW_PATIENTS,
        memory=0.65,
    )


def _make_motion_candidate(temporal_settings: Settings) -> CnnCandidate:
    """Return the motion network alone, without an image encoder."""
    return CnnCandidate(
        summary="a network for motion, from random weights",
        settings={
            **temporal_settings,
            **_MOTION_SETTINGS,
            "model.encoder": NO_ENCODER,
            "model.motion_size": 64,
            "train.calibrate": True,
        },
        tasks=CLIP_TASKS,
        sides=(64,),
        frames=12,
        span_s=1.0,
        cost=0.31,
        least_steps=300,
        memory=0.1,
    )


def make_scratch_candidate(settings: Settings, cost: float) -> CnnCandidate:
    """Return a small network that is trained from random weights. ``cost`` is its cost per million pixels."""
    return CnnCandidate(
        summary="a small network, from random weights",
        settings={**settings, **_SHORT_RUN_SETTINGS, "train.calibrate": True},
        sides=(64, 96, 112),
        frames=16,
        cost=cost,
        least_steps=300,
    )


# Groups of candidates


def _list_single_frame_candidates(frozen_candidates: Sequence[CnnCandidate]) -> Iterator[CnnCandidate]:
    """Yield the networks that classify each frame independently, and leave temporal modelling to the decoder."""
    single_frame_settings = {**_SHORT_RUN_SETTINGS, "model.width": 96, "model.layers": 0, "model.motion": False}
    trained_settings = {**single_frame_settings, "clip.per_case": 256}
    yield CnnCandidate(
        summary="DINOv2-S, fine-tuned on single frames",
        settings={**trained_settings, "optimizer.lr_scale": {"frames.encoder": 0.01}},
        weights=DINOV2_S.name,
        sides=(224,),
        frames=1,
        cost=13.0,
        least_steps=1000,
        least_patients=MIN_VALIDATION_PATIENTS,
        memory=1.7,
        segments="long",
    )
    for candidate in frozen_candidates:
        summary = f"{candidate.summary}, with a linear probe of single frames"
        yield replace(
            candidate,
            summary=summary,
            settings={**candidate.settings, **single_frame_settings},
            frames=32,
            least_steps=1,
        )
    untrained = make_scratch_candidate({**trained_settings, "model.encoder": "test_resnet"}, cost=0.75)
    yield replace(untrained, frames=1, segments="long")


def _list_phase_candidates(temporal_settings: Settings) -> list[CnnCandidate]:
    """Return candidates for long phases: temporal layers on the frozen features of widely spaced frames."""
    return [
        CnnCandidate(
            summary=f"{encoder.name}, frozen",
            settings={
                **temporal_settings,
                **_FROZEN_SETTINGS,
                **encoder.size_settings,
                "model.motion": False,
                "model.linear_probe": False,
            },
            weights=encoder.weights.name,
            sides=encoder.sides,
            frames=128,
            cost=0.003,
            encoder_cost=encoder.cost,
            least_steps=300,
            max_encoder_fraction=0.65,
            segments="long",
        )
        for encoder in _FRAME_TASK_ENCODERS
    ]


def _list_action_candidates(fine_tuned: CnnCandidate, motion_only: CnnCandidate) -> Iterator[CnnCandidate]:
    """Yield candidates for short actions, which use both the appearance and the motion in a clip."""
    yield replace(_switch_to_resnet50(fine_tuned), segments="short")
    yield replace(fine_tuned, segments="short")
    motion = replace(_configure_for_frames(motion_only), segments="short")
    motion_settings = {key: value for key, value in motion.settings.items() if key != "model.encoder"}
    for encoder in _FRAME_TASK_ENCODERS:
        yield replace(
            motion,
            summary=f"{encoder.name}, frozen, and a network for motion",
            settings={**motion_settings, **encoder.size_settings, **_SLOW_APPEARANCE_SETTINGS, "model.frozen": True},
            weights=encoder.weights.name,
            sides=encoder.sides,
            encoder_cost=encoder.cost,
            trained_side=motion_settings["model.motion_size"],
            max_encoder_fraction=0.5,
            min_passes=10,
        )
    yield motion


def _list_memory_candidates() -> Iterator[CnnCandidate]:
    """Yield memory banks for anomalies without frame labels. The last needs no weights: it uses only motion."""
    settings = {"model.anomaly": "memory", **_MEMORY_SETTINGS, "evaluate.frames_alone": 0}
    motion = CnnCandidate(
        summary="a memory of normal motion",
        settings={**settings, "model.encoder": NO_ENCODER, "model.motion_size": 64},
        tasks=("anomaly",),
        sides=(112,),
        frames=32,
        cost=0.3,
        encoder_cost=0.05,
        least_steps=1,
        max_encoder_fraction=0.65,
        segments="normal",
        selected_by=("model.anomaly",),
        schedule="medvid_cnn_mamba.schedules:MemorySchedule",
        inspect="medvid_cnn_mamba.choices:prepare_memory",
    )
    for encoder in _FRAME_TASK_ENCODERS:
        yield replace(
            motion,
            summary=f"a memory of normal motion and appearance ({encoder.name})",
            settings={**settings, **encoder.size_settings, "model.frozen": True},
            weights=encoder.weights.name,
            sides=encoder.sides[:1],
            encoder_cost=0.4 * encoder.cost,  # only its first layers run
        )
    yield motion


def _list_two_path_candidates(motion_only: CnnCandidate) -> Iterator[CnnCandidate]:
    """Yield the motion network paired with each frozen encoder, the best pair first.

    Each pair comes in variants for three kinds of label: of a short video, of each frame, and of a long video.
    """
    for encoder in _CLIP_TASK_ENCODERS:
        for side in _MIN_STEPS_BY_MOTION_SIDE:
            two_path = _add_frozen_encoder(motion_only, encoder, side)
            with_probe = _override(two_path, {"model.linear_probe": True})
            for stride in _PROBE_STRIDES:
                yield replace(
                    _override(with_probe, {"model.probe_stride": stride}),
                    summary=f"a linear probe of {encoder.name} on every {stride}th frame, and {_describe_motion(side)}",
                    encoder_stride=stride,
                )
            yield _configure_for_frames(_override(two_path, _SLOW_APPEARANCE_SETTINGS))
            yield _configure_for_whole_videos(_override(with_probe, _SLOW_APPEARANCE_SETTINGS))


def _list_frozen_candidates(temporal_settings: Settings) -> list[CnnCandidate]:
    """Return candidates on a frozen encoder: linear probes for video labels, then temporal layers for frame labels."""
    frozen_candidates = [
        CnnCandidate(
            summary=f"{encoder.name}, frozen",
            settings={**temporal_settings, **_FROZEN_SETTINGS},
            weights=encoder.weights.name,
            sides=encoder.sides,
            frames=16,
            cost=0.03,
            encoder_cost=encoder.cost,
            least_steps=300,
        )
        for encoder in _CLIP_TASK_ENCODERS
    ]
    probe_candidates = [
        replace(
            candidate,
            summary=f"{candidate.summary}, with a linear probe alone",
            settings={**candidate.settings, "model.motion": False, "train.max_steps": 0},
            tasks=CLIP_TASKS,
            frames=8,
            least_steps=1,
        )
        for candidate in frozen_candidates
    ]
    return [*probe_candidates, *frozen_candidates]


# Changed copies of a candidate


def _switch_to_resnet50(fine_tuned: CnnCandidate) -> CnnCandidate:
    """Return the same network on ResNet-50, for a GPU and many patients."""
    return replace(
        fine_tuned,
        summary=fine_tuned.summary.replace("ResNet-18", "ResNet-50"),
        weights=RESNET50.name,
        sides=(160, 224),
        cost=11.0,
        memory=1.9,
        least_steps=2 * fine_tuned.least_steps,
        least_patients=4 * FEW_PATIENTS,
        needs_gpu=True,
    )


def _add_motion_path(fine_tuned: CnnCandidate) -> CnnCandidate:
    """Return the fine-tuned network with a motion network beside its encoder."""
    return replace(
        fine_tuned,
        summary="ResNet-18, fine-tuned, and a network for motion",
        settings={**fine_tuned.settings, "model.motion_size": 96},
        span_s=1.0,
    )


def _add_frozen_encoder(motion_only: CnnCandidate, encoder: _FrozenEncoder, side: int) -> CnnCandidate:
    """Return the motion network, at an input size of ``side`` pixels, with a frozen encoder beside it."""
    motion_settings = {
        key: value for key, value in motion_only.settings.items() if key not in ("model.encoder", "train.calibrate")
    }
    return replace(
        motion_only,
        summary=f"{encoder.name}, frozen, and {_describe_motion(side)}",
        settings={**motion_settings, "model.frozen": True, "model.motion_size": side},
        weights=encoder.weights.name,
        sides=encoder.sides,
        encoder_cost=encoder.cost,
        trained_side=side,
        inspect="medvid_cnn_mamba.choices:choose_validation",
        least_steps=_MIN_STEPS_BY_MOTION_SIDE[side],
        max_encoder_fraction=0.35,  # the motion network needs the rest of the budget
        min_passes=10,
        min_windows=4,  # with fewer windows, the motion network alone is more accurate
    )


def _add_decoder(base: CnnCandidate) -> CnnCandidate:
    """Return the candidate followed by a sequence decoder, which smooths its frame classes over a whole recording."""
    return replace(
        base,
        summary=f"{base.summary}, then a decoder of whole recordings",
        settings={**base.settings, "model.decoder": True, "train.calibrate": False},
        tasks=("frame_classification",),
        inspect="medvid_cnn_mamba.choices:prepare_decoder",
    )


def _configure_for_instants(base: CnnCandidate) -> CnnCandidate:
    """Return a bidirectional candidate for instants. A turning point, such as end systole, shows only afterwards."""
    return replace(
        base,
        summary=f"{base.summary}, reading clips in both directions",
        settings={**base.settings, "model.bidirectional": True, "train.calibrate": False},
        segments="instants",
    )


def _configure_for_frames(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate for frame labels. Its clips are long enough to show what came before an event."""
    return replace(base, tasks=(), frames=32)  # an empty `tasks` lifts the restriction to video labels


def _configure_for_visits(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate that forecasts a value at the next visit.

    It needs no minimum number of patients, because its forecast is used only as far as it proves useful.
    """
    return replace(
        base,
        summary=f"{base.summary}, reading each visit beside the earlier values",
        settings={**base.settings, "model.history": True, "train.calibrate": False},
        tasks=("regression",),
        frames=128,
        least_patients=0,
    )


def _configure_for_whole_videos(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate for long videos. Their frames are sampled far apart, so appearance matters more than flow."""
    return replace(
        base,
        summary=f"{base.summary}, over whole videos, with attention to the frames that matter",
        settings={**base.settings, "model.pooling": "attention", "model.frame_gain": 2.0},
        frames=256,
        span_s=math.inf,
        least_steps=base.least_steps // 3,
    )


def _override(base: CnnCandidate, settings: Settings) -> CnnCandidate:
    """Return a copy of a candidate with some settings added or replaced."""
    return replace(base, settings={**base.settings, **settings})


def _describe_motion(side: int) -> str:
    return f"a network for motion at {side} pixels"
