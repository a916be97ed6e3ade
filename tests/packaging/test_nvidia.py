"""An NVIDIA card that PyTorch cannot use is explained. nvidia-smi and the PCI bus are mocks."""

import sys

import pytest
import torch
import torch._dynamo  # notes the functions of torch as it is imported, which must not be the mocks

from medvid.system import devices, nvidia
from medvid_scan import doctor

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the mock of nvidia-smi is a shell script")
ARCHITECTURES = {"13.2": "sm_75 sm_80 sm_86 sm_90 sm_100 sm_120 compute_120", "12.6": "sm_50 sm_60 sm_70 sm_80 sm_90"}


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """``cards`` are lines of nvidia-smi; ``found`` is the capability of the card that PyTorch calls available."""

    def make(*cards, cuda="13.2", found=None, script=None):
        program = tmp_path / "nvidia-smi"
        program.write_text("#!/bin/sh\n" + (script or "\n".join(f"echo '{card}'" for card in cards)))
        program.chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
        for name in ("CUDA_VISIBLE_DEVICES", "MEDVID_DEVICE", "ACCELERATE_USE_CPU"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
        monkeypatch.setattr(nvidia, "PCI_DEVICES", tmp_path / "pci")
        monkeypatch.setattr(torch.version, "cuda", cuda)
        monkeypatch.setattr(torch._C, "_cuda_getArchFlags", lambda: ARCHITECTURES[cuda], raising=False)
        monkeypatch.setattr(torch.cuda, "is_available", lambda: found is not None)
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda index: found)

    return make


@pytest.mark.parametrize(
    ("card", "cuda", "found", "reason", "remedy"),
    [
        ("RTX 4070, 581.57, 8.9", None, None, "built without CUDA", "--torch-backend cu130"),
        ("GTX 1080, 581.57, 6.1", None, None, "built without CUDA", "--torch-backend cu126"),
        ("GTX 1080, 580.65.06, 6.1", "13.2", (6, 1), "no kernels for compute capability 6.1", "--torch-backend cu126"),
        ("V100, 535.104.05, 7.0", "13.2", None, "no kernels for compute capability 7.0", "--torch-backend cu126"),
        ("A100, 550.54.15, 8.0", "13.2", None, "needs driver 580 or later, not 550", "--torch-backend cu126"),
        ("A100, 515.65.01, 8.0", "13.2", None, "needs driver 580 or later, not 515", "First install driver 580"),
        ("RTX 5090, 570.86.16, 12.0", "13.2", None, "needs driver 580 or later, not 570", "First install driver 580"),
        ("RTX 5090, 580.65.06, 12.0", "12.6", (12, 0), "no kernels for compute capability 12.0", "backend cu130"),
        ("GT 710, 525.60.13, 3.5", "13.2", None, "no build of PyTorch", "compute capability 3.5"),
        ("A100, 580.65.06, 8.0", "13.2", None, "CUDA does not start", "CUDA_VISIBLE_DEVICES"),
    ],
)
def test_the_reason_and_the_remedy(machine, card, cuda, found, reason, remedy):
    machine(card, cuda=cuda, found=found)
    text = nvidia.explain_unusable_gpu()
    assert not nvidia.is_cuda_usable()
    assert text.startswith(f"{card.partition(',')[0]} is not used: ")
    assert reason in text
    assert remedy in text


def test_the_remedy_takes_a_pytorch_with_which_monai_works(machine):
    machine("RTX 4070, 581.57, 8.9", cuda=None)
    assert nvidia.explain_unusable_gpu().endswith('"torch<2.16" torchvision')


def test_without_monai_the_remedy_takes_the_newest_pytorch(machine, monkeypatch):
    machine("RTX 4070, 581.57, 8.9", cuda=None)
    monkeypatch.setitem(sys.modules, "monai", None)
    assert nvidia.explain_unusable_gpu().endswith("torchvision torch torchvision")


def test_the_newest_of_several_cards_counts(machine):
    machine("GTX 1080, 581.57, 6.1", "RTX 4070, 581.57, 8.9", cuda=None)
    assert nvidia.explain_unusable_gpu().startswith("RTX 4070 is not used")


def test_a_driver_that_cannot_report_the_capability(assert_mentions, machine):
    machine(script='case "$1" in *compute_cap) exit 2;; *) echo "Tesla P40, 470.256.02";; esac')
    assert_mentions(nvidia.explain_unusable_gpu(), "Tesla P40", "470", "too old", "580")


def test_a_card_without_a_driver_is_found_on_the_bus(machine):
    machine(script="exit 9")
    assert nvidia.explain_unusable_gpu() == ""
    (device := nvidia.PCI_DEVICES / "0000:01:00.0").mkdir(parents=True)
    (device / "vendor").write_text("0x10de\n")
    (device / "class").write_text("0x030200\n")
    assert "its driver does not answer" in nvidia.explain_unusable_gpu()


@pytest.mark.parametrize("found", [(7, 5), (8, 9), (13, 0)])
def test_nothing_is_said_of_a_card_that_works(machine, found):
    machine("A card, 580.65.06, 8.9", found=found)
    assert nvidia.is_cuda_usable()
    assert nvidia.explain_unusable_gpu() == ""


def test_nothing_is_said_of_a_card_hidden_on_purpose(machine, monkeypatch):
    machine("A100, 550.54.15, 8.0")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert nvidia.explain_unusable_gpu() == ""


def test_a_card_without_kernels_is_left_alone_or_refused(machine, monkeypatch, refused):
    machine("GTX 1080, 580.65.06, 6.1", found=(6, 1))
    monkeypatch.setattr(devices, "Accelerator", lambda cpu, mixed_precision: cpu)
    assert devices.create_accelerator() is True
    assert "--torch-backend cu126" in refused("--model", "unet", "--device", "cuda")


def test_the_header_and_doctor_say_it(machine, medvid, monkeypatch, capsys, tmp_path):
    machine("A100, 550.54.15, 8.0")
    warning = "warning  A100 is not used: this PyTorch needs driver 580 or later, not 550."
    tiny = ("preset=tiny", "dataset.cases=4", "dataset.frames=2", "dataset.size=[32,32]", "evaluate.overlays=0")
    medvid("--model", "unet", *tiny, "train.max_steps=1", "--out", tmp_path / "run")
    assert warning in "".join(capsys.readouterr())
    monkeypatch.setattr(doctor, "list_backend_device_pairs", list)
    medvid("doctor")
    assert warning in capsys.readouterr().out
    monkeypatch.setenv("MEDVID_DEVICE", "cpu")
    assert nvidia.format_gpu_warning(torch.device("cpu")) == []
