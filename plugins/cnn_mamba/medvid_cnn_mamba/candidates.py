"""The pretrained starts, and the networks that ``preset=auto`` chooses from. Imports no torch."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from medvid.planning.authors import FEW_PATIENTS, HANDFUL, SpecialCandidate
from medvid_cnn_mamba.config import NO_ENCODER
from medvid_core.specs import Settings
from medvid_standard.pretrained import BACKBONES, DINOV2_S, RESNET18, RESNET50

_DINOV2: Settings = {"model.encoder": "vit_small_patch14_dinov2", "model.encoder_size": 224, "clip.size": (224, 224)}

WEIGHTS = tuple(
    replace(backbone, source="dinov2", settings=_DINOV2)
    if backbone is DINOV2_S
    else backbone.with_settings({"model.encoder": backbone.architecture})
    for backbone in BACKBONES
)

CLIP_TASKS = ("classification", "multilabel", "regression", "ordinal")

_SHORT_RUN: Settings = {"optimizer.lr": 1e-3, "train.ema": 0.0}
_FROZEN: Settings = {**_SHORT_RUN, "model.frozen": True, "model.linear_probe": True, "augment.preset": "none"}
_MOTION: Settings = {**_SHORT_RUN, "optimizer.lr": 3e-3, "model.motion": True, "model.width": 64}

_SAME_CLIPS: Settings = {"augment.preset": "none", "clip.sampling": "all"}
_MEMORY: Settings = {"loss.name": "normal-only", "train.max_steps": 0, **_SAME_CLIPS}

_SLOW_CONTENT: Settings = {"optimizer.lr_scale": {"frames.project.*": 0.02}}
"""Where the temporal layers read frozen features too, these must come in slowly, or they drown the motion."""

_ENCODERS = (("DINOv2-S", DINOV2_S, (224,), 4.4), ("ResNet-18", RESNET18, (112, 160, 224), 1.6))
"""The name, weights, frame sizes and cost of each frozen encoder."""

_ENCODERS_OF_ALL_FRAMES = (
    ("DINOv2-S", DINOV2_S, (168,), 4.4, {"model.encoder_size": 168}),
    ("DINOv2-S at 224 pixels", DINOV2_S, (224,), 4.4, {"model.encoder_size": 224}),  # for users who set that size
    ("ResNet-18", RESNET18, (112, 160, 224), 1.6, dict[str, int]()),
)
"""The same, with further settings, for classes of frames. These need many frames more than they need large ones."""

_MOTION_SIDES = ((96, 5000), (64, 500))
"""The frame sizes of the network for motion, each with the steps that the budget must pay for."""


@dataclass(frozen=True, kw_only=True)
class CnnCandidate(SpecialCandidate):
    """A candidate of this plugin. ``choices.py`` selects among them, and ``schedules.py`` counts their work.

    Attributes:
        segments: the `Demand.segments` that it is made for, or ``normal`` for anomalies without labels of frames.
        trained_side: if set, the trained layers read frames of this side beside the frozen encoder, with augmentation.
            ``cost`` then counts those pixels.
        encoder_stride: if set, the frozen encoder sees only every n-th frame, and training does not need it.
        encoder_share: the largest share of the budget that may go into ``encoder_cost``; 0 for the usual one.
        least_passes: if set, it is never chosen unless the budget pays for ``least_steps``, and for this many passes
            over the clips as far as twice these steps go.
        least_windows: if set, a video with one label is scored on all its windows or, if time is short, on this many.
    """

    select: str = "medvid_cnn_mamba.choices:select_candidates"
    schedule: str = "medvid_cnn_mamba.schedules:CnnSchedule"
    segments: str = ""
    trained_side: int = 0
    encoder_stride: int = 0
    encoder_share: float = 0.0
    least_passes: int = 0
    least_windows: int = 0

    @property
    def is_specialised(self) -> bool:
        """Whether it is made for one kind of segments."""
        return bool(self.segments)


def implies(settings: Settings) -> Settings:
    """Return the defaults of a memory or, for a frozen encoder, a sampling that always finds the same features."""
    if settings.get("model.anomaly") == "memory":
        return dict(_MEMORY)
    frozen = str(settings.get("model.frozen")).lower() == "true" and not settings.get("model.motion_size")
    return dict(_SAME_CLIPS) if frozen else {}


def describe_variant(config: Settings) -> str:
    """Say whose design any CNN-Mamba is; see `ModelSpec.variant`."""
    return "medvid's own design of CNN-Mamba: the project of that name has published a diagram, but no network"


def on_encoder(small: Settings, has_decoder: bool = False) -> tuple[CnnCandidate, ...]:
    """Return the candidates of a network over frames, given the settings of its small temporal network."""
    tuned = CnnCandidate(
        summary="ResNet-18, fine-tuned",
        settings={**small, **_SHORT_RUN, "optimizer.lr_scale": {"frames.encoder": 0.2}, "train.calibrate": True},
        weights=RESNET18.name,
        sides=(112, 160, 224),
        frames=16,
        cost=4.6,
        least_steps=800,
        least_patients=FEW_PATIENTS,
        memory=0.65,
    )
    one_path = (
        _enlarge(tuned),
        tuned,
        *_list_frozen(small),
        from_scratch({"model.encoder": "test_resnet", **small}, 0.75),
    )
    for_phases = _list_for_phases(small)
    if not small["model.motion"]:  # the baseline without time
        return (*for_phases, *one_path, _for_visits(tuned), _for_visits(one_path[-1]))
    tuned = replace(
        tuned,
        summary="ResNet-18, fine-tuned, and a network for motion",
        settings={**tuned.settings, "model.motion_size": 96},
        span_s=1.0,
    )
    alone = CnnCandidate(
        summary="a network for motion, from random weights",
        settings={**small, **_MOTION, "model.encoder": NO_ENCODER, "model.motion_size": 64, "train.calibrate": True},
        tasks=CLIP_TASKS,
        sides=(64,),
        frames=12,
        span_s=1.0,
        cost=0.31,
        least_steps=300,
        memory=0.1,
    )
    fallbacks = (replace(each, is_fallback=True) for each in one_path)
    if has_decoder:
        decoded = map(_add_decoder, (*_list_single_frames(for_phases), *_list_for_actions(tuned, alone)))
        for_instants = map(_look_both_ways, _list_for_actions(tuned, alone))
        for_phases = [*decoded, *for_instants, *(replace(each, is_fallback=True) for each in for_phases)]
        for_phases += _list_memories()
    for_clips = (tuned, *_pair_with_encoders(alone), _for_whole_videos(alone), alone, _for_frames(alone))
    return (*for_phases, _enlarge(tuned), *for_clips, *fallbacks, _for_visits(tuned), _for_visits(alone))


def _enlarge(tuned: CnnCandidate) -> CnnCandidate:
    """Return the same network on ResNet-50, for a GPU and many patients."""
    return replace(
        tuned,
        summary=tuned.summary.replace("ResNet-18", "ResNet-50"),
        weights=RESNET50.name,
        sides=(160, 224),
        cost=11.0,
        memory=1.9,
        least_steps=2 * tuned.least_steps,
        least_patients=4 * FEW_PATIENTS,
        needs_gpu=True,
    )


def _list_for_phases(small: Settings) -> list[CnnCandidate]:
    """Return temporal layers on the frozen features of frames that lie far apart."""
    return [
        CnnCandidate(
            summary=f"{name}, frozen",
            settings={**small, **_FROZEN, **size, "model.motion": False, "model.linear_probe": False},
            weights=weights.name,
            sides=sides,
            frames=128,
            cost=0.003,
            encoder_cost=cost,
            least_steps=300,
            encoder_share=0.65,
            segments="long",
        )
        for name, weights, sides, cost, size in _ENCODERS_OF_ALL_FRAMES
    ]


def _list_single_frames(frozen: Sequence[CnnCandidate]) -> Iterator[CnnCandidate]:
    """Yield the networks that score each frame alone, and leave time to the decoder."""
    alone = {**_SHORT_RUN, "model.width": 96, "model.layers": 0, "model.motion": False}
    trained = {**alone, "clip.per_case": 256}
    yield CnnCandidate(
        summary="DINOv2-S, fine-tuned on single frames",
        settings={**trained, "optimizer.lr_scale": {"frames.encoder": 0.01}},
        weights=DINOV2_S.name,
        sides=(224,),
        frames=1,
        cost=13.0,
        least_steps=1000,
        least_patients=HANDFUL,
        memory=1.7,
        segments="long",
    )
    for each in frozen:
        summary = f"{each.summary}, with a linear probe of single frames"
        yield replace(each, summary=summary, settings={**each.settings, **alone}, frames=32, least_steps=1)
    yield replace(from_scratch({**trained, "model.encoder": "test_resnet"}, 0.75), frames=1, segments="long")


def _list_for_actions(tuned: CnnCandidate, motion: CnnCandidate) -> Iterator[CnnCandidate]:
    """Yield the networks that read the looks and the motion of short clips."""
    yield replace(_enlarge(tuned), segments="short")
    yield replace(tuned, segments="short")
    motion = replace(_for_frames(motion), segments="short")
    own = {key: value for key, value in motion.settings.items() if key != "model.encoder"}
    for name, weights, sides, cost, size in _ENCODERS_OF_ALL_FRAMES:
        yield replace(
            motion,
            summary=f"{name}, frozen, and a network for motion",
            settings={**own, **size, **_SLOW_CONTENT, "model.frozen": True},
            weights=weights.name,
            sides=sides,
            encoder_cost=cost,
            trained_side=own["model.motion_size"],
            encoder_share=0.5,
            least_passes=10,
        )
    yield motion


def _list_memories() -> Iterator[CnnCandidate]:
    """Yield the candidates for anomalies without labels of frames. Without pretrained weights, looks are left out."""
    settings = {"model.anomaly": "memory", **_MEMORY, "evaluate.frames_alone": 0}
    motion = CnnCandidate(
        summary="a memory of normal motion",
        settings={**settings, "model.encoder": NO_ENCODER, "model.motion_size": 64},
        tasks=("anomaly",),
        sides=(112,),
        frames=32,
        cost=0.3,
        encoder_cost=0.05,
        least_steps=1,
        encoder_share=0.65,
        segments="normal",
        selected_by=("model.anomaly",),
        schedule="medvid_cnn_mamba.schedules:MemorySchedule",
        inspect="medvid_cnn_mamba.choices:prepare_memory",
    )
    for name, weights, sides, cost, size in _ENCODERS_OF_ALL_FRAMES:
        yield replace(
            motion,
            summary=f"a memory of normal motion and looks ({name})",
            settings={**settings, **size, "model.frozen": True},
            weights=weights.name,
            sides=sides[:1],
            encoder_cost=0.4 * cost,  # only its first layers run
        )
    yield motion


def _add_decoder(base: CnnCandidate) -> CnnCandidate:
    return replace(
        base,
        summary=f"{base.summary}, then a decoder of whole recordings",
        settings={**base.settings, "model.decoder": True, "train.calibrate": False},
        tasks=("frame_classification",),
        inspect="medvid_cnn_mamba.choices:prepare_decoder",
    )


def _look_both_ways(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate for instants. A turning point, such as end systole, shows only in what follows it."""
    return replace(
        base,
        summary=f"{base.summary}, reading clips in both directions",
        settings={**base.settings, "model.bidirectional": True, "train.calibrate": False},
        segments="instants",
    )


