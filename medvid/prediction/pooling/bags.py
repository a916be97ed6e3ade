"""Run a model on the videos of a study (a *bag*, in multiple-instance learning), and pool its predictions.

Every pooling here is a weighted sum over the videos. `read_bag` predicts each video, a pooling chooses the weights, and
`pooled` computes the sum. For the predictions 0.2, 0.9 and 0.4:

    study.pool              weights          result
    mean                    1/3  1/3  1/3    0.5
    median                  0    0    1      0.4
    top (study.top=1)       0    1    0      0.9
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from medvid.measuring.vocabulary import find_normal
from medvid.prediction.capabilities import detect_capabilities
from medvid.prediction.pipeline import predict_case
from medvid.prediction.windows import Windows
from medvid_core.data.cases import Batch, Case
from medvid_core.errors import ConfigError, DataError
from medvid_core.models.build import get_model_info
from medvid_core.specs import OutputSpec, PoolingSpec
from medvid_core.tasks import task_of


@dataclass(frozen=True)
class Bag:
    """A model's predictions and features for the N readable videos of a study.

    Attributes:
        readable: for each video of the study, whether it is among them; bool.
        views: their views, in lower case.
        answers: the predictions by output: probabilities or numbers [N,K].
        features: [N,D], the mean over a video's windows; D is 0 unless they were requested.
    """

    readable: Tensor
    views: tuple[str, ...]
    answers: Mapping[str, Tensor]
    features: Tensor


def read_bag(
    model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows, layer: str | None = None
) -> Bag:
    """Predict every video of a study; ``layer`` is ``study.features``, or None if no features are needed.

    Raises:
        DataError: none can be read.
        ConfigError: the model does not run that layer.
    """
    capabilities = detect_capabilities(model)
    predictions = {}
    features = []
    last_error = ""
    for index, clip in enumerate(study.clips):
        try:
            with _capture_features(model, layer) as window_features:
                predictions[index] = predict_case(capabilities, outputs, clip, windows)
        except DataError as error:
            last_error = str(error)
            continue
        features.append(torch.stack(window_features).mean(0) if window_features else torch.zeros(0))
    if not predictions:
        raise DataError(last_error)
    return Bag(
        readable=torch.tensor([index in predictions for index in range(len(study.clips))]),
        views=tuple(study.clips[index].view.casefold() for index in predictions),
        answers={
            output.name: torch.stack([values[output.name] for values in predictions.values()]) for output in outputs
        },
        features=torch.stack(features),
    )


@contextmanager
def _capture_features(model: nn.Module, layer: str | None) -> Iterator[list[Tensor]]:
    """Collect, for each window, the mean input [D] of the named layer, or of the first and the last linear layer.

    The last alone is not enough: by then, a network has discarded much of a video's appearance.
    """
    window_features: list[Tensor] = []
    layer_inputs: list[Tensor] = []  # of the first and the latest hooked layer in this forward pass, channels first
    modules = {} if layer is None else dict(model.named_modules())

    def capture_input(module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        # Append the first input. Each later one replaces the second entry, so that the last remains.
        layer_inputs[1:] = [inputs[0].movedim(-1 if isinstance(module, nn.Linear) else 1, 0)]

    def store_features(module: nn.Module, inputs: tuple[Batch], _: object) -> None:
        if not layer_inputs:
            missing = f"layer {layer!r}" if layer else "linear layer"
            raise ConfigError(f"The model runs no {missing}. Name a layer that reads its features: study.features=NAME")
        batch_mean = torch.cat([values.float().flatten(1).mean(1) for values in layer_inputs]).cpu()
        # The mean is over the whole batch. It is added once per window, so that batches count by their size.
        window_features.extend([batch_mean] * len(inputs[0]["case_id"]))

    with ExitStack() as hooks:
        for name, module in modules.items():
            if (layer and name == layer) or (not layer and isinstance(module, nn.Linear)):
                hooks.enter_context(module.register_forward_pre_hook(capture_input))
        if modules:
            # Discard inputs from a frozen encoder, which runs before the model, and only if it is not cached yet.
            hooks.enter_context(model.register_forward_pre_hook(lambda *_: layer_inputs.clear()))
            hooks.enter_context(model.register_forward_hook(store_features))
        yield window_features


def is_distribution(output: OutputSpec) -> bool:
    """Return whether the values of an output add up to 1, as the probabilities of exclusive classes do."""
    return task_of(output).exclusive and task_of(output).labels(output) == output.classes


def pooled(bag: Bag, outputs: Sequence[OutputSpec], weigh: Callable[[OutputSpec], Tensor]) -> dict[str, Tensor]:
    """Pool a bag, as `PoolingSpec.predict` must. ``weigh`` returns weights [N,K] or [N,1] that sum to 1 over videos."""
    results = {}
    for output in outputs:
        clip_values = bag.answers[output.name]
        weights = weigh(output).to(clip_values).expand_as(clip_values)
        study_value = (weights * clip_values).sum(0)
        if is_distribution(output):  # medians of several classes do not add up to 1, and may all be 0
            study_value = (study_value + 1e-12) / (study_value + 1e-12).sum()
        results[output.name] = study_value
        # Also return each video's prediction and weight. An unreadable video has a row of NaN.
        for suffix, values in ((PoolingSpec.OF_CLIPS, clip_values), (PoolingSpec.OF_WEIGHTS, weights)):
            results[output.name + suffix] = values.new_full((len(bag.readable), values.shape[1]), torch.nan)
            results[output.name + suffix][bag.readable] = values
    return results


def weigh_by_rank(values: Tensor, ranks: slice) -> Tensor:
    """Return equal weights [N,K] for the videos of some ranks in each column, counted from the highest value."""
    chosen = values.argsort(dim=0, descending=True, stable=True)[ranks]
    return torch.zeros_like(values).scatter(0, chosen, 1 / len(chosen))


def mean(model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> dict[str, Tensor]:
    """The mean of probabilities or numbers; not of logits, where one extreme video would decide."""
    bag = read_bag(model, outputs, study, windows)
    return pooled(bag, outputs, lambda output: weigh_by_rank(bag.answers[output.name], slice(None)))


def median(model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> dict[str, Tensor]:
    """The middle value, or the mean of the middle two."""
    bag = read_bag(model, outputs, study, windows)
    middle = slice((len(bag.views) - 1) // 2, len(bag.views) // 2 + 1)
    return pooled(bag, outputs, lambda output: weigh_by_rank(bag.answers[output.name], middle))


def top(model: nn.Module, outputs: Sequence[OutputSpec], study: Case, windows: Windows) -> dict[str, Tensor]:
    """The mean of the ``study.top`` highest values; for classes, of the videos least like the normal class."""
    bag = read_bag(model, outputs, study, windows)
    highest = slice(get_model_info(model).pooling["top"])

    def weigh(output: OutputSpec) -> Tensor:
        values = bag.answers[output.name]
        return weigh_by_rank(-values[:, [find_normal(output.classes)]] if is_distribution(output) else values, highest)

    return pooled(bag, outputs, weigh)
