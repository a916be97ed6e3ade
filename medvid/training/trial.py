"""Smoke tests of user-defined code, so that a mistake in it is reported at once, not after hours of training.

- Before a run, `try_custom_code` passes one real batch through the user's network, loss and metrics.
- At its checkpoints, `RebuildCheck` tests that the network can be rebuilt from its state dict.
- After training, `verify_model_file` tests that the model file gives the same outputs as the trained network.

User-defined code includes a *derived model*: an installed model that a function of the user modifies.
Steps are tried on copies, and the random state is restored, so the tests do not affect the training.
"""

import copy
import inspect
import itertools
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import torch
from accelerate.utils import convert_to_fp32
from torch import Tensor, nn

from medvid.fitting.layers.temporal_stage.stage import MARGIN
from medvid.fitting.session import Session
from medvid.own.changes import get_changes, is_changed
from medvid.own.copying import copy_module
from medvid.own.functions import NO_GRADIENT, FunctionLoss, FunctionMetric
from medvid.own.loss_sum import LossSum, copy_loss, is_divisible, list_function_losses, split_loss
from medvid.own.network import describe_unclear_heads
from medvid.own.probing import (
    describe_foreign_parameters,
    describe_probabilities,
    find_leaves,
    preserve_random_state,
    quote_error,
)
from medvid.own.reloading import compare_networks, describe_unsaved_state, require_tensor_state, summarise_unsaved_state
from medvid.own.specs import is_custom_name, shorten_name
from medvid.prediction.capabilities import detect_capabilities
from medvid.runs.weights import suggest_weights_option
from medvid.system.devices import choose_backends, cuda_kernels
from medvid.system.gpu_errors import explain_gpu_error, is_out_of_memory
from medvid.system.packages import PACKAGES
from medvid.training.loss_module import UNTRAINED_PARAMETERS
from medvid_core.cases import Batch
from medvid_core.data.batches import collate, to_device
from medvid_core.errors import CheckpointError, ConfigError, MedvidError, PluginError, join_truncated
from medvid_core.evaluation.scoring import score_cases
from medvid_core.metrics.base import Metric
from medvid_core.models.build import build_model
from medvid_core.models.loading import load_model

_BATCHES_TO_TRY = 10
"""How many batches are searched for one that has a label."""


def try_custom_code(session: Session) -> list[str]:
    """Test user-defined metrics, networks and losses, and return warnings about them.

    Raises:
        ConfigError: the code cannot work.
    """
    with preserve_random_state():
        notes = _try_metrics(session)
        _try_temporal_stage(session)
        # A step runs user-defined code if the network is the user's, is derived, or has a user's function as a loss.
        has_custom_step = (
            is_custom_name(session.info.name) or session.info.spec.base or list_function_losses(session.loss)
        )
        if has_custom_step and not session.config.train.shard:  # a sharded network may not fit on one device
            with cuda_kernels(session.config.train.tf32, session.config.train.cudnn_benchmark):
                notes += _try_step_within_memory(session)
    return notes


def _try_temporal_stage(session: Session) -> None:
    """Test a modified temporal refinement, which would otherwise first run after the rest has been trained."""
    stage = detect_capabilities(session.network).temporal_stage
    if stage is None or not is_changed(stage):
        return
    name = session.info.spec.name
    frames = torch.zeros(1, 4, 1, 32, 32)
    stage_copy: Any = copy_module(stage).cpu().eval()
    stage_copy.is_lesion = None  # this buffer would require the dummy input to have the classes of the data
    with _explain_failure(f"The temporal stage, as modified by {name}, fails"):
        stage_copy(frames, frames)
    if stage.causal and not stage_copy.mixes_causally():
        raise ConfigError(
            f"The change of {name} lets a causal temporal stage look ahead, or more than {MARGIN} frames back. Let its "
            "mixer see only these earlier frames, or set model.causal=false."
        )


def _try_step_within_memory(session: Session) -> list[str]:
    """Test a training step on a whole micro-batch or, if the GPU runs out of memory, on two clips."""
    for max_clips in (session.batches.batch_size, 2):
        try:
            return _try_step(session, max_clips)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
    return ["Your code was not tried before training, because the trial does not fit into the GPU's memory."]


