"""Score the trivial baselines, which never look at a video."""

from collections.abc import Callable, Sequence

from accelerate import Accelerator
from torch import nn

from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.plugins import registry
from medvid_core.specs import BaselineSpec, OutputSpec, resolve


def score_baselines(
    accelerator: Accelerator,
    data: tuple[Sequence[Case], Sequence[Case], Sequence[OutputSpec], ClipConfig],
    score: Callable[[nn.Module, str], dict[str, float]],
    warn: Callable[[str], None],
) -> dict[str, dict[str, float]]:
    """Return the results of every baseline that suits the data. All processes call it together.

    Args:
        accelerator: provides the device and the number of processes.
        data: the arguments of `BaselineSpec.build`: the cases to fit the baseline to, the cases to score, the outputs,
            and the clip settings.
        score: scores a baseline, given the module and its name.
        warn: called with a message if a baseline fails.
    """
    scores_by_baseline = {}
    for spec in registry().specs(BaselineSpec):
        name = registry().name_of("baseline", spec)
        try:
            if (baseline := resolve(spec.build)(*data)) is not None:
                scores_by_baseline[name] = score(baseline.to(accelerator.device).eval(), name)
        except Exception as error:  # a failed baseline must not cost the model's result
            if accelerator.num_processes > 1:  # the others may still be scoring it, and would wait
                raise
            warn(f"The baseline {name} failed and is not reported: {type(error).__name__}: {error}")
    return scores_by_baseline
