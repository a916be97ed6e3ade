"""Every thread computes on the chosen card. CUDA's setting of each thread is simulated."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch
from accelerate.state import PartialState

import medvid
from medvid.system import devices
from medvid.system.background.jobs import Worker
from medvid.system.device_scope import on_device
from medvid.system.isolation import isolate_global_state
from medvid_annotate import tracking
from medvid_deploy.serve.limits import Limits
from medvid_deploy.serve.service import InferenceService

SECOND_CARD = torch.device("cuda", 1)


@pytest.fixture
def two_cards(monkeypatch):
    thread = threading.local()

    @contextmanager
    def on_card(device):
        before, thread.card = torch.cuda.current_device(), device.index
        yield
        thread.card = before

    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: getattr(thread, "card", 0))
    monkeypatch.setattr(torch.cuda, "set_device", lambda card: setattr(thread, "card", card))
    monkeypatch.setattr(torch.cuda, "device", on_card)


def find_card_within(context):
    def enter():
        with context:
            return torch.cuda.current_device()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(enter).result()


@pytest.mark.usefixtures("two_cards")
def test_a_worker_takes_the_card_of_the_thread_that_gives_it_a_job():
    torch.cuda.set_device(1)
    with Worker("test") as worker:
        assert worker.submit(torch.cuda.current_device).result() == 1


@pytest.mark.usefixtures("two_cards")
def test_the_device_of_a_process_has_a_number(monkeypatch):
    monkeypatch.setattr(devices, "require_device", lambda _: None)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)  # no random numbers of cards need to be kept
    monkeypatch.setattr(PartialState, "default_device", torch.device("cuda"))
    with isolate_global_state():
        for number in (1, 0):
            with on_device(f"cuda:{number}"):
                assert devices.create_accelerator().device == torch.device("cuda", number)


@pytest.mark.usefixtures("tiny_run", "two_cards")
def test_the_threads_of_serve_take_the_card_of_the_model(tiny_run, tmp_path):
    trial = InferenceService(medvid.Predictor.load(tiny_run).model, tmp_path, Limits())
    trial.predictor = SimpleNamespace(device=SECOND_CARD)
    assert find_card_within(trial.acquire_model(threading.Event())) == 1


@pytest.mark.usefixtures("two_cards")
def test_the_threads_of_annotate_take_the_card_of_the_model():
    model = torch.nn.Module()
    model.parameters = lambda: iter([SimpleNamespace(device=SECOND_CARD)])
    assert find_card_within(tracking._lock_network(model)) == 1