def _try_step(session: Session, max_clips: int) -> list[str]:
    """Run a copy of the network and the loss forward and backward on at most ``max_clips`` clips; return warnings."""
    # Loading a clip may run the network's frozen encoder, so that must be where training will have it.
    network = copy_module(session.network.to(session.accelerator.device))
    batch = _load_labelled_batch(session, max_clips)
    outputs = _try_forward(session, network, batch)
    if not session.batches.last_step:  # the run takes no step
        return []
    if not _has_labels(session, batch):
        return []
    with _explain_failure("The loss fails on a training batch"):
        notes = _try_loss(session, network, outputs, batch)
    is_user_network = is_custom_name(session.info.name)
    if is_user_network:
        _try_rebuilding(session, network, batch)
    names_without_gradient = [
        name for name, weight in network.named_parameters() if weight.requires_grad and weight.grad is None
    ]
    notes += _describe_unreached_new_layers(network, names_without_gradient)
    if is_user_network:
        notes += _describe_layers(network, names_without_gradient)
    return notes


def _try_forward(session: Session, network: nn.Module, batch: Batch) -> Mapping[str, Tensor]:
    """Return the network's outputs in training mode. Raises a ConfigError if it fails, or they cannot be trained."""
    is_user_network = is_custom_name(session.info.name)
    problem = ""
    # A network must return logits, not probabilities. Some add their sigmoid only in evaluation mode, so test that mode
    # too. Errors are ignored here, because a network need not support gradients in it.
    if is_user_network:
        with suppress(Exception), session.accelerator.autocast():
            problem = describe_probabilities(session.info.outputs, network.eval()(batch))
    qualifier = f", as modified by {session.info.spec.name}," if session.info.spec.base else ""
    failure = f"The network{qualifier} fails on a training batch {list(batch['video'].shape)}"
    with _explain_failure(failure), session.accelerator.autocast():
        outputs: dict[str, Tensor] = convert_to_fp32(network.train()(batch))
    if is_user_network:
        problem = problem or describe_probabilities(session.info.outputs, outputs)
    problem = problem or describe_foreign_parameters(network, outputs) or describe_unclear_heads(network, outputs)
    if problem:
        raise ConfigError(problem)
    return outputs


def _describe_unreached_new_layers(network: nn.Module, names_without_gradient: list[str]) -> list[str]:
    """Return a warning about parameters that a derived model has added, but that get no gradient."""
    # Layers that are fitted only after training get no gradient by design.
    exempt_prefixes = tuple(f"{name}." for name in detect_capabilities(network).post_training_layers)
    new_names = get_changes(network).new
    unreached = [name for name in names_without_gradient if name in new_names and not name.startswith(exempt_prefixes)]
    if not unreached:
        return []
    return [
        f"The loss does not reach the new {join_truncated(unreached)} on a trial batch. Does the network call them?"
    ]


def _try_rebuilding(session: Session, network: nn.Module, batch: Batch) -> None:
    """Reject now a network whose model file would fail `verify_model_file` after training."""
    require_tensor_state(network)
    rebuilt = build_model(session.info).to(session.accelerator.device)
    with _explain_failure("Your network, when it is built again, cannot take its own weights"):
        rebuilt.load_state_dict(network.state_dict())
    choose_backends(rebuilt, session.accelerator.device, session.config.train.precision)
    with _explain_failure("The network fails in evaluation mode"):
        is_same = compare_networks(network, rebuilt, batch)
    if is_same is False:  # None means that the network is not deterministic, so that nothing can be concluded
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
        device = self._session.accelerator.device
        # An error here, such as a lack of memory, must not stop the run: the model file is checked in any case.
        with preserve_random_state(), suppress(Exception):
            network = copy_module(session.network)
            rebuilt = build_model(session.info).to(device)
            rebuilt.load_state_dict(network.state_dict())
            choose_backends(rebuilt, device, session.config.train.precision)
            if compare_networks(network, rebuilt, _load_labelled_batch(session, 1)) is False:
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
            is_same = compare_networks(session.network, loaded, _load_labelled_batch(session, 1))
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