def _pair_with_encoders(motion: CnnCandidate) -> Iterator[CnnCandidate]:
    """Yield the network for motion beside each frozen encoder, the best first."""
    for name, weights, sides, cost in _ENCODERS:
        own = {key: value for key, value in motion.settings.items() if key not in ("model.encoder", "train.calibrate")}
        for side, least_steps in _MOTION_SIDES:
            for_motion = f"a network for motion at {side} pixels"
            both = replace(
                motion,
                summary=f"{name}, frozen, and {for_motion}",
                settings={**own, "model.frozen": True, "model.motion_size": side},
                weights=weights.name,
                sides=sides,
                encoder_cost=cost,
                trained_side=side,
                inspect="medvid_cnn_mamba.choices:choose_validation",
                least_steps=least_steps,
                encoder_share=0.35,  # the network for motion needs the rest
                least_passes=10,
                least_windows=4,  # with fewer, that network does better alone
            )
            probed = replace(both, settings={**both.settings, "model.linear_probe": True})
            for stride in (4, 12):
                yield replace(
                    probed,
                    summary=f"a linear probe of {name} on every {stride}th frame, and {for_motion}",
                    settings={**probed.settings, "model.probe_stride": stride},
                    encoder_stride=stride,
                )
            yield _for_frames(replace(both, settings={**both.settings, **_SLOW_CONTENT}))
            yield _for_whole_videos(replace(probed, settings={**probed.settings, **_SLOW_CONTENT}))


