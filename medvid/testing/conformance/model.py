"""Conformance tests of a model, on its tiny preset and on the CPU.

Each test runs for every model of the plugin under test, and for every task that the model declares. A model's *recipe*
is its default training settings. ``before_step`` and ``after_step`` are optional methods with which a network trains
in phases, for example by unfreezing layers.
"""

import fnmatch
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from medvid.own.stepping import has_exact_steps
from medvid.prediction.capabilities import detect_capabilities
from medvid.prediction.stages.states import stream_step
from medvid.testing.batches import (
    make_random_outputs,
    run_without_gradients,
    select_batch_clips,
    with_all_frames_labelled,
    with_other_padding,
)
from medvid.testing.losses import TOTAL_STEPS, make_repeatable, select_supervised
from medvid.testing.models import ModelUnderTest
from medvid.testing.subject import get_plugin_under_test, make_test_outputs
from medvid.testing.worker import RunInSubprocess
from medvid.training.optimizer import freeze
from medvid_core.config.model import get_preset_settings
from medvid_core.contract import check_logits
from medvid_core.data.cases import Batch
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.losses.base import Loss
from medvid_core.models.build import build_model, create_model, get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.models.loading import load_model
from medvid_core.models.saving import save_model
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import ModelSpec, OutputSpec
from medvid_core.tasks import task_of

pytestmark = pytest.mark.usefixtures("single_thread")

