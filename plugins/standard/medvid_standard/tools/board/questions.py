"""The benchmark tasks of the leaderboard, called *questions*, and the choice of the models that answer each.

A question has one data set and one metric. A model that preprocesses its videos runs only on the data set of its recipe
(its default settings), and one that needs pretrained weights only if the user names it.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.plugins import Registry, registry
from medvid_core.specs import ModelSpec


@dataclass(frozen=True)
class BenchmarkQuestion:
    """One benchmark task of the leaderboard.

    Attributes:
        title: the heading of its table.
        data: name of the data set.
        task: what a model must be able to predict.
        metric: by which models are ranked.
        settings: ``key=value`` overrides for all models.
        source: where to get the data, if they are not built in.
    """

    title: str
    data: str
    task: str
    metric: str
    settings: tuple[str, ...] = ()
    source: str = ""

    @property
    def needs_download(self) -> bool:
        """Whether the user must get the data, because they are not built in."""
        return bool(self.source)


_HELD_OUT_SEED = "dataset.seed=20261224"
"""A seed that generates synthetic patients on whom no preset was tuned."""

QUESTIONS: Mapping[str, BenchmarkQuestion] = {
    "heart": BenchmarkQuestion(
        title="Outline the left ventricle and its wall in every frame",
        data="echo-phantom",
        task="segmentation",
        metric="dice",
        settings=(_HELD_OUT_SEED, "dataset.cases=150", "split.val=0.05", "split.test=0.76"),
    ),
    "gait": BenchmarkQuestion(
        title="Who of these walking people has a spinal deformity?",
        data="gait-phantom",
        task="classification",
        metric="accuracy",
        settings=(
            _HELD_OUT_SEED,
            "dataset.patients=240",
            "dataset.videos_per_patient=[1,1]",
            "split.val=0.1",
            "split.test=0.42",
        ),
    ),
    "order": BenchmarkQuestion(
        title="Are the frames of this beating heart in order, reversed or shuffled?",
        data="motion-phantom",
        task="classification",
        metric="accuracy",
        settings=("dataset.question=order", "dataset.patients=260", "split.test=0.4"),
    ),
    "ejection-fraction": BenchmarkQuestion(
        title="How much of its blood does this heart eject, in percent?",
        data="motion-phantom",
        task="regression",
        metric="mae",
        settings=(_HELD_OUT_SEED, "dataset.question=ejection_fraction", "dataset.patients=260", "split.test=0.4"),
    ),
    "camus": BenchmarkQuestion(
        title="Outline the left ventricle, its wall and the left atrium, in patients",
        data="camus",
        task="segmentation",
        metric="dice",
        source="https://www.creatis.insa-lyon.fr/Challenge/camus/",
    ),
}
"""The questions, by name."""


def list_eligible_models(
    question: BenchmarkQuestion, plugins: Registry, requested_models: Collection[str] = ()
) -> list[str]:
    """Return the installed models that support a question; those that need pretrained weights only if requested."""
    model_names = []
    for spec in plugins.specs(ModelSpec):
        name = plugins.name_of("model", spec)
        needs_other_data = "preprocess" in spec.recipe and spec.recipe.get("dataset") != question.data
        is_opt_in = spec.needs_weights and name not in requested_models
        if question.task in spec.tasks and not needs_other_data and not is_opt_in:
            model_names.append(name)
    return model_names


def select_models(names: Sequence[str], models: Sequence[str], folders: Mapping[str, Path]) -> dict[str, list[str]]:
    """Validate the arguments, and return the models to train for each question that has any.

    Args:
        names: the questions that the user named; empty: all.
        models: the models that the user named; empty: all.
        folders: question → folder of its data.
    """
    for name in (*names, *folders):
        if name not in QUESTIONS:
            hint = did_you_mean(name, QUESTIONS)
            raise ConfigError(f"The board has no question {name!r}.{hint} It has: {', '.join(QUESTIONS)}.")
        if name in folders and not QUESTIONS[name].needs_download:
            raise ConfigError(f"The data of the question {name!r} are built in. Leave out --folder {name}=….")
    plugins = registry()
    requested_models = {plugins.name_of("model", plugins.find("model", model).spec) for model in models}
    models_by_question = {}
    for name in names or QUESTIONS:
        eligible_models = list_eligible_models(QUESTIONS[name], plugins, requested_models)
        models_by_question[name] = [
            model for model in eligible_models if not requested_models or model in requested_models
        ]
        if names and not models_by_question[name]:
            raise ConfigError(
                f"None of these models can answer the question {name!r}. These can: {', '.join(eligible_models)}."
            )
    return {name: model_names for name, model_names in models_by_question.items() if model_names}
