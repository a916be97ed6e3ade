"""Recover from GPU out-of-memory errors by dividing the micro-batches of a step into smaller chunks.

If the memory runs out, a single process repeats the step in smaller chunks. The shortage may be temporary, as when
another program uses the GPU, so later steps retry whole micro-batches: first the next step, then at doubling intervals.

Several processes cannot repeat a step, because the others may already be exchanging gradients. The run ends, and all
processes use the smaller chunks once it is resumed. Nor can they risk a retry. At the same intervals they measure the
memory of a step instead, and return to whole micro-batches if every GPU has ample room for them.

Dividing changes what dropout and batch normalisation do. So the run stores the steps at which the chunk size changed,
and repeats these changes if it resumes from an earlier checkpoint.

The forward pass of a mean teacher is not divided.

Here, a *limit* is the most clips that pass through the network at once, and None means whole micro-batches. Steps count
from 1.
"""

import gc
import itertools
import math
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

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
"""The forward and backward passes of a step, on its micro-batches or on their chunks."""


class _LimitHistory:
    """The steps at which the limit has changed, or a retry has failed. They are stored in a JSON file.

    In this example, memory ran out at step 5, the retry at step 6 failed too, and the one at step 8 succeeded::

        {"5": 4, "6": 4, "8": null, "has_returned": false}

    Attributes:
        limits: step → the limit from that step on.
        has_returned: whether several processes have gone back to whole micro-batches, which they do only once.
    """

    def __init__(self, path: Path, is_new: bool) -> None:
        self.path = path
        stored = {} if is_new else read_json(self.path)
        self.has_returned = bool(stored.pop(_HAS_RETURNED, False))
        self.limits: dict[int, int | None] = {int(step): limit for step, limit in stored.items()}

    def get_limit(self, step: int) -> int | None:
        """Return the limit that applies at a step."""
        latest_change = max((first_step for first_step in self.limits if first_step <= step), default=0)
        return self.limits.get(latest_change)

    def is_retry_due(self, step: int) -> bool:
        """Return whether a step with a limit should try whole micro-batches. The interval doubles with each failure."""
        if self.get_limit(step) is None:
            return False
        num_failures = sum(limit is not None for limit in self.limits.values())
        interval = min(1 << (num_failures - 1), _MAX_RETRY_INTERVAL)  # 1, 2, 4, …
        return step >= max(self.limits) + interval

    def find_first_step(self, limit: int, current_step: int) -> int:
        """Return the first step that has used a limit, which may be the current one."""
        stored_steps = [step for step, stored_limit in self.limits.items() if stored_limit == limit]
        return min([current_step, *stored_steps])

    def set_limit(self, step: int, limit: int | None) -> None:
        """Set the limit from a step on, and drop the entries of later steps.

        Those were stored before the run was resumed from an earlier checkpoint. They no longer apply, because the run
        now takes a different course.
        """
        earlier = {first_step: earlier_limit for first_step, earlier_limit in self.limits.items() if first_step < step}
        self.limits = earlier | {step: limit}

    def write(self) -> None:
        """Write the file."""
        limits = {str(step): limit for step, limit in self.limits.items()}
        write_json(self.path, {**limits, _HAS_RETURNED: self.has_returned})


