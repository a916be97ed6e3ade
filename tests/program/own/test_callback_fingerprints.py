"""An edited callback gives no old number, and an unchanged one trains nothing."""

import json
import time
from functools import partial

import pytest

import medvid
from medvid.own import callback_fingerprints
from medvid.own.callback_fingerprints import describe_changed_callbacks, fingerprint_callbacks
from medvid.own.callbacks import register_callbacks
from medvid_core import hookimpl

SCRIPT = """
FACTOR = 2.0
weights = {"edge": 1.0}
start = time.time()

def raise_weight(step, every=3):
    '''Every few steps.'''
    if step % every == 0:
        weights["edge"] *= FACTOR
    elapsed = time.time() - start

class Counter:
    limit = 7

    def __init__(self, stride):
        self.size, self.steps = stride, []

    @hookimpl
    def medvid_step_ended(self, step):
        self.steps.append(min(self.limit, step * self.size))

def scale(step, by):
    weights["edge"] = step * by

callbacks = [raise_weight, Counter(4), partial(scale, by=0.5)]
"""


@pytest.fixture(autouse=True)
def _new_program(monkeypatch):
    monkeypatch.setattr(callback_fingerprints, "_mutable_state_names", set())


def run_script(old="", new=""):
    assert old in SCRIPT
    variables = {"time": time, "partial": partial, "hookimpl": hookimpl}
    exec(SCRIPT.replace(old, new), variables)
    return variables["callbacks"]


def record(callbacks, **entries):
    with register_callbacks(callbacks):
        return json.loads(json.dumps({"callbacks": fingerprint_callbacks(), **entries}))


def describe_change(recorded, callbacks, is_resumed=False):
    with register_callbacks(callbacks):
        return describe_changed_callbacks(recorded, is_resumed)


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        ("FACTOR = 2.0", "FACTOR = 3.0", "another value of FACTOR in the callback raise_weight"),
        ("every=3", "every=4", "another value of every"),
        ("Counter(4)", "Counter(5)", "another value of size in the callback Counter"),
        ("limit = 7", "limit = 8", "another value of limit"),
        ("by=0.5", "by=0.6", "another value of by in the callback scale"),
        ("*= FACTOR", "/= FACTOR", "other code for the callback raise_weight"),
        ("== 0", "== 1", "other code for the callback raise_weight"),
        ("min(", "max(", "other code for the callback Counter"),
        ("[raise_weight, ", "[", "but this call has the callbacks [Counter, scale]"),
        ("by=0.5)]", "by=0.5), lambda: None]", "scale, <lambda>]"),
    ],
)
def test_an_edit_is_named(old, new, text):
    assert text in describe_change(record(run_script()), run_script(old, new))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("", ""),
        ("FACTOR = 2.0", "UNUSED = 1  # a comment\n\nFACTOR = 2.0"),
        ("Every few steps.", "Another text."),
        ("step * by", "(\n        step\n        * by\n    )"),
        ("elapsed", "seconds"),
    ],
)
def test_a_new_layout_or_a_later_start_is_no_edit(old, new):
    assert not describe_change(record(run_script()), run_script(old, new))


def test_what_a_callback_has_collected_is_no_edit():
    raise_weight, counter, _ = callbacks = run_script()
    recorded = record(callbacks)
    with register_callbacks(callbacks):
        raise_weight(3)
        counter.medvid_step_ended(1)
    assert not describe_change(recorded, callbacks)


def test_a_resumed_run_may_do_without_callbacks_that_only_observe():
    class Method:
        @hookimpl
        def medvid_method(self, session):
            return None

    edited = run_script("every=3", "every=4")
    with_own_code = record(run_script(), fingerprints={"loss": "any"})
    assert not describe_change(with_own_code, [], is_resumed=True)
    assert "every" in describe_change(with_own_code, edited, is_resumed=True)
    assert not describe_change(record(run_script()), edited, is_resumed=True)
    assert "no callbacks" in describe_change(record([Method()]), [], is_resumed=True)
    assert not describe_change({}, edited)


@pytest.mark.slow
def test_folds_are_kept_only_for_the_same_callbacks(vtus, tmp_path):
    data = vtus(cases=[("Train", name) for name in "abcd"])
    settings = ["preset=tiny", "train.max_steps=1", "train.workers=0", "evaluate.overlays=0"]

    def cross_validate(callbacks):
        return medvid.cross_validate("unet", data, settings, folds=2, out=tmp_path / "cv", callbacks=callbacks)

    callbacks = run_script()
    cross_validate(callbacks)
    assert callbacks[1].steps
    for same in (callbacks, run_script()):
        assert "reusing  2 of 2 runs" in cross_validate(same).printed
    for other, text in [(run_script("Counter(4)", "Counter(5)"), "another value of size"), ([], "has no callbacks")]:
        with pytest.raises(medvid.ConfigError, match=text):
            cross_validate(other)
