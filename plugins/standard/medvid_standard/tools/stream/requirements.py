"""Check that a model can predict a live stream, of which only the frames so far are known.

A *causal* model uses no later frames. A *temporal stage* is a part of a segmenter that refines its per-frame masks over
time; without it, the segmenter still works on single frames.
"""

from medvid.prediction.capabilities import Capabilities
from medvid.prediction.ensemble import Ensemble
from medvid_core.errors import ConfigError
from medvid_core.models.build import get_model_info
from medvid_core.tasks import list_non_mask_outputs


def require_streaming(capabilities: Capabilities) -> None:
    """Raise `ConfigError` if the model needs more than the frames received so far."""
    info = get_model_info(capabilities.model)
    model = f"Model {info.spec.name!r}"
    if info.preprocess:
        raise ConfigError(
            f"{model} was trained on videos prepared by {info.preprocess['name']}, which looks at whole videos: frames "
            "that are still to come cannot be prepared. Use medvid-run predict."
        )
    if not info.spec.streaming:
        raise ConfigError(f"{model} needs whole clips and cannot stream. Use medvid-run predict.")
    if info.fan_crop != "none":
        raise ConfigError(
            f"{model} was trained on clips cropped to their sector, which is found by looking at whole videos (or at "
            "a mask beside them). Use medvid-run predict."
        )
    if info.clip.streams != ("video",):
        raise ConfigError(f"{model} needs {', '.join(info.clip.streams)}; only video can stream.")
    if isinstance(capabilities.model, Ensemble):
        raise ConfigError("A stream is predicted by one model, not by several. Name one run.")
    # A model that is not causal can still stream if it predicts only masks, and can segment a frame without the others.
    supports_single_frames = info.frames == 1 or capabilities.temporal_stage is not None
    segments_frames_independently = supports_single_frames and not list_non_mask_outputs(info.outputs)
    if capabilities.is_causal or segments_frames_independently:
        return
    is_modified_model = bool(info.spec.base)
    if is_modified_model:
        raise ConfigError(
            f"{model} cannot stream: frame by frame, its modified network does not give the same predictions as "
            "for a whole clip. Use medvid-run predict."
        )
    # Called for its error, in which the network itself says how to train a causal version.
    capabilities.network.initial_state(1)