def _for_frames(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate for the labels of frames. Its clips are long enough to show what came before an event."""
    return replace(base, tasks=(), frames=32)


def _for_visits(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate for forecasts. Few patients do no harm, since it counts only as far as it proves itself."""
    return replace(
        base,
        summary=f"{base.summary}, reading each visit beside the earlier values",
        settings={**base.settings, "model.history": True, "train.calibrate": False},
        tasks=("regression",),
        frames=128,
        least_patients=0,
    )


def _for_whole_videos(base: CnnCandidate) -> CnnCandidate:
    """Return a candidate for long videos. Their frames are taken far apart, so their looks say more than their flow."""
    return replace(
        base,
        summary=f"{base.summary}, over whole videos, with attention to the frames that matter",
        settings={**base.settings, "model.pooling": "attention", "model.frame_gain": 2.0},
        frames=256,
        span_s=math.inf,
        least_steps=base.least_steps // 3,
    )


def _list_frozen(small: Settings) -> list[CnnCandidate]:
    """Return linear probes for the labels of videos, and then layers on frozen features for those of frames."""
    frozen = [
        CnnCandidate(
            summary=f"{name}, frozen",
            settings={**small, **_FROZEN},
            weights=weights.name,
            sides=sides,
            frames=16,
            cost=0.03,
            encoder_cost=cost,
            least_steps=300,
        )
        for name, weights, sides, cost in _ENCODERS
    ]
    linear = [
        replace(
            each,
            summary=f"{each.summary}, with a linear probe alone",
            settings={**each.settings, "model.motion": False, "train.max_steps": 0},
            tasks=CLIP_TASKS,
            frames=8,
            least_steps=1,
        )
        for each in frozen
    ]
    return [*linear, *frozen]


def from_scratch(settings: Settings, cost: float) -> CnnCandidate:
    """Return a small network without weights, at a cost per million pixels."""
    return CnnCandidate(
        summary="a small network, from random weights",
        settings={**settings, **_SHORT_RUN, "train.calibrate": True},
        sides=(64, 96, 112),
        frames=16,
        cost=cost,
        least_steps=300,
    )
