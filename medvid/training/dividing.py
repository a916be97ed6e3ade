"""Recover from GPU out-of-memory errors by dividing the micro-batches of a step into smaller chunks.

If the memory runs out, a single process repeats the step in smaller chunks. The shortage may be temporary, as when
another program uses the GPU, so later steps retry whole micro-batches: first the next step, then at doubling intervals.

Several processes cannot repeat a step, because the others may already be exchanging gradients. The run ends, and all
processes use the smaller chunks once it is resumed. Nor can they risk a retry. At the same intervals they measure the
memory of a step instead, and return to whole micro-batches if every GPU has ample room for them.

Dividing changes what dropout and batch normalisation do. So the run stores the steps at which the chunk size changed,
and repeats these changes if it resumes from an earlier checkpoint.

The forward pass of a mean teacher is not divided.
"""

import gc
import itertools
import math
from collections.abc import Callable
from contextlib import nullcontext

from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.system.error_reporting import ResumableError
from medvid.system.gpu_errors import explain_gpu_error, is_out_of_memory
from medvid.system.memory import measure_free_gpu_bytes, measure_peak_bytes
from medvid.training.buffers import BufferBackup
from medvid_core.cases import Batch
from medvid_core.data.batches import select_clips
from medvid_core.io.json import read_json, write_json
from medvid_core.training.step import freeze_batch_norms

_SAVE_MEMORY = "start a new run with train.checkpointing=true, a smaller clip.size or fewer clip.frames"

_MAX_RETRY_INTERVAL = 256
"""The most steps between two retries of whole micro-batches. A failed retry costs about as much as a few steps."""

_USABLE_MEMORY_FRACTION = 0.7
"""Several processes count on this fraction of the free memory, which may be fragmented."""

_HAS_RETURNED = "has_returned"

type _Passes[T] = Callable[[list[Batch]], T]


