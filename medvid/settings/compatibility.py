"""Check that a model, loss or metric supports the tasks of a run's outputs, and suggest one that does."""

from collections.abc import Iterable, Sequence

from medvid_core.caller import spell_argument
from medvid_core.errors import shell_quote
from medvid_core.plugins import registry
from medvid_core.specs import LossSpec, MetricSpec, ModelSpec, OutputSpec, check_tasks
from medvid_core.tasks import task_of

LOSS_OF_ANY_OUTPUTS = "auto"


def choose_default_loss(outputs: Iterable[OutputSpec]) -> str:
    """Return the name of the default loss that the tasks of these outputs share, or else ``auto``."""
    names = {task_of(output).loss for output in outputs}
    return names.pop() if len(names) == 1 else LOSS_OF_ANY_OUTPUTS


def supports_outputs(spec: ModelSpec | LossSpec | MetricSpec, outputs: Iterable[OutputSpec]) -> bool:
    """Return whether a component supports the tasks of all these outputs."""
    return all(output.task in spec.tasks for output in outputs)


def require_tasks(spec: ModelSpec | LossSpec | MetricSpec, outputs: Sequence[OutputSpec]) -> None:
    """Check that a component supports the tasks of all outputs.

    Raises:
        ConfigError: it does not. The message names the first such output, and an alternative.
    """
    if not supports_outputs(spec, outputs):
        check_tasks(spec, outputs, _suggest_alternative(spec, outputs))


def _suggest_alternative(spec: ModelSpec | LossSpec | MetricSpec, outputs: Sequence[OutputSpec]) -> str:
    """Return what to choose in place of a component; empty if nothing that is installed would do."""
    if isinstance(spec, MetricSpec):
        return "Leave it out, or set metrics=auto"
    suggestion = (
        _suggest_model(spec, outputs) if isinstance(spec, ModelSpec) else f"Set loss={choose_default_loss(outputs)}"
    )
    supported_names = [output.name for output in outputs if output.task in spec.tasks]
    if suggestion and supported_names:
        return f"{suggestion}, or leave the rest out with {shell_quote(f'outputs=[{",".join(supported_names)}]')}"
    return suggestion


def _suggest_model(rejected_model: ModelSpec, outputs: Sequence[OutputSpec]) -> str:
    """Suggest a model for the first unsupported output.

    Models are preferred that support all outputs, need no preprocessor, and offer the planner the most candidates.
    """
    output = next(output for output in outputs if output.task not in rejected_model.tasks)
    installed = registry()
    models = [spec for spec in installed.specs(ModelSpec) if output.task in spec.tasks and not spec.needs_weights]
    if not models:
        return ""
    best = max(
        models,
        key=lambda spec: (supports_outputs(spec, outputs), not spec.recipe.get("preprocess"), len(spec.candidates)),
    )
    return f"Choose another model, such as {spell_argument('model', installed.name_of('model', best))}"
