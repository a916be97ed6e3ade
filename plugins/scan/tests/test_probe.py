"""A GPU whose Triton cannot compile its launcher. Only the driver is pretended; Triton's build really fails."""

import os
import shutil
import sysconfig
from types import SimpleNamespace

import pytest
import torch

triton = pytest.importorskip("triton")

from triton.backends.nvidia import driver  # noqa: E402
from triton.runtime import build  # noqa: E402

from medvid.system.devices import choose_backends  # noqa: E402
from medvid_scan import ScanError, backends, choose_backend, probe_triton  # noqa: E402

pytestmark = pytest.mark.skipif(
    torch.cuda.is_available() or backends.is_triton_interpreted(), reason="Triton has a driver"
)


@pytest.fixture
def disabled(monkeypatch, tmp_path):
    """Pretend a GPU; return a list that grows whenever PyTorch is told to do without Triton."""
    calls = []
    native = SimpleNamespace(triton=SimpleNamespace(disable=lambda: calls.append(True)))
    monkeypatch.setitem(vars(torch.backends), "python_native", native)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(driver.CudaDriver, "is_active", staticmethod(lambda: True))
    monkeypatch.setattr(driver, "library_dirs", list)
    monkeypatch.setattr(triton.runtime.driver, "_active", None, raising=False)
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    monkeypatch.delenv("CC", raising=False)
    cached = [backends.explain_unavailability, *filter(None, [getattr(build, "_find_compiler", None)])]
    for function in cached:
        function.cache_clear()
    yield calls
    for function in cached:
        function.cache_clear()


@pytest.mark.parametrize(
    ("lacking", "advice"),
    [
        ("compiler", r"a C compiler.*apt install gcc"),
        ("CC", "CC names none"),
        ("header", r"Python\.h.*python3.\d+-dev"),
    ],
)
def test_auto_falls_back_and_a_named_backend_is_refused(disabled, monkeypatch, tmp_path, lacking, advice):
    if lacking == "header":
        paths = sysconfig.get_paths
        monkeypatch.setattr(sysconfig, "get_paths", lambda **named: paths(**named) | {"include": str(tmp_path)})
    else:
        monkeypatch.setenv("CC" if lacking == "CC" else "PATH", str(tmp_path / "nothing"))
    with pytest.raises(ScanError, match=f"'triton' cannot be used here: .*{advice}"):
        choose_backend("triton", "cuda")
    choice = choose_backend("auto", "cuda")
    assert choice.name == "torch"
    assert f"not triton: {backends.explain_unavailability('triton')}" in choice.reason
    assert disabled == [True]


class Kernel:
    """Stands in for the probe's kernel."""

    def __init__(self, error=None):
        self.error = error

    def __getitem__(self, grid):
        if self.error:
            raise self.error
        return lambda number: None


def test_a_triton_that_works_is_used(disabled, monkeypatch):
    monkeypatch.setattr(probe_triton, "nothing", Kernel())
    monkeypatch.setattr(probe_triton, "describe_missing_tools", str)
    assert (choose_backend("auto", "cuda").name, disabled) == ("triton", [])


def test_any_other_failure_is_quoted(disabled, monkeypatch):
    monkeypatch.setattr(probe_triton, "nothing", Kernel(AssertionError("libcuda.so cannot found!\nPlease")))
    monkeypatch.setattr(probe_triton, "describe_missing_tools", str)
    assert (
        backends.explain_unavailability("triton")
        == "Triton cannot launch a kernel: AssertionError: libcuda.so cannot found!"
    )


def test_a_cached_launcher_does_not_vouch_for_the_others(disabled, monkeypatch, tmp_path):
    monkeypatch.setattr(probe_triton, "nothing", Kernel())
    monkeypatch.setattr(driver, "make_launcher", print, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "needs a C compiler" in backends.explain_unavailability("triton")


@pytest.mark.parametrize("compiler", [True, False])
def test_a_model_without_a_scan_needs_no_compiler_either(disabled, monkeypatch, tmp_path, compiler):
    (tmp_path / "Python.h").touch()
    monkeypatch.setitem(sysconfig.get_config_vars(), "INCLUDEPY", os.fspath(tmp_path))
    monkeypatch.setattr(shutil, "which", lambda name: name if compiler else None)
    choose_backends(torch.nn.Linear(1, 1), torch.device("cuda"))
    assert len(disabled) == (not compiler)
