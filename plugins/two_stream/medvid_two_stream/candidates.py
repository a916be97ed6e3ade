"""The networks from which ``preset=auto`` chooses for each gait model, the best first. Imports no torch.

Every model has three: a ResNet-50 for a GPU, a ResNet-18 for a CPU, and a small network that needs no download.
``cost`` is the time of a training step, in seconds of one CPU core per million input pixels, and ``memory`` its
gigabytes per million pixels. Both are proportional to the number of streams, each of which has its own backbone.
"""

from medvid.planning.authors import SpecialCandidate
from medvid_core.specs import Candidate, Settings
from medvid_standard.pretrained import RESNET18, RESNET50

_PLAN_SETTINGS: Settings = {
    "preprocess.flow": "dis",
    "optimizer.name": "adamw",
    "optimizer.weight_decay": 0.05,
    "schedule.name": "cosine",
    "schedule.warmup": 0.1,
}
"""The settings that all candidates of ``preset=auto`` share. With them, optical flow needs no network."""

_INSPECT = "medvid_two_stream.preprocess.planning:choose_framing"
_DOWNLOADS = "medvid_two_stream.preprocess.planning:find_missing_network"


_RESNET18_COST = 4.2
_SMALL_SLOW_COST = 0.4
_SMALL_SLOW_TRUNK: Settings = {"model.width": 8, "model.blocks": (1, 1, 1, 1), "model.dropout": 0.0}
_COMPACT_TRUNK: Settings = {"model.trunk": "compact", "model.dropout": 0.0, "optimizer.name": "muon"}


def list_two_stream_candidates() -> tuple[Candidate, ...]:
    """Return the candidates of ``two-stream``. A second small network serves if it suits the user's settings better."""
    return (
        *_list_pretrained(_PLAN_SETTINGS, num_streams=2),
        _make_small(_PLAN_SETTINGS, _COMPACT_TRUNK, num_streams=2, stream_cost=0.35),
        _make_small(_PLAN_SETTINGS, _SMALL_SLOW_TRUNK, num_streams=2, stream_cost=_SMALL_SLOW_COST, is_fallback=True),
    )


def list_attention_candidates(model_settings: Settings) -> tuple[Candidate, ...]:
    """Return the candidates of ``attention-branch`` or ``cross-attention``, all with these further settings."""
    settings = {**_PLAN_SETTINGS, **model_settings}
    return (
        *_list_pretrained(settings, num_streams=1),
        _make_small(settings, _SMALL_SLOW_TRUNK, num_streams=1, stream_cost=_SMALL_SLOW_COST),
    )


def list_cnn_lstm_candidates(model_settings: Settings) -> tuple[Candidate, ...]:
    """Return the candidates of ``cnn-lstm``, all with these further settings."""
    settings = {**_PLAN_SETTINGS, **model_settings}
    resnet18_trunk: Settings = {"model.trunk": "resnet18", "optimizer.lr": 1e-3}
    return (
        *_list_pretrained(settings, num_streams=1),
        _make_small(settings, resnet18_trunk, num_streams=1, stream_cost=_RESNET18_COST),
    )


def _list_pretrained(settings: Settings, *, num_streams: int) -> tuple[Candidate, ...]:
    """Return the two candidates that start from ImageNet's weights."""
    return (
        SpecialCandidate(
            summary="ImageNet's ResNet-50",
            settings={**settings, "optimizer.lr": 1e-4},
            weights=RESNET50.name,
            sides=(160, 192, 224),
            frames=16,
            cost=16.0 * num_streams,
            memory=1.6 * num_streams,
            inspect=_INSPECT,
            downloads=_DOWNLOADS,
            least_steps=300,
        ),
        SpecialCandidate(
            summary="ImageNet's ResNet-18",
            settings={**settings, "preprocess.size": 128, "optimizer.lr": 5e-4},
            weights=RESNET18.name,
            sides=(64, 96, 128),
            cost=_RESNET18_COST * num_streams,
            memory=0.4 * num_streams,
            inspect=_INSPECT,
            downloads=_DOWNLOADS,
            least_steps=2500,
        ),
    )


def _make_small(
    settings: Settings, trunk_settings: Settings, *, num_streams: int, stream_cost: float, is_fallback: bool = False
) -> Candidate:
    """Return a candidate that starts from random weights."""
    return SpecialCandidate(
        summary="a small network from random weights",
        settings={**settings, "preprocess.size": 64, "optimizer.lr": 3e-3, **trunk_settings},
        sides=(64,),
        cost=stream_cost * num_streams,
        memory=0.4 * num_streams,
        inspect=_INSPECT,
        downloads=_DOWNLOADS,
        least_steps=300,
        is_fallback=is_fallback,
    )