class BatchDivider:
    """Computes the gradients of a step in chunks that fit into the GPU's memory.

    Attributes:
        history: the limits of the run so far.
        backup: the buffers before the step, such as batch-norm statistics, which are restored if the step is aborted.
    """

    def __init__(self, session: Session, is_new: bool) -> None:
        self.session = session
        path = session.run.checkpoints / "divisions.json"
        if is_new and session.run.main:
            path.unlink(missing_ok=True)  # a run that failed in its first step may have left it
        self.history = _LimitHistory(path, is_new)
        self.backup = BufferBackup(module for module in (session.network, session.loss_module) if module is not None)

    @property
    def _current_step(self) -> int:
        return self.session.state.step + 1  # `state.step` counts the completed steps

    def __call__[T](self, compute: _Passes[T], micro_batches: list[Batch]) -> T:
        """Call ``compute``, the forward and backward passes, on the micro-batches or their chunks; return its result.

        Raises:
            MedvidError: a single clip does not fit, or one of several processes has run out of memory.
        """
        if self.session.accelerator.num_processes == 1:
            return self._compute_in_single_process(compute, micro_batches)
        return self._compute_in_several_processes(compute, micro_batches)

    def _compute_in_single_process[T](self, compute: _Passes[T], micro_batches: list[Batch]) -> T:
        """Repeat the step with ever smaller chunks until they fit. Only a limit that has worked is stored."""
        is_retry = self.history.is_retry_due(self._current_step)
        limit = None if is_retry else self.history.get_limit(self._current_step)
        has_run_out = False
        self.backup.save()
        while True:
            try:
                result = self._compute(compute, micro_batches, limit, undo=self.backup.restore)
                break
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                limit = _halve_limit(micro_batches, limit)
                if limit == 0:
                    raise self._build_final_error(error) from error
            has_run_out = True
            gc.collect()  # only now, because the error's traceback holds the activations
            self.session.optimizer.zero_grad()
        if is_retry or has_run_out:
            self.history.set_limit(self._current_step, limit)
            self.history.write()
        return result

    def _compute_in_several_processes[T](self, compute: _Passes[T], micro_batches: list[Batch]) -> T:
        """Compute the step once, with the stored limit. If the memory runs out, end the run."""
        limit = self.history.get_limit(self._current_step)
        # The processes return to whole micro-batches only once: if the estimate is too low, each return ends the run.
        may_return = self.session.accelerator.device.type == "cuda" and not self.history.has_returned
        try:
            if limit is not None and may_return and self.history.is_retry_due(self._current_step):
                return self._compute_and_measure(compute, micro_batches, limit)
            return self._compute(compute, micro_batches, limit)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            raise self._prepare_resuming(micro_batches, limit, error) from error

    def _compute[T](
        self,
        compute: _Passes[T],
        micro_batches: list[Batch],
        limit: int | None,
        undo: Callable[[], None] = lambda: None,
    ) -> T:
        """Compute a step in chunks of at most ``limit`` clips. ``undo`` restores the buffers if it is aborted."""
        with self.session.stop.computing(undo=undo):
            if limit is None or limit >= _count_clips(micro_batches[0]):
                return compute(micro_batches)
            chunks = [chunk for batch in micro_batches for chunk in _divide(batch, limit)]
            has_single_clips = any(_count_clips(chunk) == 1 for chunk in chunks)
            with freeze_batch_norms(self.session.network) if has_single_clips else nullcontext() as frozen:
                result = compute(chunks)
        self._note_division(limit, has_frozen_norms=bool(frozen))
        return result

    def _compute_and_measure[T](self, compute: _Passes[T], micro_batches: list[Batch], limit: int) -> T:
        """Compute a step in chunks, and let all processes agree on whether the next one can use whole micro-batches."""
        accelerator = self.session.accelerator
        results: list[T] = []  # `measure_peak_bytes` does not pass on the result of the call
        chunk_bytes = measure_peak_bytes(
            lambda: results.append(self._compute(compute, micro_batches, limit)), accelerator.device
        )
        num_chunks = math.ceil(_count_clips(micro_batches[0]) / limit)
        usable_bytes = _USABLE_MEMORY_FRACTION * measure_free_gpu_bytes(accelerator.device)
        is_short_of_memory = chunk_bytes * num_chunks > usable_bytes
        (is_any_short,) = accelerator.reduce_max([int(is_short_of_memory)])
        self.history.has_returned = not is_any_short
        self.history.set_limit(self._current_step + 1, limit if is_any_short else None)
        if self.session.run.main:
            self.history.write()
        return results[0]

    def _prepare_resuming(self, micro_batches: list[Batch], limit: int | None, error: RuntimeError) -> ResumableError:
        """Store a lower limit for all processes, and return the error that ends the run."""
        step = self._current_step
        lower_limit = _halve_limit(micro_batches, limit)
        if lower_limit == 0:
            self.history.limits.pop(step, None)  # the limits that were tried at this step have not helped
            self.history.write()
            return self._build_final_error(error)
        self.history.set_limit(step, lower_limit)
        self.history.write()  # all processes that fail in this step write the same
        remedy = (
            f"Resume with the same launcher, and every process will compute {counted(lower_limit, 'clip')} at a time."
        )
        return self._build_resumable_error(
            error, f" at step {step} in process {self.session.accelerator.process_index}", remedy
        )

    def _build_final_error(self, error: RuntimeError) -> ResumableError:
        remedy = f"If other programs use the GPU, close them and resume. Otherwise, {_SAVE_MEMORY}."
        return self._build_resumable_error(
            error, f" at step {self._current_step}, even with one clip at a time", remedy
        )

    def _build_resumable_error(self, error: RuntimeError, occasion: str, remedy: str) -> ResumableError:
        explanation = explain_gpu_error(error, occasion, remedy)
        return ResumableError(f"{explanation} To resume: {self.session.run.stored.resume_hint}")

    def _note_division(self, limit: int, has_frozen_norms: bool) -> None:
        first_step = self.history.find_first_step(limit, self._current_step)
        note = f"The GPU's memory ran out: from step {first_step} on, it computes {counted(limit, 'clip')} at a time"
        if has_frozen_norms:
            note += (
                ". Batch normalisation cannot learn from a single clip, so its statistics are frozen, which may give "
                f"a worse model. To avoid that, {_SAVE_MEMORY}"
            )
        self.session.note(f"{note}. The run returns to whole batches when they fit again.")


def _count_clips(batch: Batch) -> int:
    return len(batch["case_id"])


def _halve_limit(micro_batches: list[Batch], limit: int | None) -> int:
    """Return about half of the number of clips that has failed; 0 if that was a single clip."""
    num_clips = _count_clips(micro_batches[0])
    failed_size = min(num_clips, limit or num_clips)
    if failed_size == 1:
        return 0
    # Dividing an odd number of clips into pairs would leave a single clip, which batch normalisation cannot learn from.
    # So chunks of 3 are tried first.
    return 3 if failed_size == 4 and num_clips % 2 else math.ceil(failed_size / 2)


def _divide(batch: Batch, limit: int) -> list[Batch]:
    """Divide a batch into the fewest chunks of at most ``limit`` clips, as equal as possible. They are views of it."""
    num_clips = _count_clips(batch)
    num_chunks = math.ceil(num_clips / limit)
    bounds = [num_clips * index // num_chunks for index in range(num_chunks + 1)]
    return [select_clips(batch, slice(*pair)) for pair in itertools.pairwise(bounds)]
