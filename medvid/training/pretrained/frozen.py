"""Find the weights that training leaves unchanged. A model file need not store them, and a baseline shares them."""

from torch import nn

from medvid.fitting.session import Session
from medvid.own.changes import get_changes, is_changed
from medvid.prediction.capabilities import detect_capabilities
from medvid.runs.weights import (
    hash_weights,
)
from medvid.training.run_setup import RunSetup
from medvid_core.caller import spell_option
from medvid_core.errors import (
    ConfigError,
    join_truncated,
)
from medvid_core.io.files import sha256
from medvid_core.models.saving import FrozenWeightsFile
from medvid_core.optional_methods import find_optional_methods
from medvid_core.weights import ImportReport


def describe_frozen_base(
    setup: RunSetup, model: nn.Module, import_report: ImportReport | None
) -> FrozenWeightsFile | None:
    """For ``train.save=trained``, describe the frozen weights that the model file omits, and the file that has them.

    Raises:
        ConfigError: nothing can be omitted: the run starts from no published weights, nothing is frozen, or the
            frozen parameters are not in these weights.
    """
    weights = setup.weights
    source = setup.source
    if setup.resolved.config.train.save == "all":
        return None
    if setup.resume_state is not None and setup.resume_state.base is not None:
        return setup.resume_state.base
    owners = {name: model.get_submodule(name.rpartition(".")[0]) for name in find_frozen_parameters(model)}
    # A layer that a derived model has modified may have been initialised at random, so it cannot be omitted.
    frozen = {name for name, layer in owners.items() if not is_changed(layer)}
    if import_report is None or weights is None or source is None or not frozen:
        raise ConfigError(
            "train.save=trained leaves out frozen weights that can be obtained again: start from published weights "
            f"({spell_option('weights', 'FILE')} {spell_option('source', 'KIND')}) and "
            "freeze a part of the model (train.trainable), or set train.save=all."
        )
    former_names = get_changes(model).former_names  # the parameters' names before a derived model moved them
    if missing := sorted({former_names.get(name, name) for name in frozen} - set(import_report.loaded)):
        raise ConfigError(
            f"train.save=trained would lose {len(missing)} frozen parameters that {weights} does not hold: "
            f"{join_truncated(missing)}. Set train.save=all."
        )
    return FrozenWeightsFile(
        file=weights.name,
        sha256=sha256(weights),
        source=source,
        entries=tuple(sorted(frozen)),
        folder=str(weights.resolve().parent),
    )


def find_frozen_parameters(network: nn.Module) -> dict[str, nn.Parameter]:
    """Return, by name, the parameters that neither the optimiser nor a layer's ``after_training`` changes."""
    post_training_prefixes = tuple(f"{name}." for name in detect_capabilities(network).post_training_layers)
    parameters = network.named_parameters()
    return {
        name: parameter
        for name, parameter in parameters
        if not parameter.requires_grad and not name.startswith(post_training_prefixes)
    }


def record_initial_hashes(session: Session) -> None:
    """Record a hash of each child module's initial weights, if the network freezes and unfreezes them in phases."""
    if find_optional_methods(session.network).has_step_hooks:
        hashes = {name: hash_weights(child) for name, child in session.network.named_children()}
        session.fitting_state.initial_hashes = hashes
        session.run.update(frozen_parts=hashes)


def find_unchanged_modules(session: Session) -> dict[str, nn.Module]:
    """Return the child modules of the trained network that still have their initial weights, by name."""
    initial_hashes = session.fitting_state.initial_hashes
    unchanged = {}
    for name, child in session.network.named_children():
        is_frozen = {parameter.requires_grad for parameter in child.parameters()} == {False}
        if is_frozen and (name not in initial_hashes or initial_hashes[name] == hash_weights(child)):
            unchanged[name] = child
    return unchanged