def _load_labelled_batch(session: Session, max_clips: int) -> Batch:
    """Return an early labelled micro-batch of the main process, so that all processes reach the same result."""
    dataset = session.build_dataset()
    first_batches = replace(session.batches, rank=0, last_step=_BATCHES_TO_TRY)
    for keys in itertools.islice(first_batches, _BATCHES_TO_TRY):
        batch = to_device(collate([dataset[key] for key in keys[:max_clips]]), session.accelerator.device)
        if _has_labels(session, batch):
            break
    batch_size = session.batches.batch_size
    is_cut_to_one_clip = session.batches.micro_batch_size == 1 and batch_size > 1
    if is_cut_to_one_clip and not is_divisible(session.loss, batch, batch_size):
        # Such a loss gets the whole batch in training, and may be undefined for a single clip, as a correlation is.
        # `overlap=1` adds the next clip to each micro-batch, so the trial gets a pair.
        return _load_labelled_batch(replace(session, batches=replace(session.batches, overlap=1)), max_clips)
    return batch


def _has_labels(session: Session, batch: Batch) -> bool:
    return any(session.loss.counts(batch).values())


def _try_loss(session: Session, network: nn.Module, outputs: Mapping[str, Tensor], batch: Batch) -> list[str]:
    """Pass the loss backward, and check that its gradient reaches the network."""
    loss = copy_loss(session.loss) if list_function_losses(session.loss) else copy_module(copy.copy(session.loss))
    functions = list_function_losses(loss)
    notes = [note for function in functions for note in function.check(outputs, batch, function is loss)]
    if isinstance(loss, LossSum):
        for function in functions:
            _require_gradient(function, outputs, batch)
    sums = loss(outputs, batch)
    total = torch.stack(list(sums.values())).sum()
    if not total.isfinite():
        raise ConfigError(_explain_non_finite_loss(sums, total, batch))
    leaves = find_leaves(total)  # the tensors that will receive a gradient
    if leaves:
        total.backward()  # type: ignore[no-untyped-call]
    notes += _check_network_gradients(network, loss, outputs, batch)
    if _has_untrained_parameters(network, loss, leaves) and functions:
        notes.append(UNTRAINED_PARAMETERS)
    return notes


def _has_untrained_parameters(network: nn.Module, loss: Any, leaves: set[Tensor]) -> bool:
    """Return whether the loss uses a parameter that nothing updates: one of neither the network nor a loss module."""
    loss_modules = [term for term in map(inspect.unwrap, split_loss(loss)) if isinstance(term, nn.Module)]
    trained_weights = {weight for module in (network, *loss_modules) for weight in module.parameters()}
    return any(isinstance(leaf, nn.Parameter) for leaf in leaves - trained_weights)


def _explain_non_finite_loss(sums: Mapping[str, Tensor], total: Tensor, batch: Batch) -> str:
    failed_terms = [term for term, value in sums.items() if not value.isfinite()]
    subject = f"The term {join_truncated(failed_terms)} of the loss" if failed_terms and len(sums) > 1 else "The loss"
    message = (
        f"{subject} is {total.item()} before the first step. It gets logits, which may be negative: write "
        "`F.logsigmoid(logits)` or `logits.log_softmax(1)` for their logarithm, and add 1e-6 to a divisor."
    )
    num_frames = batch["video"].shape[1]
    if num_frames == 1:
        message += " The clips have one frame: to compare frames, set clip.frames=2 or more."
    return message


def _check_network_gradients(
    network: nn.Module, loss: object, outputs: Mapping[str, Tensor], batch: Batch
) -> list[str]:
    """Return a warning if all gradients are zero. Raises a ConfigError if the loss is detached from the network.

    Zero gradients alone are no error, since a loss may legitimately be constant on a batch without any foreground.
    """
    gradients = [weight.grad for weight in network.parameters() if weight.grad is not None]
    if any(gradient.any() for gradient in gradients):
        return []
    is_attached = loss.has_gradient(outputs, batch) if isinstance(loss, FunctionLoss) else None
    if is_attached is None:  # the loss cannot tell
        is_attached = bool(gradients)
    if not is_attached:
        raise ConfigError(NO_GRADIENT)
    return ["The gradient of the loss is 0 on a trial batch. If that is so on all, the network learns nothing."]


