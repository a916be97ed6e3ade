"""The time left, by a clock that the test winds: what is done once is not extrapolated."""

import re
import time

import pytest

from medvid.system.clocks import TimeLeft, time_cache_filling
from medvid.system.progress import Progress
from medvid_standard.phantoms.cache import cache_rendering


@pytest.fixture
def wait(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    return lambda seconds: now.append(now.pop() + seconds)


def seconds_of(text):
    number, unit = re.search(r"about ([\d.]+) (s|min|h) left", text).groups()
    return float(number) * {"s": 1, "min": 60, "h": 3600}[unit]


def simulate(wait, step_s, filling_s=lambda step: 0, validation_s=None, steps=200, per_epoch=20, done=0):
    """Return step → the estimate, and the seconds that really followed."""
    left, said = TimeLeft(steps, done, per_epoch, per_epoch if validation_s else 0), {}
    for step in range(done + 1, steps + 1):
        with time_cache_filling(), time_cache_filling():
            wait(filling_s(step))
        wait(step_s(step))
        left.record_step(step)
        said[step] = left.format_estimate(), time.monotonic()
        if validation_s and step % per_epoch == 0:
            with left.validation():
                validation_s(step)
    return {step: (text, time.monotonic() - then) for step, (text, then) in said.items() if text}


def assert_close(said, within):
    assert len(said) > 100
    for step, (text, true) in said.items():
        rounding = 30 if " min " in text else 1
        assert abs(seconds_of(text) - true) <= within * true + rounding, (step, text, true)


@pytest.mark.parametrize("done", [0, 50])
def test_compiling_is_not_extrapolated(wait, done):
    said = simulate(wait, lambda step: {done + 1: 11, done + 2: 3}.get(step, 0.4), done=done)
    assert min(said) == done + 6
    assert_close(said, 0)


@pytest.mark.parametrize("done", [0, 40])
def test_a_cache_fills_in_the_first_epoch_only(wait, done):
    said = simulate(wait, lambda step: 0.1, lambda step: 3 if step <= done + 20 else 0, done=done)
    assert_close(said, 0)


def test_a_cache_that_never_stops_filling_counts_from_the_second_epoch(wait):
    said = simulate(wait, lambda step: 0.1, lambda step: 2)
    assert_close({step: each for step, each in said.items() if step > 25}, 0.02)


def test_a_cache_that_fills_ever_more_slowly(wait):
    said = simulate(wait, lambda step: 0.5, lambda step: 4 * 0.5 ** ((step - 1) // 20))
    assert_close({step: each for step, each in said.items() if step > 25}, 0.1)


def test_steps_that_come_in_bursts_count_with_their_mean(wait):
    """Four loading processes deliver their batches together."""
    said = simulate(wait, lambda step: 4 if step % 4 == 0 else 0.01)
    assert_close({step: each for step, each in said.items() if 30 < step < 180}, 0.25)


def test_validation_is_counted_without_its_warm_up(wait):
    def validate(step):
        with time_cache_filling():
            wait(60 if step == 20 else 0)
        wait(30 if step == 20 else 5)

    said = simulate(wait, lambda step: 0.2, validation_s=validate)
    assert said[25][0] == "about 35 s left, plus validation"
    assert_close({step: each for step, each in said.items() if step > 40 and step % 20}, 0)


def test_drawing_a_phantom_fills_a_cache(wait):
    import numpy as np

    @cache_rendering
    def draw(number):
        wait(5)
        return np.zeros(1)

    left = TimeLeft(100, 0, 10)
    for step in range(1, 7):
        draw(step)
        wait(0.5)
        left.record_step(step)
    assert left.format_estimate() == "about 67 s left"


def test_lines_and_bar_say_nothing_until_they_know(wait, capsys):
    progress = Progress()
    progress.start_training(300, 0, 300, 0)
    for step in range(1, 21):
        wait(7.5 if step == 1 else 0.3)
        progress.show_step(step, 1.0)
    assert capsys.readouterr().err.splitlines() == [
        "training: step 1 of 300, loss 1.0000",
        "training: step 18 of 300, loss 1.0000, about 85 s left",
    ]
    progress.console.width = 200
    assert "about 84 s left" in "".join(segment.text for segment in progress.console.render(progress._bars))
