"""Run commands of medvid-run on the CUDA stand-in, and print what was seen as one line of JSON.

``python on_cuda.py COMMAND…``, with the words of each command as one argument. With ``--steps-only`` first, a
training ends after its steps.
"""

import contextlib
import io
import json
import re
import shlex
import sys
import time
import traceback

import accelerate  # noqa: F401  (libraries ask the driver when they are imported, if they believe in a GPU)
import monai.metrics  # noqa: F401
import standin
import timm  # noqa: F401
import torchvision.transforms.v2  # noqa: F401

from medvid.cli.main import main
from medvid.training import finish
from medvid_core.training import counting, feeder, loop, step

CAPTURING = re.compile(r"training/replay/|graphs\.py")


class Observer:
    """Notes, for each turn of the training loop, where the host waited: in loading, in the step, and in logging."""

    def __init__(self, patch):
        self.steps, self.in_steps, self.elsewhere, self.summed_on = [], set(), set(), set()
        self.validations = []
        self._count_calls(patch, loop, "validate", self.validations)
        self._wrap(patch, feeder.BatchFeeder, "load_next_step", before=self._begin)
        self._wrap(patch, loop._StepScheduler, "finish_step", after=self._end)
        # several processes hand these numbers to NCCL
        for module in (counting, step):
            self._wrap(
                patch, module, "sum_over_processes", before=lambda _, numbers: self.summed_on.add(numbers.device.type)
            )

    @staticmethod
    def _wrap(patch, owner, name, before=None, after=None):
        function = getattr(owner, name)

        def wrapped(*given):
            if before:
                before(*given)
            found = function(*given)
            if after:
                after()
            return found

        setattr(owner, name, wrapped)
        patch.callback(setattr, owner, name, function)

    @staticmethod
    def _count_calls(patch, owner, name, calls):
        function = getattr(owner, name)

        def counted(*args, **kwargs):
            with standin.counting() as counts:
                calls.append(vars(counts))
                return function(*args, **kwargs)

        setattr(owner, name, counted)
        patch.callback(setattr, owner, name, function)

    def _begin(self, *_):
        self.elsewhere |= standin.PRODUCTS
        self._waits_before = standin.WAITS.copy()
        standin.PRODUCTS.clear()

    def _end(self):
        waits = standin.WAITS - self._waits_before
        # the one attempt to capture a graph times and compares its calls
        self.steps.append({where: count for where, count in waits.items() if not CAPTURING.search(where)})
        self.in_steps |= standin.PRODUCTS
        standin.PRODUCTS.clear()


def run(command):
    """Run a command; return its error, if any, and what was seen."""
    said, error, began = io.StringIO(), "", time.process_time()
    standin.PRODUCTS.clear()
    with contextlib.ExitStack() as patch, contextlib.redirect_stdout(said), contextlib.redirect_stderr(said):
        seen = Observer(patch)
        counts = patch.enter_context(standin.counting())
        try:
            main(shlex.split(command))
        except Exception, SystemExit:
            error = traceback.format_exc()
    return {
        "error": error,
        "said": said.getvalue(),
        "waits": seen.steps,
        "counts": vars(counts),
        "validations": seen.validations,
        "in_steps": sorted(seen.in_steps),
        "elsewhere": sorted(seen.elsewhere | standin.PRODUCTS),
        "summed_on": sorted(seen.summed_on),
        "cpu_s": round(time.process_time() - began, 1),
    }


if __name__ == "__main__":
    commands = sys.argv[1:]
    if commands[0] == "--steps-only":
        del commands[0]
        finish.load_best_weights = finish.choose_scored_cases = lambda *_: None
        finish.fit_after_training = finish.evaluate = finish.write_report = loop.validate = lambda *_: None
    with standin.cuda():
        print(json.dumps([run(command) for command in commands]))