class BatchDivider:
    """Computes the gradients of a step in chunks that fit into the GPU's memory.

    Attributes:
        limits: step → the most clips that pass through the network at once from that step on, or None for whole
            micro-batches. For example, ``{5: 4, 6: 4, 8: None}`` means that memory ran out at step 5, that the retry at
            step 6 failed too, and that the one at step 8 succeeded. Steps count from 1.
        has_returned: whether several processes have gone back to whole micro-batches, which they do only once.
        can_repeat: whether a failed step can be repeated, which only a single process can do.
        backup: the buffers before the step, such as batch-norm statistics, which are restored if the step is aborted.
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
        """Call ``compute``, the forward and backward passes, on the micro-batches or their chunks; return its result.

        Raises:
            MedvidError: a single clip does not fit, or one of several processes has run out of memory.
        """
        step = self.session.state.step + 1
        latest_change = max((first_step for first_step in self.limits if first_step <= step), default=0)
        limit = self.limits.get(latest_change)
        is_retry_due = limit is not None and step >= self._find_next_retry_step()
        if self.can_repeat:
            return self._compute_or_divide(compute, micro_batches, None if is_retry_due else limit, is_retry_due)
        try:
            if limit is not None and is_retry_due:
                return self._compute_and_measure(compute, micro_batches, limit)
            return self._compute(compute, micro_batches, limit)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            raise self._prepare_resuming(micro_batches, limit, error) from error

    def _find_next_retry_step(self) -> int:
        """Return the step at which whole micro-batches are retried: exponential backoff, from `limits` alone."""
        failures = sum(limit is not None for limit in self.limits.values())
        return max(self.limits) + min(1 << (failures - 1), _MAX_RETRY_INTERVAL)

    def _compute_or_divide[T](
        self, compute: _Passes[T], micro_batches: list[Batch], limit: int | None, is_new_limit: bool
    ) -> T:
        """Repeat the step with ever smaller chunks until they fit. Only a limit that has worked is stored."""
        session = self.session
        self.backup.save()
        while True:
            try:
                result = self._compute(compute, micro_batches, limit, undo=self.backup.restore)
                break
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                limit = _halve_limit(micro_batches, limit)
                if not limit:
                    raise self._build_final_error(error) from error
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
        """Compute a step in chunks of at most ``limit`` clips. ``undo`` restores the buffers if it is aborted."""
        with self.session.stop.computing(undo=undo):
            if limit is None or limit >= len(micro_batches[0]["case_id"]):
                return compute(micro_batches)
            chunks = [chunk for batch in micro_batches for chunk in _divide(batch, limit)]
            has_single_clips = any(len(chunk["case_id"]) == 1 for chunk in chunks)
            with freeze_batch_norms(self.session.network) if has_single_clips else nullcontext() as frozen:
                result = compute(chunks)
        self._note_division(limit, has_frozen_norms=bool(frozen))
        return result

    def _compute_and_measure[T](self, compute: _Passes[T], micro_batches: list[Batch], limit: int) -> T:
        """Compute a step in chunks, and let all processes agree on whether the next one can use whole micro-batches.

        They return to whole micro-batches only once in a run: if the estimate is too low, the run ends at each return.
        """
        accelerator = self.session.accelerator
        results: list[T] = []
        if accelerator.device.type != "cuda" or self.has_returned:
            return self._compute(compute, micro_batches, limit)
        peak = measure_peak_bytes(
            lambda: results.append(self._compute(compute, micro_batches, limit)), accelerator.device
        )
        num_chunks = math.ceil(len(micro_batches[0]["case_id"]) / limit)
        usable_bytes = _USABLE_MEMORY_FRACTION * measure_free_gpu_bytes(accelerator.device)
        is_short_of_memory = peak * num_chunks > usable_bytes
        (is_any_short,) = accelerator.reduce_max([int(is_short_of_memory)])
        self.has_returned = not is_any_short
        # The current step is `state.step + 1`, so the decision applies from the next one.
        self._set_limit(self.session.state.step + 2, limit if is_any_short else None)
        if self.session.run.main:
            self._write()
        return results[0]

    def _prepare_resuming(self, micro_batches: list[Batch], limit: int | None, error: RuntimeError) -> ResumableError:
        """Store a lower limit for all processes, and return the error that ends the run."""
        step = self.session.state.step + 1
        lower_limit = _halve_limit(micro_batches, limit)
        if not lower_limit:
            self.limits.pop(step, None)  # the limits that were tried at this step have not helped
            self._write()
            return self._build_final_error(error)
        self._set_limit(step, lower_limit)
        self._write()  # all processes that fail in this step write the same
        remedy = (
            f"Resume with the same launcher, and every process will compute {counted(lower_limit, 'clip')} at a time."
        )
        return self._build_resumable_error(
            error, f" at step {step} in process {self.session.accelerator.process_index}", remedy
        )

    def _build_final_error(self, error: RuntimeError) -> ResumableError:
        remedy = f"If other programs use the GPU, close them and resume. Otherwise, {_SAVE_MEMORY}."
        return self._build_resumable_error(
            error, f" at step {self.session.state.step + 1}, even with one clip at a time", remedy
        )

    def _build_resumable_error(self, error: RuntimeError, occasion: str, remedy: str) -> ResumableError:
        explanation = explain_gpu_error(error, occasion, remedy)
        return ResumableError(f"{explanation} To resume: {self.session.run.stored.resume_hint}")

    def _set_limit(self, step: int, limit: int | None) -> None:
        """Set the limit from a step on, and drop the entries of later steps.

        Those were stored before the run was resumed from an earlier checkpoint. They no longer apply, because the run
        now takes a different course.
        """
        earlier = {first_step: earlier_limit for first_step, earlier_limit in self.limits.items() if first_step < step}
        self.limits = earlier | {step: limit}

    def _write(self) -> None:
        limits = {str(step): limit for step, limit in self.limits.items()}
        write_json(self.path, {**limits, _HAS_RETURNED: self.has_returned})

    def _note_division(self, limit: int, has_frozen_norms: bool) -> None:
        step = self.session.state.step + 1
        first_step = min(
            [step, *(start_step for start_step, stored_limit in self.limits.items() if stored_limit == limit)]
        )
        note = f"The GPU's memory ran out: from step {first_step} on, it computes {counted(limit, 'clip')} at a time"
        if has_frozen_norms:
            note += (
                ". Batch normalisation cannot learn from a single clip, so its statistics are frozen, which may give "
                f"a worse model. To avoid that, {_SAVE_MEMORY}"
            )
        self.session.note(f"{note}. The run returns to whole batches when they fit again.")


def _halve_limit(micro_batches: list[Batch], limit: int | None) -> int:
    """Return about half of the number of clips that has failed; 0 if that was a single clip."""
    num_clips = len(micro_batches[0]["case_id"])
    failed_size = min(num_clips, limit or num_clips)
    if failed_size == 1:
        return 0
    # Dividing an odd number of clips into pairs would leave a single clip, which batch normalisation cannot learn from.
    # So chunks of 3 are tried first.
    return 3 if failed_size == 4 and num_clips % 2 else math.ceil(failed_size / 2)


def _divide(batch: Batch, limit: int) -> list[Batch]:
    """Divide a batch into the fewest chunks of at most ``limit`` clips, as equal as possible. They are views of it."""
    num_clips = len(batch["case_id"])
    num_chunks = math.ceil(num_clips / limit)
    bounds = [num_clips * index // num_chunks for index in range(num_chunks + 1)]
    return [select_clips(batch, slice(*pair)) for pair in itertools.pairwise(bounds)]
