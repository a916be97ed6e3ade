"""Check that the settings fit the data, the network, the loss and the user's own code.

A command that trains several runs calls `check_data` and `require_trained_heads_early` before it starts the first. The
other checks are made by `medvid.training.setup` while it builds a run.

``resolved`` holds the settings of a run (``resolved.config``), and the specs of the model and loss that they name.
"""

from torch import nn

from medvid.cohort.splits.opening import open_data
from medvid.media.fan import check_fans
from medvid.own.changes import require_modified_network
from medvid.own.heads import needs_head_check, require_trained_heads
from medvid.own.optimizers import check_optimizer
from medvid.own.sketches import isolate_computation
from medvid.own.specs import get_registered_object
from medvid.own.transforms import check_transform
from medvid.prediction.capabilities import detect_capabilities
from medvid.settings.compatibility import require_tasks
from medvid.settings.loss_terms import is_sum, require_matching_outputs
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system import devices
from medvid.training.inputs import build_model_info
from medvid.training.optimizer import freeze
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.losses.base import build_loss
from medvid_core.models.build import build_model
from medvid_core.models.info import ModelInfo


def check_data(resolved: ResolvedConfig) -> ModelInfo:
    """Check settings against data, so that errors do not appear hours into a run. Return the model's description.

    Raises:
        MedvidError: see `open_data` and `build_model_info`.
        DataError: the mask of an ultrasound sector (a *fan*) does not fit its video.
    """
    data = open_data(resolved)
    check_fans([case for cases in data.splits.values() for case in cases], resolved.config.clip.fan_crop)
    info = build_model_info(resolved, data.index.outputs, data.splits["train"])
    require_compatible_loss(resolved, info)
    network = build_model(info)  # building it also reveals missing dependencies
    require_modified_network(network, resolved.model)  # a user's function that edits the network must have an effect
    try_optimizer_and_transform(resolved.config, info)
    return info


def try_optimizer_and_transform(config: RunConfig, info: ModelInfo) -> None:
    """Run a user-defined optimiser and transform on dummy inputs, and raise an error if they fail."""
    check_transform(config.augment.transform, info)
    if config.optimizer.is_custom:
        device = devices.create_accelerator(config.train.precision).device  # some optimisers need a GPU
        check_optimizer(get_registered_object("optimizer", config.optimizer.name), device)


def require_compatible_loss(resolved: ResolvedConfig, info: ModelInfo) -> None:
    """Raise an error if the loss, or a term of a sum of losses, does not suit the model's outputs."""
    if is_sum(resolved.loss_terms):
        require_matching_outputs(resolved.loss_terms, info.outputs)
    else:
        require_tasks(resolved.loss, info.outputs)


def require_trained_heads_early(resolved: ResolvedConfig, info: ModelInfo) -> None:
    """Check, before a run begins, that no output layer would stay untrained; see `require_trained_heads`.

    No weights are loaded for this, so call it only if the run's initial weights cover at most an encoder.
    """
    if needs_head_check(resolved, info.outputs):
        with isolate_computation():
            network = build_model(info)
            freeze(network, resolved.model, resolved.config.train.trainable)
            loss = build_loss(resolved.loss, resolved.config.loss.config, info.outputs)
            require_trained_heads(resolved, network, loss, loaded_names=())


def check_settings_for_network(config: RunConfig, network: nn.Module) -> None:
    """Reject the settings that can be checked only once the network exists."""
    layers = [name for name, _ in network.named_modules()]
    if (feature_layer := config.study.features) not in layers:
        raise ConfigError(
            f"study.features={feature_layer}: the model has no such layer.{did_you_mean(feature_layer, layers)}"
        )
    # A network that revises its earlier predictions reads a video from start to end, not in independent windows.
    if detect_capabilities(network).revises_predictions and config.clip.blend != "mean":
        raise ConfigError("This network follows whole recordings, and has no windows to centre. Set clip.blend=mean.")
