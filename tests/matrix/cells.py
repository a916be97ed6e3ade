"""Train a cell of the matrix for one step, or follow the advice of its refusal."""

import fnmatch
import math
import re
import shutil
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from medvid.evaluation.metric_choice import build_metrics
from medvid.run import train
from medvid.training import finish, setup
from medvid.training.request import TrainingRequest
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec, PreprocessorSpec
from medvid_core.tasks import get_task

from .design import METRICS
from .samples import merge_words

QUICK = (
    "preset=tiny",
    "train.max_steps=1",
    "train.workers=0",
    "evaluate.overlays=0",
    "split.val=0.25",
    "split.test=0.25",
)

REFUSALS = (ConfigError, DataError)
MOST_REASONS = 4

_CHOICE = re.compile(r"--model [\w/-]+|(?<![\w.])[a-z_.]+=(?:\[[^\]…]+\]|[\w/-]+(?:\.[\w/-]+)*)")


class Request(NamedTuple):
    model: str
    words: tuple[str, ...]

    def change(self, choice):
        """Return the request with further words of the command line."""
        models = [word.removeprefix("--model ") for word in choice if word.startswith("--model ")]
        words = merge_words(*self.words, *(word for word in choice if "=" in word))
        return Request(models[0] if models else self.model, words)


def list_choices(message):
    """Return the alternatives that a message names, each as words of the command line; of several lines, the last."""
    clauses = re.split(r"\. |\bor\b", message.splitlines()[-1])
    return [choice for clause in clauses if (choice := _CHOICE.findall(clause))]


def list_offline_settings(model):
    """Return the settings with which a model's preprocessor needs no published weights."""
    name = registry().get(ModelSpec, model).recipe.get("preprocess")
    trial = registry().get(PreprocessorSpec, name).trial if name else {}
    return [f"preprocess.{key}={value}" for key, value in trial.items()]


class Runner:
    """Trains requests, each once, and checks their runs."""

    def __init__(self, samples, home):
        self.samples = samples
        self.home = home
        self.trained = set()

    def try_cell(self, cell):
        """Train a cell or, if it is refused, what the refusal advises. Return the refusals."""
        words, outputs = self.samples.select(cell.dataset, cell.task)
        metrics = ("auto", *choose_metrics(outputs)) if cell.is_full else get_task(cell.task).metrics[:1]
        request = Request(cell.model, (*words, f"loss={cell.loss}", f"metrics=[{','.join(metrics)}]"))
        with nullcontext() if cell.is_full else mock.patch.object(finish.report, "show_scored"):
            return self.follow_advice(request)

    def follow_advice(self, request, earlier=()):
        """Return the refusals on the way to a run. A choice must remove its reason, but a cell may have several.

        Raises the first refusal if none of its choices leads to a run.
        """
        try:
            self.train(request)
        except REFUSALS as refusal:
            if str(refusal) in earlier or len(earlier) == MOST_REASONS:
                raise
            for choice in list_choices(str(refusal)):
                with suppress(*REFUSALS):
                    return self.follow_advice(request.change(choice), (*earlier, str(refusal)))
            raise
        return earlier

    def train(self, request):
        if request in self.trained:
            return
        offline = list_offline_settings(request.model)
        words = merge_words(*QUICK, f"cache={self.home / 'cache'}", *offline, *request.words)
        try:
            train_and_check(request.model, words, self.home / "run")
        finally:
            shutil.rmtree(self.home / "run", ignore_errors=True)
        self.trained.add(request)


def choose_metrics(outputs):
    """Return the metrics that take these outputs. All others must advise these, or to be left out."""
    accepted = []
    refusals = []
    for name in METRICS:
        try:
            build_metrics([name], outputs)
        except ConfigError as refusal:
            refusals.append(str(refusal))
        else:
            accepted.append(name)
    for message in refusals:
        named = re.search(r"metrics=\[?([\w,-]+)", message)
        assert set(named[1].split(",")) <= {"auto", *accepted} if named else "leave out" in message, message
    return accepted


def train_and_check(model, words, out):
    """Train, and check the loss, the gradients of the first step and the metrics."""
    gradients = {}
    sessions = []
    assemble = setup.assemble_session

    def assemble_and_watch(*arguments):
        session = assemble(*arguments)
        sessions.append(session)
        session.optimizer.register_step_pre_hook(lambda *_: gradients.update(measure_gradients(session)))
        return session

    with mock.patch.object(setup, "assemble_session", assemble_and_watch):
        weights = Path("random") if "preset=auto" in words else None  # a plan would download some
        run = StoredRun(train(TrainingRequest(model=model, settings=words, weights=weights, out=out)))
    (step,) = (line for line in run.log if line["kind"] == "train")
    assert math.isfinite(step["loss"]), step
    unreached = [name for name, norm in gradients.items() if norm is None]
    assert not unreached, f"the loss does not reach {unreached}"
    assert 0 < sum(gradients.values()) < math.inf, gradients
    scored = {name.partition("/")[0] for name in run.record["results"]}
    for name in set(sessions[-1].config.metrics) - {"auto"} - scored:
        assert any(note.startswith(f"{name} ") for note in run.notes), f"{name} is missing without a word"


def measure_gradients(session):
    """Return the norm of the gradient, or None, of each parameter that should have one."""
    return {
        name: None if weight.grad is None else weight.grad.norm().item()
        for name, weight in session.network.named_parameters()
        if weight.requires_grad
        and not any(fnmatch.fnmatch(name, pattern) for pattern in session.info.spec.unused_parameters)
    }