def _require_gradient(term: FunctionLoss, outputs: Mapping[str, Tensor], batch: Batch) -> None:
    """Reject a loss term that is detached from the network. In a sum, the other terms' gradients would hide that."""
    is_attached = any(value.requires_grad for value in term(outputs, batch).values())
    if not is_attached and not term.has_gradient(outputs, batch):
        raise ConfigError(f"The term {shorten_name(term.name)} has no effect on the sum. {NO_GRADIENT}")


def _describe_layers(network: nn.Module, names_without_gradient: list[str]) -> Iterator[str]:
    """Yield warnings about parameters that get no gradient, and frozen batch norms whose statistics still change."""
    if names_without_gradient:
        yield (
            f"The loss does not reach {join_truncated(names_without_gradient)} on a trial batch. "
            "To train auxiliary heads, write a loss of (heads: list, target)."
        )
    layers = network.named_modules()
    norms = [(name, layer) for name, layer in layers if isinstance(layer, nn.modules.batchnorm._BatchNorm)]
    updating_norms = [name for name, norm in norms if norm.training and norm.affine and not norm.weight.requires_grad]
    if updating_norms:
        yield (
            f"The batch-norm statistics of the frozen {join_truncated(updating_norms)} still change. "
            "To keep them, call .eval() on them."
        )


def _try_metrics(session: Session) -> list[str]:
    """Reject a user-defined metric that fails, and warn if the one that selects the checkpoint may select badly."""
    scorer = session.scorer
    for metric in scorer.metrics:
        if isinstance(metric, FunctionMetric) and (dummy_error := metric.find_failure()):
            _try_metric_on_real_cases(session, metric, dummy_error)
    return _check_selection_metric(scorer.metrics[0])


def _try_metric_on_real_cases(session: Session, metric: Any, dummy_error: BaseException) -> None:
    """Give a second chance to a metric that has failed on dummy predictions: it may need something that real ones have.

    Raises:
        ConfigError: it fails again. The message quotes ``dummy_error``.
    """
    scorer = session.scorer
    advice = " Give options with functools.partial, such as partial(f1_score, average='macro')."
    with _explain_failure(f"Your metric {metric.name!r} fails", advice):
        cases = session.list_cases_to_score("val") or session.list_cases_to_score(session.reported_split)
        network = copy_module(session.network).to(scorer.device)
        metric_scorer = replace(scorer, metrics=(metric,))
        is_mask_metric = isinstance(metric, Metric)
        trial_cases = cases[:1] if is_mask_metric else cases
        try:
            metric_scorer.summarise(score_cases(network, trial_cases, metric_scorer))
        except Exception as error:
            raise dummy_error from error


def _check_selection_metric(metric: object) -> list[str]:
    """Return a warning if the first metric, which selects the best checkpoint, is the user's and may select badly."""
    if not isinstance(metric, FunctionMetric):
        return []
    if any(call.scores_empty_as_perfect for call in metric.calls.values()):
        return [
            f"The metric {metric.name} scores an empty mask as perfect, so it prefers checkpoints that miss "
            "structures. Return float('nan') for a miss, or put another metric first."
        ]
    if metric.find_direction() is None:
        return [
            f"A perfect and a poor prediction do not show whether higher is better for {metric.name}, so its highest "
            "value chooses the checkpoint. If lower is better, set my_metric.higher_is_better = False."
        ]
    return []


@contextmanager
def _explain_failure(subject: str, advice: str = "") -> Iterator[None]:
    """Wrap an error from user-defined code in a ConfigError that names where it arose; the original is its cause."""
    try:
        yield
    except Exception as error:
        if isinstance(error, MedvidError) or explain_gpu_error(error):
            raise
        details = "".join(f" {note}" for note in getattr(error, "__notes__", ()))
        raise ConfigError(f"{subject}: {quote_error(error)}.{details}{advice}") from error
