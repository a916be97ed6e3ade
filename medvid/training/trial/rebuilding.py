"""Test that a network which is built again, and given the same weights, computes the same.

It does not if it relies on *unsaved state*: an attribute that its state dict does not hold. The test is made

- before training, by `try_rebuilding`;
- at checkpoints, by `RebuildCheck`;
- after training, by `verify_model_file`.

`compare_networks` returns True, False, or None if the network is not deterministic, so that nothing can be concluded.
"""

from contextlib import suppress

from torch import nn

from medvid.fitting.session import Session
from medvid.own.copying import copy_module
from medvid.own.probing import (
    preserve_random_state,
    quote_error,
)
from medvid.own.reloading import compare_networks, describe_unsaved_state, require_tensor_state, summarise_unsaved_state
from medvid.runs.weights import suggest_weights_option
from medvid.system.devices import choose_backends
from medvid.system.packages import PACKAGES
from medvid.training.trial.batches import load_labelled_batch
from medvid.training.trial.failures import explain_failure
from medvid_core.cases import Batch
from medvid_core.errors import CheckpointError, ConfigError, PluginError
from medvid_core.models.build import build_model
from medvid_core.models.loading import load_model


def try_rebuilding(session: Session, network: nn.Module, batch: Batch) -> None:
    """Reject now a network whose model file would fail `verify_model_file` after training."""
    require_tensor_state(network)
    rebuilt = build_model(session.info).to(session.accelerator.device)
    with explain_failure("Your network, when it is built again, cannot take its own weights"):
        rebuilt.load_state_dict(network.state_dict())
    choose_backends(rebuilt, session.accelerator.device, session.config.train.precision)
    with explain_failure("The network fails in evaluation mode"):
        is_same = compare_networks(network, rebuilt, batch)
    if is_same is False:
        raise ConfigError(
            "Your network could not be saved: built again and given the same weights, it computes something else. "
            + describe_unsaved_state(network, rebuilt)
        )


class RebuildCheck:
    """Stops a run at the first checkpoint from which its network cannot be rebuilt, and not only after its last step.

    This happens if training changes an attribute that the state dict does not hold. The check runs once such an
    attribute has changed, and then whenever the number of steps has doubled. Every process runs it on the same batch.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        # medvid's own networks are covered by their tests, and a sharded network may not fit on one device.
        self._is_needed = not (_is_built_in(session) or session.config.train.shard)
        self._checked_state = summarise_unsaved_state(session.network) if self._is_needed else None
        self._checked_step = 0

    def __call__(self) -> None:
        """Call this after a checkpoint is written. Raises a ConfigError if the network cannot be rebuilt from it."""
        session = self._session
        step = session.state.step
        if not self._is_due(step):
            return
        problem = self._find_problem()
        self._checked_state = summarise_unsaved_state(session.network)
        self._checked_step = step
        if problem:
            option = suggest_weights_option(session.run.directory)
            advice = f" Its weights are kept, and a new run can start from them: {option}" if option else ""
            raise ConfigError(
                f"Training stops at step {step}, because your network could not be saved: built again and given the "
                f"same weights, it computes something else. {problem}{advice}"
            )

    def _is_due(self, step: int) -> bool:
        session = self._session
        if not self._is_needed or session.stop.is_requested:
            return False
        if step >= session.batches.last_step:  # the model file is checked instead
            return False
        if step < 2 * self._checked_step:
            return False
        return summarise_unsaved_state(session.network) != self._checked_state

    def _find_problem(self) -> str:
        """Return why a rebuilt network computes something else; an empty string if it does not, or that is unknown."""
        session = self._session
        device = session.accelerator.device
        # An error here, such as a lack of memory, must not stop the run: the model file is checked in any case.
        with preserve_random_state(), suppress(Exception):
            network = copy_module(session.network)
            rebuilt = build_model(session.info).to(device)
            rebuilt.load_state_dict(network.state_dict())
            choose_backends(rebuilt, device, session.config.train.precision)
            is_same = compare_networks(network, rebuilt, load_labelled_batch(session, max_clips=1))
            if is_same is False:
                return describe_unsaved_state(network, rebuilt)
        return ""


def verify_model_file(session: Session) -> str:
    """Load the run's model file, and return how it differs from the session's network; an empty string if it does not.

    The networks of medvid's own packages are skipped, since their tests cover this.
    """
    if _is_built_in(session):
        return ""
    device = session.accelerator.device
    with preserve_random_state():
        try:
            loaded = load_model(session.run.stored.model_file).to(device)
            choose_backends(loaded, device, session.config.train.precision)
            is_same = compare_networks(session.network, loaded, load_labelled_batch(session, max_clips=1))
        except (CheckpointError, PluginError) as error:
            return f"The trained network cannot be loaded from its file: {error}"
        except Exception as error:  # such as a lack of memory, which says nothing about the file
            session.note(f"The model file could not be compared with the trained network: {quote_error(error)}.")
            return ""
    if is_same is None:
        session.note("The network's output differs in each call, so its model file could not be checked.")
        return ""
    if is_same:
        return ""
    advice = describe_unsaved_state(session.network, loaded)
    return f"Loaded from its file, the network computes something else than the one that was trained. {advice}"


def _is_built_in(session: Session) -> bool:
    """Return whether the model comes from one of medvid's own packages."""
    package, _, _ = session.info.name.partition("/")
    return package in PACKAGES
