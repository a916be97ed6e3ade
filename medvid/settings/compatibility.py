"""Which components fit the outputs of a run: the usual loss, and refusals that name a choice that works."""

from collections.abc import Iterable, Sequence

from medvid_core.errors import quoted
from medvid_core.plugins import registry
from medvid_core.specs import LossSpec, MetricSpec, ModelSpec, OutputSpec, check_tasks
from medvid_core.tasks import task_of

LOSS_OF_ANY_OUTPUTS = "auto"


def choose_usual_loss(outputs: Iterable[OutputSpec]) -> str:
    """Return the name of the loss that the tasks of these outputs have in common, or else of one that trains any."""
    names = {task_of(output).loss for output in outputs}
    return names.pop() if len(names) == 1 else LOSS_OF_ANY_OUTPUTS


def serves(spec: ModelSpec | LossSpec | MetricSpec, outputs: Iterable[OutputSpec]) -> bool:
    """Whether a component is made for the tasks of all these outputs."""
    return all(output.task in spec.tasks for output in outputs)


def require_tasks(spec: ModelSpec | LossSpec | MetricSpec, outputs: Sequence[OutputSpec]) -> None:
    """Refuse outputs of a task that a component is not made for.

    Raises:
        ConfigError: naming the component, the first such output, and what to choose instead.
    """
    if not serves(spec, outputs):
        check_tasks(spec, outputs, _advise(spec, outputs))


def _advise(spec: ModelSpec | LossSpec | MetricSpec, outputs: Sequence[OutputSpec]) -> str:
    """Return what to choose in place of a component; empty if nothing that is installed would do."""
    if isinstance(spec, MetricSpec):
        return "Leave it out, or set metrics=auto"
    choice = _suggest_model(spec, outputs) if isinstance(spec, ModelSpec) else f"Set loss={choose_usual_loss(outputs)}"
    served = [output.name for output in outputs if output.task in spec.tasks]
    if choice and served:
        return f"{choice}, or leave the rest out with {quoted(f'outputs=[{",".join(served)}]')}"
    return choice


def _suggest_model(refused: ModelSpec, outputs: Sequence[OutputSpec]) -> str:
    """Name a model for the first output that another has refused: one that takes any video, and can be planned."""
    output = next(output for output in outputs if output.task not in refused.tasks)
    installed = registry()
    models = [spec for spec in installed.specs(ModelSpec) if output.task in spec.tasks and not spec.needs_weights]
    if not models:
        return ""
    best = max(
        models, key=lambda spec: (serves(spec, outputs), not spec.recipe.get("preprocess"), len(spec.candidates))
    )
    return f"Choose another model, such as --model {installed.name_of('model', best)}"
