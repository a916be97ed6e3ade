"""A full GPU and a broken cuDNN are told apart. The errors are simulated."""

import pytest
import torch

from medvid.system.gpu_errors import explain_gpu_error, is_out_of_memory

NO_ENGINE = RuntimeError("GET was unable to find an engine to execute this computation")


def fail_convolutions(monkeypatch, error):
    def fail(*_):
        raise error

    monkeypatch.setattr(torch.nn.Conv2d, "forward", fail)


def test_a_full_gpu_keeps_the_words_of_pytorch():
    error = torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.\nmore")
    assert explain_gpu_error(error, " at step 3", "Wait.") == (
        "The GPU's memory is full at step 3. Wait. PyTorch said: CUDA out of memory. Tried to allocate 2.00 GiB."
    )


def test_other_errors_get_no_explanation():
    assert explain_gpu_error(RuntimeError("shapes cannot be multiplied")) == ""
    assert explain_gpu_error(ValueError("out of memory.mp4 is damaged")) == ""


def test_no_engine_for_even_a_tiny_convolution_is_no_lack_of_memory(monkeypatch):
    fail_convolutions(monkeypatch, NO_ENGINE)
    explanation = explain_gpu_error(NO_ENGINE)
    assert not is_out_of_memory(NO_ENGINE)
    assert explanation.startswith("cuDNN does not work")
    assert str(NO_ENGINE) in explanation
    assert "memory" not in explanation


@pytest.mark.parametrize("has_room_for_a_tiny_one", [True, False])
def test_no_engine_for_a_large_convolution_names_both_causes(assert_mentions, monkeypatch, has_room_for_a_tiny_one):
    if not has_room_for_a_tiny_one:
        fail_convolutions(monkeypatch, torch.OutOfMemoryError("CUDA out of memory."))
    random_state = torch.get_rng_state()
    explanation = explain_gpu_error(NO_ENGINE)
    assert is_out_of_memory(NO_ENGINE)
    assert explanation.startswith("The GPU's memory is full.")
    assert_mentions(explanation, NO_ENGINE, "cuDNN is broken")
    assert torch.get_rng_state().equal(random_state)