OVERFIT_STEPS = 60
OVERFIT_LR = 1e-2
"""Learning rate for presets that name none."""
OVERFIT_TARGET_FRACTION = 0.5
OVERFIT_TARGET_FRACTION_FOR_INSTANTS = 0.6
"""The soft target of an instant keeps the loss above zero, so it has to fall less."""


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Try every check on each model, for each of its tasks."""
    subject = get_plugin_under_test(metafunc)
    models = [
        ModelUnderTest(subject.registry, entry, output)
        for entry in subject.of_kind("model")
        if isinstance(entry.spec, ModelSpec)
        for task in entry.spec.tasks
        for output in make_test_outputs(task)
    ]
    ids = [f"{model.spec.name}-{model.output.task}-{len(model.output.classes)}" for model in models]
    metafunc.parametrize("model", models, ids=ids)


def _build_loss(model: ModelUnderTest) -> Loss:
    if model.output.task not in model.resolved.loss.tasks:
        pytest.skip(f"the recipe's loss {model.resolved.loss.name!r} is not made for {model.output.task}")
    return model.loss()


def _assert_equal(left: dict[str, Tensor], right: dict[str, Tensor], context: str) -> None:
    assert left.keys() == right.keys(), f"{context}: {sorted(left)} and {sorted(right)}"
    for name in left:
        assert torch.equal(left[name], right[name]), f"{context}: {name} differs"


def _assert_close(left: dict[str, Tensor], right: dict[str, Tensor], context: str) -> None:
    for name in left:
        torch.testing.assert_close(left[name], right[name], rtol=1e-5, atol=1e-5, msg=lambda m: f"{context}: {m}")


def _predict(network: nn.Module, batch: Batch) -> dict[str, Tensor]:
    """Return the outputs that are scored, without those that only the loss reads."""
    outputs = run_without_gradients(network, batch)
    return {output.name: outputs[output.name] for output in get_model_info(network).outputs}


def _assert_valid_output(model: ModelUnderTest, batch: Batch) -> None:
    (prediction,) = _predict(model.build(), batch).values()  # the core has already checked its shape
    assert prediction.is_floating_point(), f"output is {prediction.dtype}, should be float32"
    assert prediction.isfinite().all(), "output holds NaN or infinity"


@pytest.mark.parametrize("clips", [1, 3])
def test_output_has_the_shape_of_its_task(model: ModelUnderTest, clips: int) -> None:
    """Outputs have the shape that their task calls for, and are finite, for any number of clips."""
    _assert_valid_output(model, model.batch(clips))


@pytest.mark.parametrize("frames", ["one", "one more"])
def test_takes_any_number_of_frames(model: ModelUnderTest, frames: str) -> None:
    """A model takes clips of one frame, and of one more than its preset has, unless it declares fixed_frames."""
    if model.spec.clip.fixed_frames:
        pytest.skip("fixed_frames is true")
    _assert_valid_output(model, model.batch(1, frames=1 if frames == "one" else model.frames + 1))


def test_takes_any_size_that_is_a_multiple(model: ModelUnderTest) -> None:
    """Height and width may differ, and need to be multiples of clip.multiple only, unless it declares fixed_size."""
    if model.spec.clip.fixed_size:
        pytest.skip("fixed_size is true")
    height, width = model.size
    _assert_valid_output(model, model.batch(1, size=(height, width + model.spec.clip.multiple)))


def test_builds_on_the_meta_device(model: ModelUnderTest) -> None:
    """A model that can be built without memory for its weights has the same weights there."""
    try:
        with torch.device("meta"):
            state = model.build().state_dict()
    except RuntimeError, NotImplementedError, ConfigError:
        pytest.skip("it cannot be built on the meta device")
    shapes = {name: value.shape for name, value in state.items()}
    assert shapes == {name: value.shape for name, value in model.build().state_dict().items()}, "the weights differ"


def test_initialisation_is_seeded(model: ModelUnderTest) -> None:
    """The same seed gives the same initial weights."""
    _assert_equal(model.build(3).state_dict(), model.build(3).state_dict(), "two models of one seed")


def test_gradients_arrive(model: ModelUnderTest) -> None:
    """Gradients are finite, and reach all that is trained and not among the unused_parameters."""
    network = model.build().train()
    batch = model.batch()
    parameters = dict(network.named_parameters())
    without_gradient = _find_parameters_without_gradient(network, batch, model.spec.unused_parameters)
    if without_gradient:
        problem = f"no gradient reaches {join_truncated(without_gradient)}: use them or name them unused_parameters"
        trains_in_phases = find_optional_methods(network).has_step_hooks
        assert trains_in_phases, problem
        warnings.warn(problem, stacklevel=1)  # they may belong to a training phase that was not tried
    non_finite = [
        name for name, weight in parameters.items() if weight.grad is not None and not weight.grad.isfinite().all()
    ]
    assert not non_finite, f"the gradient of {', '.join(non_finite[:5])} is not finite"


def _find_parameters_without_gradient(network: nn.Module, batch: Batch, unused_patterns: Sequence[str]) -> list[str]:
    """Backpropagate, and return the names of the trained parameters that get no gradient, except the declared ones.

    Up to three steps are tried, because training phases and randomly dropped layers differ between steps.
    """
    parameters = dict(network.named_parameters())
    declared_unused = {
        name for name in parameters if any(fnmatch.fnmatchcase(name, pattern) for pattern in unused_patterns)
    }
    trained: set[str] = set()
    last_step = TOTAL_STEPS - 1
    for step in (last_step, 0, TOTAL_STEPS // 2):
        find_optional_methods(network).call_before_step(step, TOTAL_STEPS)
        torch.manual_seed(step)
        trained |= {name for name, parameter in parameters.items() if parameter.requires_grad}
        is_differentiable = _backpropagate_all_outputs(network, batch)
        if step == last_step:
            assert is_differentiable, "no output has a gradient at the end: leave out detach() and no_grad()"
        without_gradient = sorted(name for name in trained - declared_unused if parameters[name].grad is None)
        if not without_gradient:
            break
    return without_gradient


def _backpropagate_all_outputs(network: nn.Module, batch: Batch) -> bool:
    """Backpropagate a randomly weighted sum of the outputs. Return False if none of them has a gradient."""
    outputs = [value for value in tree_leaves(network(batch)) if torch.is_tensor(value) and value.requires_grad]
    if outputs:
        torch.autograd.backward([(value * torch.rand_like(value)).sum() for value in outputs])
    return bool(outputs)


def test_frozen_parts_keep_their_mode(model: ModelUnderTest) -> None:
    """Warn if training turns on dropout or batch statistics in a frozen module that was built in eval()."""
    network = create_model(model.provided.full_name, outputs=(model.output,), preset="tiny")
    eval_layers = _find_frozen_eval_layers(network)
    if not eval_layers:
        return
    ran_in_training_mode: dict[nn.Module, bool] = {}

    def record_mode(layer: nn.Module, inputs: object) -> None:
        ran_in_training_mode[layer] = layer.training

    for layer in eval_layers:
        layer.register_forward_pre_hook(record_mode)
    find_optional_methods(network.train()).call_before_step(0, TOTAL_STEPS)
    network(model.batch())
    switched = [name for name, layer in network.named_modules() if ran_in_training_mode.get(layer)]
    if switched:
        problem = (
            f"training undoes the eval() of the frozen {join_truncated(switched)}: call eval() in every before_step"
        )
        warnings.warn(problem, stacklevel=1)  # no failure, since some methods want a noisy teacher


def _find_frozen_eval_layers(network: nn.Module) -> set[nn.Module]:
    """Return the dropout and batch norm layers that are in evaluation mode and belong to a frozen module."""
    frozen_modules = [module for module in network.modules() if _is_frozen(module)]
    layers = {layer for module in frozen_modules for layer in module.modules()}
    return {layer for layer in layers if not layer.training and _depends_on_mode(layer)}


def _is_frozen(module: nn.Module) -> bool:
    """Whether a module has parameters, and none of them is trained."""
    parameters = list(module.parameters())
    return bool(parameters) and not any(parameter.requires_grad for parameter in parameters)


def _depends_on_mode(layer: nn.Module) -> bool:
    if isinstance(layer, nn.modules.dropout._DropoutNd):
        return layer.p > 0
    return bool(getattr(layer, "track_running_stats", False))


def test_declared_parts_exist(model: ModelUnderTest) -> None:
    """The layer for Grad-CAM exists, and the choices of train.trainable name parameters that exist."""
    network = model.build()
    for layer in detect_capabilities(network).attribution_layers.values():
        assert layer in dict(network.named_modules()), f"attribution_layer names {layer!r}, which does not exist"
    trainable_counts = []
    for choice in model.spec.trainable:  # a choice may be meant for another preset, so one match is enough
        freeze(network, model.spec, choice)
        trainable_counts.append(sum(parameter.requires_grad for parameter in network.parameters()))
    if model.spec.trainable:
        assert any(trainable_counts), "no choice of trainable fits any parameter"


def test_streams_if_it_says_so(model: ModelUnderTest) -> None:
    """With streaming=True, step(batch, state) takes a clip or a single frame, and returns outputs and a state."""
    if not model.spec.streaming:
        pytest.skip("streaming is false")
    network: Any = model.build()
    if not has_exact_steps(network):
        pytest.skip("the changed network does not stream, and is run in windows")
    assert hasattr(network, "initial_state"), "streaming=True needs initial_state(clips) and step(batch, state)"
    try:
        state = network.initial_state(1)
    except ConfigError as error:
        pytest.skip(f"the preset tiny cannot stream: {error}")
    for frames in (model.frames, 1, 1):
        outputs, state = stream_step(network, model.batch(1, frames), state)
        assert outputs[model.output.name].isfinite().all(), "the output of step holds NaN or infinity"


def test_evaluation_is_deterministic(model: ModelUnderTest) -> None:
    """In evaluation mode the same clip gives the same output, bit for bit."""
    network = model.build()
    batch = model.batch()
    torch.manual_seed(1)
    first = _predict(network, batch)
    torch.manual_seed(2)
    _assert_equal(first, _predict(network, batch), "the same clip twice")


def test_clip_alone_equals_clip_in_a_batch(model: ModelUnderTest) -> None:
    """In evaluation mode a clip's output does not depend on what else is in the batch."""
    network = model.build()
    batch = model.batch(3)
    batched_outputs = _predict(network, batch)
    for clip in range(3):
        single_outputs = _predict(network, select_batch_clips(batch, [clip]))
        expected = {name: value[clip : clip + 1] for name, value in batched_outputs.items()}
        _assert_close(single_outputs, expected, f"clip {clip} alone and in a batch")


