"""Smoke tests of user-defined code, so that a mistake in it is reported at once, not after hours of training.

User-defined code includes a *derived model*: an installed model that a function of the user modifies.
Steps are tried on copies, and the random state is restored, so the tests do not affect the training.

- ``step.py``, ``loss.py``, ``metrics.py``: what `try_custom_code` tests before a run, on real data
- ``rebuilding.py``: whether the network can be rebuilt from its weights, before, during and after training
- ``batches.py``: the batch for these tests
- ``failures.py``: how an error in the user's code is reported
"""

from typing import Any

import torch

from medvid.fitting.layers.temporal_stage.neighbours import MARGIN
from medvid.fitting.session import Session
from medvid.own.changes import is_changed
from medvid.own.copying import copy_module
from medvid.own.loss_sum import list_function_losses
from medvid.own.probing import preserve_random_state
from medvid.own.specs import is_custom_name
from medvid.prediction.capabilities import detect_capabilities
from medvid.system.devices import cuda_kernels
from medvid.training.trial.failures import explain_failure
from medvid.training.trial.metrics import try_metrics
from medvid.training.trial.step import try_training_step
from medvid_core.errors import ConfigError


def try_custom_code(session: Session) -> list[str]:
    """Test user-defined metrics, networks and losses, and return warnings about them.

    Raises:
        ConfigError: the code cannot work.
    """
    train = session.config.train
    with preserve_random_state():
        notes = try_metrics(session)
        _try_temporal_stage(session)
        if _step_runs_custom_code(session) and not train.shard:  # a sharded network may not fit on one device
            with cuda_kernels(train.tf32, train.cudnn_benchmark):
                notes += try_training_step(session)
    return notes


def _step_runs_custom_code(session: Session) -> bool:
    """Return whether the network is the user's or a derived model, or the loss wraps a function of the user."""
    info = session.info
    return bool(is_custom_name(info.name) or info.spec.base or list_function_losses(session.loss))


def _try_temporal_stage(session: Session) -> None:
    """Test a modified temporal refinement, which would otherwise first run after the rest has been trained."""
    stage = detect_capabilities(session.network).temporal_stage
    if stage is None or not is_changed(stage):
        return
    name = session.info.spec.name
    frames = torch.zeros(1, 4, 1, 32, 32)  # [B,T,C,H,W]
    stage_copy: Any = copy_module(stage).cpu().eval()
    stage_copy.is_lesion = None  # this buffer would require the dummy input to have the classes of the data
    with explain_failure(f"The temporal stage, as modified by {name}, fails"):
        stage_copy(frames, frames)
    if stage.causal and not stage_copy.mixes_causally():
        raise ConfigError(
            f"The change of {name} lets a causal temporal stage look ahead, or more than {MARGIN} frames back. Let its "
            "mixer see only these earlier frames, or set model.causal=false."
        )
