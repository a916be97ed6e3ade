"""Fit the micro-batches of a step to the GPU's memory.

If the memory runs out, a single process repeats the step in smaller parts. The lack may pass, as when another program
ends, so later steps try whole micro-batches again: first the next one, and then at intervals that double.

Several processes cannot repeat a step, because the others may already be exchanging gradients: the run ends, and all of
them use the smaller parts once it is resumed. Nor can they risk a try. At the same intervals they measure a step
instead, and return to whole micro-batches if every card has ample room for them.

A division changes what dropout and batch normalisation do. So the run stores the step at which each one began or ended,
and repeats it there if it resumes from an earlier checkpoint.

The pass of a teacher is not divided.
"""

import gc
import itertools
import math
from collections.abc import Callable
from contextlib import nullcontext

from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.system.gpu_errors import explain_gpu_error, is_out_of_memory
from medvid.system.memory import measure_room, peak_bytes
from medvid.system.speaker import ResumableError
from medvid.training.buffers import BufferBackup
from medvid_core.cases import Batch
from medvid_core.data.batches import select_clips
from medvid_core.io.json import read_json, write_json
from medvid_core.training.step import freeze_batch_norms

_SAVE_MEMORY = "start a new run with train.checkpointing=true, a smaller clip.size or fewer clip.frames"

_LONGEST_INTERVAL = 256
"""The most steps between two tries of whole micro-batches. A try in vain costs about as much as a few steps."""

_USABLE_ROOM = 0.7
"""Several processes count on this fraction of the free memory, which may be fragmented."""

_HAS_RETURNED = "has_returned"

type _Passes[T] = Callable[[list[Batch]], T]