def test_order_of_a_batch_does_not_matter(model: ModelUnderTest) -> None:
    """Clips in another order give the same outputs in that order."""
    network = model.build()
    batch = model.batch(3)
    order = [2, 0, 1]
    expected = {name: value[order] for name, value in _predict(network, batch).items()}
    _assert_close(_predict(network, select_batch_clips(batch, order)), expected, "clips in another order")


def test_batch_is_left_alone(model: ModelUnderTest) -> None:
    """The model does not change what it is given: the loss needs it too."""
    typed_batch = model.batch()
    batch: Mapping[str, Any] = typed_batch
    before = {name: value.clone() for name, value in batch.items() if isinstance(value, Tensor)}
    keys = list(batch)
    _predict(model.build(), typed_batch)
    assert list(batch) == keys, "the model added to the batch or took from it"
    for name, value in before.items():
        assert torch.equal(batch[name].nan_to_num(), value.nan_to_num()), f"the model changed {name} in place"


def test_model_file_is_exact(model: ModelUnderTest, tmp_path: Path) -> None:
    """A saved and loaded model has the same weights and the same outputs, bit for bit."""
    network = model.build()
    batch = model.batch()
    save_model(network, tmp_path / "model.safetensors")
    loaded = load_model(tmp_path / "model.safetensors")
    _assert_equal(network.state_dict(), loaded.state_dict(), "weights before and after")
    _assert_equal(_predict(network, batch), _predict(loaded, batch), "outputs before and after")


