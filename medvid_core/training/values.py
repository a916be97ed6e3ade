"""The values that a training step logs. Reading them is the only point at which training synchronises with a GPU."""

import math
from collections.abc import Mapping, Sequence

from torch import Tensor

from medvid_core.errors import MedvidError
from medvid_core.runtime.transfers import PendingCopy
from medvid_core.training.trainer import Trainer


class StepValues:
    """The loss and the gradient norm of a step, which are copied from the device asynchronously.

    Args:
        trainer: the trainer after the step, but before its step counter is advanced.
        numbers: each term of the loss over all processes, followed by the gradient norm.
        terms: the names of these terms.
        local_terms: those that this process has computed, in the loss's own order.
        case_ids: the cases of this process's clips.
    """

    def __init__(
        self,
        trainer: Trainer,
        numbers: Tensor,
        terms: Sequence[str],
        local_terms: Sequence[str],
        case_ids: Sequence[str],
    ) -> None:
        self._trainer = trainer
        self._step = trainer.state.step + 1
        self._numbers = PendingCopy(numbers)
        self._terms = terms
        self._local_terms = local_terms
        self._case_ids = case_ids

    def read(self) -> dict[str, float]:
        """Return the ``loss``, its terms if there are several, and ``grad_norm``.

        Raises:
            MedvidError: training has diverged. The weights must not be stored any more.
        """
        *losses, norm = self._numbers.read().tolist()
        by_term = dict(zip(self._terms, losses, strict=True))
        # Log this process's terms in the loss's own order, and then those that only other processes have added to.
        computed_terms = (*self._local_terms, *(term for term in self._terms if by_term[term]))
        logged = {term: by_term[term] for term in computed_terms}
        values = {"loss": sum(logged.values())}
        if len(logged) > 1:
            values.update(logged)
        values["grad_norm"] = norm
        self._check_finite(values)
        return values

    def _check_finite(self, values: Mapping[str, float]) -> None:
        """End the run if training has diverged. With fp16, the gradient scaler itself skips steps that overflow."""
        trainer = self._trainer
        if not math.isfinite(values["loss"]):
            symptom = f"loss is {values['loss']}"
        elif not math.isfinite(values["grad_norm"]) and trainer.accelerator.scaler is None:
            symptom = f"norm of the gradient is {values['grad_norm']}"
        else:
            return
        cause = trainer.explain_divergence(self._step)
        raise MedvidError(f"The {symptom} at step {self._step} (cases {', '.join(self._case_ids)}). {cause}")
