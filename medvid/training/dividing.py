"""Fit the micro-batches of a step to the GPU's memory.

If the memory runs out, a single process repeats the step in smaller parts. Several processes cannot, because the others
may already be exchanging gradients: the run ends, and all of them use the smaller parts once it is resumed.

A division changes what dropout and batch normalisation do. So the run stores the step at which each one began, and
repeats it there if it resumes from an earlier checkpoint.

The pass of a teacher is not divided.
"""

import gc
import itertools
import math
from collections.abc import Callable
from contextlib import nullcontext

from medvid.fitting.session import Session
from medvid.formatting import counted
from medvid.own.probing import quote_error
from medvid.system.speaker import ResumableError
from medvid_core.cases import Batch
from medvid_core.data.batches import select_clips
from medvid_core.errors import is_out_of_memory
from medvid_core.io.json import read_json, write_json
from medvid_core.training.step import freeze_batch_norms

_SAVE_MEMORY = "start a new run with train.checkpointing=true, a smaller clip.size or fewer clip.frames"


class BatchDivider:
    """Computes the gradients of a step in parts that fit into the memory.

    Attributes:
        limits: the number of a step → the most clips that pass through the network at once from that step on.
    """

    def __init__(self, session: Session, is_new: bool) -> None:
        self.session, self.path = session, session.run.checkpoints / "divisions.json"
        if is_new and session.run.main:
            self.path.unlink(missing_ok=True)  # a run that failed in its first step may have left it
        self.limits: dict[str, int] = {} if is_new else read_json(self.path)
        self.can_repeat = session.accelerator.num_processes == 1

    def __call__[T](self, compute: Callable[[list[Batch]], T], micro_batches: list[Batch]) -> T:
        """Return what ``compute`` makes of the parts.

        Raises:
            MedvidError: a single clip does not fit, or one of several processes has run out of memory.
        """
        session, clips = self.session, len(micro_batches[0]["case_id"])
        limit = min([clips, *(most for step, most in self.limits.items() if int(step) <= session.state.step + 1)])
        modules = [each for each in (session.network, session.loss_module) if each is not None and self.can_repeat]
        before = [{name: buffer.clone() for name, buffer in each.named_buffers()} for each in modules]

        def restore_buffers() -> None:
            for module, buffers in zip(modules, before, strict=True):
                for name, values in buffers.items():
                    module.get_buffer(name).data = values

        try:
            with session.stop.computing(undo=restore_buffers):
                if limit == clips:
                    return compute(micro_batches)
                return self._compute_in_parts(compute, micro_batches, limit)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            self._lower_limit(clips, limit, error)
        gc.collect()  # only now, because the error's traceback holds the activations
        session.optimizer.zero_grad()
        return self(compute, micro_batches)

    def _compute_in_parts[T](self, compute: Callable[[list[Batch]], T], micro_batches: list[Batch], limit: int) -> T:
        parts = [part for batch in micro_batches for part in _divide(batch, limit)]
        has_single_clips = any(len(part["case_id"]) == 1 for part in parts)
        with freeze_batch_norms(self.session.network) if has_single_clips else nullcontext() as frozen:
            result = compute(parts)
        first_step = min(int(step) for step, most in self.limits.items() if most == limit)
        note = f"the GPU's memory ran out: from step {first_step} on, it computes {counted(limit, 'clip')} at a time"
        if frozen:
            note += (
                ". Batch normalisation cannot learn from a single clip, so its statistics are frozen, which may give "
                f"a worse model. To avoid that, {_SAVE_MEMORY}"
            )
        self.session.note(note)
        return result

    def _lower_limit(self, clips: int, limit: int, error: RuntimeError) -> None:
        """Store a limit of about half of what has failed, and end the run if the step cannot be repeated."""
        step = self.session.state.step + 1
        problem = f"The GPU's memory is full at step {step}"
        resume = self.session.run.stored.resume_command
        if limit == 1:
            raise ResumableError(
                f"{problem}, even with one clip at a time. If other programs use the GPU, close them and resume "
                f"({resume}). Otherwise, {_SAVE_MEMORY}. PyTorch said: {quote_error(error)}."
            )
        lower = 3 if limit == 4 and clips % 2 else math.ceil(limit / 2)  # pairs would leave a single clip over
        self.limits[str(step)] = lower
        write_json(self.path, self.limits)  # all processes that fail in this step write the same
        if not self.can_repeat:
            raise ResumableError(
                f"{problem} in process {self.session.accelerator.process_index}. Resume with the same launcher, and "
                f"every process will compute {counted(lower, 'clip')} at a time: {resume}"
            )


def _divide(batch: Batch, limit: int) -> list[Batch]:
    """Return the fewest parts of at most ``limit`` clips, as equal as possible. They share the batch's memory."""
    clips = len(batch["case_id"])
    count = math.ceil(clips / limit)
    bounds = [clips * number // count for number in range(count + 1)]
    return [select_clips(batch, slice(*pair)) for pair in itertools.pairwise(bounds)]