def test_padding_does_not_change_the_loss(model: ModelUnderTest) -> None:
    """Padding frames change neither counts nor sums of the recipe's loss."""
    frames = max(2, model.frames)
    batch = with_all_frames_labelled(model.batch(frames=frames, num_real_frames=frames - 1))
    outputs = make_random_outputs(model.output, batch)
    loss = make_repeatable(_build_loss(model), outputs, batch, model.build())
    other = with_other_padding(batch)
    assert loss is not None
    _assert_close(loss.counts(batch), loss.counts(other), "counts with other padding")
    _assert_close(loss(outputs, batch), loss(outputs, other), "sums with other padding")


def _rebuild(spec: ModelSpec, info: ModelInfo, batch: Batch) -> list[str]:
    """Build the model in another process. ``spec`` and ``batch`` are passed only to test that they can be pickled."""
    return list(build_model(info).state_dict())


def test_reaches_a_spawned_worker(model: ModelUnderTest, spawned: RunInSubprocess) -> None:
    """Spec, configuration and samples can be sent to a spawned process, which builds the same model."""
    network = model.build()
    assert spawned(_rebuild, model.spec, get_model_info(network), model.batch()) == list(network.state_dict())


def _assert_logits(output: OutputSpec, outputs: Mapping[str, Tensor]) -> None:
    value = outputs[output.name].detach()
    has_activation = not torch.equal(task_of(output).activate(value), value)  # a sigmoid or a softmax
    if has_activation:
        is_in_unit_interval = bool(((value >= 0) & (value <= 1)).all())
        assert not is_in_unit_interval, (
            f"{output.name} lies between 0 and 1 everywhere: return logits, not probabilities"
        )


def test_overfits_two_clips(model: ModelUnderTest) -> None:
    """On two clips, 60 steps of Adam halve a supervised loss (to 60 % for instants); and outputs are logits."""
    loss = _build_loss(model)
    network = model.build().train()
    batch = model.batch(2)
    lr = float(get_preset_settings(model.spec, "tiny").get("optimizer.lr", OVERFIT_LR))
    loss_parameters = loss.parameters() if isinstance(loss, nn.Module) else ()
    optimizer = torch.optim.Adam([*network.parameters(), *loss_parameters], lr)
    losses: list[float] = []
    initial_supervised_terms: dict[str, float] = {}
    for step in range(OVERFIT_STEPS + 1):
        for component in (network, loss):
            find_optional_methods(component).call_before_step(step, OVERFIT_STEPS + 1)
        counts = loss.counts(batch)
        outputs = network(batch)
        terms = {name: value / max(1, float(counts[name])) for name, value in loss(outputs, batch).items()}
        if step == 0:
            check_logits([model.output], outputs)
            supervised_terms = select_supervised(loss, terms, batch)
            initial_supervised_terms = {name: value.item() for name, value in supervised_terms.items()}
        total_loss = torch.stack(list(terms.values())).sum()
        losses.append(total_loss.item())
        if _has_any_term_fallen(terms, initial_supervised_terms, model.output.task):
            _assert_logits(model.output, outputs)
            return
        optimizer.zero_grad()
        torch.autograd.backward(total_loss)
        optimizer.step()
        for component in (network, loss):
            find_optional_methods(component).call_after_step(step + 1)
    pytest.fail(f"the loss fell from {losses[0]:.4f} to {min(losses):.4f} only, with lr={lr} (the tiny preset's)")


def _has_any_term_fallen(terms: Mapping[str, Tensor], initial_terms: Mapping[str, float], task: str) -> bool:
    """Whether one of the loss terms that began above zero has fallen to the target fraction of its initial value."""
    target_fraction = OVERFIT_TARGET_FRACTION_FOR_INSTANTS if task == "instants" else OVERFIT_TARGET_FRACTION
    targets = {name: target_fraction * value for name, value in initial_terms.items() if value > 0}
    return any(value <= targets[name] for name, value in terms.items() if name in targets)
