"""Handle exceptions from user-defined callbacks: `StopTraining` ends the training early, and any other stops the run.

Callbacks run only in the main process, in the middle of the loop's work, so their exceptions are first only stored.
Between two steps, all processes exchange them and act together: ``reduce_max`` of a flag tells every process whether
it is set in any of them.
"""

import pickle
import warnings
from collections.abc import Callable
from functools import partial
from typing import NoReturn, Self

from medvid.own.callback_fingerprints import FAILED_CALLBACK
from medvid.own.callbacks import CallbackError, StopTraining, get_observer_names
from medvid_core.errors import MedvidError
from medvid_core.hookspecs import hookimpl
from medvid_core.training.trainer import RunContext, Trainer
from medvid_core.training.validate import validate


class CallbackWatch:
    """Stores the exceptions of callbacks. As a context manager, it raises one that came after the last step.

    Attributes:
        handlers: the exception handler of each callback, keyed by the callback's name as an observer.
    """

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self.handlers = {name: partial(self._store_error, index) for index, name in enumerate(get_observer_names())}
        self._has_callbacks = bool(context.accelerator.reduce_max([len(self.handlers)])[0])
        self._error: BaseException | None = None
        self._failed_index = 0
        self._stop_reason: str | None = None
        self._validated_step: int | None = None

    def _store_error(self, index: int, error: BaseException) -> None:
        if isinstance(error, StopTraining):
            self._stop_reason = str(error)
        elif self._error is None:
            self._error = error
            self._failed_index = index

    @hookimpl
    def medvid_evaluated(self, step: int) -> None:
        """Remember which weights have been validated."""
        self._validated_step = step

    def handle_pending(self, trainer: Trainer, log_steps: Callable[[], None]) -> None:
        """Act on the exceptions that are stored so far. All processes call this together, between two steps.

        Raises:
            CallbackError: a callback has failed. The run is saved.
        """
        if not self._has_callbacks:
            return
        state = trainer.state
        is_stop_requested = self._stop_reason is not None and not state.is_ended_early
        has_failed, must_end = trainer.accelerator.reduce_max([self._error is not None, is_stop_requested])
        if not (has_failed or must_end):
            return
        log_steps()
        if must_end:
            self._end_early(trainer)
        trainer.save()
        self._raise_if_failed()

    def _end_early(self, trainer: Trainer) -> None:
        """Make this step the last, and validate its weights, which may be the best."""
        state = trainer.state
        state.is_ended_early = True
        if state.step < trainer.batches.last_step:
            reason = f": {self._stop_reason.removesuffix('.')}." if self._stop_reason else "."
            trainer.note(
                f"A callback ended the training after {state.step} of {trainer.batches.last_step} steps{reason}"
            )
        (is_validated,) = trainer.accelerator.reduce_max([self._validated_step == state.step])
        if not is_validated:
            state.validation_due = True  # so that a resumed run repeats this validation if it is interrupted
            validate(trainer)

    def _raise_if_failed(self) -> None:
        if self._context.accelerator.reduce_max([self._error is not None])[0]:
            self._raise_in_all_processes()

    def _raise_in_all_processes(self) -> NoReturn:
        context = self._context
        error = self._error
        self._error = None
        if error is not None:
            context.run.update(**{FAILED_CALLBACK: self._failed_index})
            error.add_note(
                f"Your callback raised this. The run {context.run.directory} is saved at step {context.state.step}. To "
                "go on, give it to train as resume=, or repeat cross_validate or compare."
            )
        if context.accelerator.num_processes > 1:
            pickled = context.accelerator.gather_objects(None if error is None else _pickle_error(error))[0]
            if error is None:
                error = pickle.loads(pickled or b"")
        assert error is not None
        raise CallbackError(error) from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None and self._has_callbacks:
            self._raise_if_failed()
        elif self._error is not None:
            warnings.warn(f"As the run ended for another reason, your callback raised {self._error!r}.", stacklevel=1)


def _pickle_error(error: BaseException) -> bytes:
    """Serialise an exception for the other processes. If that fails, they get a `MedvidError` that quotes it."""
    try:
        pickled = pickle.dumps(error)
        pickle.loads(pickled)
    except Exception:
        return pickle.dumps(MedvidError(f"A callback in the main process raised {error!r}. The run is saved."))
    return pickled
