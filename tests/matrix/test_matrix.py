"""Any model, data set, loss and metric compose: a cell trains, or is refused with a choice that does."""

import functools
import itertools
import random

import pytest

import medvid
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec

from .cells import QUICK, Runner
from .design import DATASETS, LOSSES, METRICS, MODELS, cover_pairs
from .samples import Samples

CONDITIONAL = {
    *("normal-only", "structure"),  # need a score that is an error, and a clip's middle frame
    *("normal-videos", "studies"),  # have no abnormal video, and need their views named
    *("two-stream", "cnn-lstm", "attention-branch", "cross-attention"),  # look for a walking person
}
"""The components that may refuse a partner with their task. All other cells whose loss fits must train as they are."""

FAST_CELLS = 8
SLOW_CELLS = 35

list_design = functools.cache(cover_pairs)


@pytest.fixture(scope="module")
def runner(tmp_path_factory):
    return Runner(Samples(tmp_path_factory.mktemp("samples")), tmp_path_factory.mktemp("matrix"))


def try_cells(cells, runner, subtests):
    for cell in cells:
        with subtests.test(str(cell)):
            refusals = runner.try_cell(cell)
            if not cell.fits:
                assert any(refusal.startswith(f"Loss {cell.loss!r} does ") for refusal in refusals), refusals
            elif not CONDITIONAL.intersection(cell):
                assert not refusals


def shuffle_design():
    return random.Random(0).sample(list_design(), len(list_design()))


def test_every_pair_of_components_meets():
    """Components that share a task meet on such a task. A loss or metric of other tasks is offered, and refused."""
    installed = {"model": MODELS, "dataset": DATASETS, "loss": LOSSES, "metric": METRICS}
    offered = set()
    fitting = set()
    for cell in list_design():
        members = [("model", cell.model), ("dataset", cell.dataset), ("loss", cell.loss)]
        metrics = [("metric", name) for name in METRICS if cell.is_full]
        for pair in (*itertools.combinations(members, 2), *itertools.product(members, metrics)):
            offered.add(pair)
            if cell.fits and all(cell.task in installed[kind][name] for kind, name in pair):
                fitting.add(pair)
    for kinds in itertools.combinations(installed, 2):
        for pair in itertools.product(*([(kind, name) for name in installed[kind]] for kind in kinds)):
            if set.intersection(*(set(installed[kind][name]) for kind, name in pair)):
                assert pair in fitting
            elif kinds != ("model", "dataset"):
                assert pair in offered


def test_a_small_sample(runner, subtests):
    """Full cells take seconds, and so do the wrappers of large published networks."""
    large = {name for name in MODELS if registry().get(ModelSpec, name).needs_weights}
    cheap = [cell for cell in shuffle_design() if not cell.is_full and cell.model not in large]
    try_cells(cheap[:FAST_CELLS], runner, subtests)


@pytest.mark.slow
def test_a_larger_sample(runner, subtests):
    try_cells(shuffle_design()[-SLOW_CELLS:], runner, subtests)


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.parametrize("model", MODELS)
def test_all_pairs(model, runner, subtests):
    try_cells([cell for cell in list_design() if cell.model == model], runner, subtests)


@pytest.mark.slow
def test_a_metric_without_anything_to_measure_is_named(runner, tmp_path):
    """These cases have no earlier visit. Of the usual metrics, which nobody has asked for, nothing is said."""
    words, _ = runner.samples.select("camus", "regression")
    run = medvid.train("cnn", None, [*QUICK, *words, "metrics=[auto,c-index]"], out=tmp_path / "run")
    for scored in (run, medvid.evaluate(run)):
        (note,) = (note for note in scored.notes if "is not reported" in note)
        assert "c-index is not reported" in note
    assert "Concordance of" in note