class BatchDivider:
    """Computes the gradients of a step in parts that fit into the memory.

    Attributes:
        limits: the number of a step → the most clips that pass through the network at once from that step on, or None
            for whole micro-batches. A try of whole micro-batches has an entry even if it has changed nothing.
        has_returned: whether several processes have gone back to whole micro-batches.
    """

    def __init__(self, session: Session, is_new: bool) -> None:
        self.session = session
        self.path = session.run.checkpoints / "divisions.json"
        if is_new and session.run.main:
            self.path.unlink(missing_ok=True)  # a run that failed in its first step may have left it
        stored = {} if is_new else read_json(self.path)
        self.has_returned = bool(stored.pop(_HAS_RETURNED, False))
        self.limits: dict[int, int | None] = {int(step): limit for step, limit in stored.items()}
        self.can_repeat = session.accelerator.num_processes == 1
        self.backup = BufferBackup(module for module in (session.network, session.loss_module) if module is not None)

    def __call__[T](self, compute: _Passes[T], micro_batches: list[Batch]) -> T:
        """Return what ``compute`` makes of the parts.

        Raises:
            MedvidError: a single clip does not fit, or one of several processes has run out of memory.
        """
        step = self.session.state.step + 1
        latest_change = max((first_step for first_step in self.limits if first_step <= step), default=0)
        limit = self.limits.get(latest_change)
        is_try_due = limit is not None and step >= self._find_next_try()
        if self.can_repeat:
            return self._compute_or_divide(compute, micro_batches, None if is_try_due else limit, is_try_due)
        try:
            if limit is not None and is_try_due:
                return self._compute_and_measure(compute, micro_batches, limit)
            return self._compute(compute, micro_batches, limit)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            raise self._prepare_resuming(micro_batches, limit, error) from error

    def _find_next_try(self) -> int:
        """Return the step at which whole micro-batches are considered again. It follows from `limits` alone."""
        failures = sum(limit is not None for limit in self.limits.values())
        return max(self.limits) + min(1 << (failures - 1), _LONGEST_INTERVAL)

    def _compute_or_divide[T](
        self, compute: _Passes[T], micro_batches: list[Batch], limit: int | None, is_new_limit: bool
    ) -> T:
        """Repeat the step with ever smaller parts until they fit. Only a limit that has worked is stored."""
        session = self.session
        self.backup.save()
        while True:
            try:
                result = self._compute(compute, micro_batches, limit, undo=self.backup.restore)
                break
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                limit = _halve(micro_batches, limit)
                if not limit:
                    raise self._give_up(error) from error
            is_new_limit = True
            gc.collect()  # only now, because the error's traceback holds the activations
            session.optimizer.zero_grad()
        if is_new_limit:
            self._set_limit(session.state.step + 1, limit)
            self._write()
        return result

    def _compute[T](
        self,
        compute: _Passes[T],
        micro_batches: list[Batch],
        limit: int | None,
        undo: Callable[[], None] = lambda: None,
    ) -> T:
        with self.session.stop.computing(undo=undo):
            if limit is None or limit >= len(micro_batches[0]["case_id"]):
                return compute(micro_batches)
            parts = [part for batch in micro_batches for part in _divide(batch, limit)]
            has_single_clips = any(len(part["case_id"]) == 1 for part in parts)
            with freeze_batch_norms(self.session.network) if has_single_clips else nullcontext() as frozen:
                result = compute(parts)
        self._note_division(limit, has_frozen_norms=bool(frozen))
        return result

    def _compute_and_measure[T](self, compute: _Passes[T], micro_batches: list[Batch], limit: int) -> T:
        """Compute a step in parts, and let all processes agree on whether the next one can do without them.

        They return to whole micro-batches only once in a run: if the estimate is too low, the run ends at each return.
        """
        accelerator = self.session.accelerator
        results: list[T] = []
        if accelerator.device.type != "cuda" or self.has_returned:
            return self._compute(compute, micro_batches, limit)
        peak = peak_bytes(lambda: results.append(self._compute(compute, micro_batches, limit)), accelerator.device)
        needed = peak * math.ceil(len(micro_batches[0]["case_id"]) / limit)
        (is_any_short,) = accelerator.reduce_max([int(needed > _USABLE_ROOM * measure_room(accelerator.device))])
        self.has_returned = not is_any_short
        self._set_limit(self.session.state.step + 2, limit if is_any_short else None)
        if self.session.run.main:
            self._write()
        return results[0]

    def _prepare_resuming(self, micro_batches: list[Batch], limit: int | None, error: RuntimeError) -> ResumableError:
        """Store a lower limit for all processes, and return the error that ends the run."""
        step = self.session.state.step + 1
        lower = _halve(micro_batches, limit)
        if not lower:
            self.limits.pop(step, None)  # the limits that were tried at this step have not helped
            self._write()
            return self._give_up(error)
        self._set_limit(step, lower)
        self._write()  # all processes that fail in this step write the same
        remedy = f"Resume with the same launcher, and every process will compute {counted(lower, 'clip')} at a time."
        return self._explain(error, f" at step {step} in process {self.session.accelerator.process_index}", remedy)

    def _give_up(self, error: RuntimeError) -> ResumableError:
        remedy = f"If other programs use the GPU, close them and resume. Otherwise, {_SAVE_MEMORY}."
        return self._explain(error, f" at step {self.session.state.step + 1}, even with one clip at a time", remedy)

    def _explain(self, error: RuntimeError, occasion: str, remedy: str) -> ResumableError:
        explanation = explain_gpu_error(error, occasion, remedy)
        return ResumableError(f"{explanation} To resume: {self.session.run.stored.resume_command}")

    def _set_limit(self, step: int, limit: int | None) -> None:
        """Set the limit from a step on. Later entries are of an earlier attempt, which this one no longer repeats."""
        earlier = {first_step: most for first_step, most in self.limits.items() if first_step < step}
        self.limits = earlier | {step: limit}

    def _write(self) -> None:
        limits = {str(step): limit for step, limit in self.limits.items()}
        write_json(self.path, {**limits, _HAS_RETURNED: self.has_returned})

    def _note_division(self, limit: int, has_frozen_norms: bool) -> None:
        step = self.session.state.step + 1
        first_step = min([step, *(first for first, most in self.limits.items() if most == limit)])
        note = f"the GPU's memory ran out: from step {first_step} on, it computes {counted(limit, 'clip')} at a time"
        if has_frozen_norms:
            note += (
                ". Batch normalisation cannot learn from a single clip, so its statistics are frozen, which may give "
                f"a worse model. To avoid that, {_SAVE_MEMORY}"
            )
        self.session.note(f"{note}. The run returns to whole batches when they fit again")


def _halve(micro_batches: list[Batch], limit: int | None) -> int:
    """Return about half of the number of clips that has failed; 0 if that was a single clip."""
    clips = len(micro_batches[0]["case_id"])
    failed = min(clips, limit or clips)
    if failed == 1:
        return 0
    return 3 if failed == 4 and clips % 2 else math.ceil(failed / 2)  # pairs would leave a single clip over


def _divide(batch: Batch, limit: int) -> list[Batch]:
    """Return the fewest parts of at most ``limit`` clips, as equal as possible. They share the batch's memory."""
    clips = len(batch["case_id"])
    count = math.ceil(clips / limit)
    bounds = [clips * number // count for number in range(count + 1)]
    return [select_clips(batch, slice(*pair)) for pair in itertools.pairwise(bounds)]
