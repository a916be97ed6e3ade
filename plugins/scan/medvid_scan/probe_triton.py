"""Probe whether Triton can launch a kernel here. It compiles a launcher, which needs a C compiler and Python.h."""

import os
import shutil
import sys
import sysconfig
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import triton
import triton.language as tl
from triton.backends.nvidia import driver

jit: Callable[[Callable[..., Any]], Any] = triton.jit


@jit
def nothing(number: tl.tensor) -> None:
    """An empty kernel. It takes no tensors, so that no tracing mode or default device of the caller affects it."""


def explain_launch_failure() -> str | None:
    """Return why Triton cannot launch kernels, and what to install; None if it can.

    If it cannot, PyTorch's few Triton-based operations are switched to their built-in kernels.
    """
    try:
        nothing[(1,)](0)
    except Exception as error:
        reason = (
            describe_missing_tools() or f"Triton cannot launch a kernel: {type(error).__name__}: {_first_line(error)}"
        )
    else:
        # older versions compile a launcher for every kernel: that of the probe may come from another machine's cache
        reason = describe_missing_tools() if hasattr(driver, "make_launcher") and sys.platform == "linux" else ""
    if reason and (native := getattr(torch.backends, "python_native", None)) is not None:
        native.triton.disable()
    return reason or None


def describe_missing_tools() -> str:
    """Return what Triton lacks to compile its launcher, and how to get it; empty if it lacks nothing."""
    needs = []
    packages = []
    if compiler := os.environ.get("CC"):
        if not shutil.which(compiler):
            return "Triton needs a C compiler, and the variable CC names none (correct or unset it)"
    elif not (shutil.which("gcc") or shutil.which("clang")):
        needs.append("a C compiler")
        packages.append("gcc")
    scheme = sysconfig.get_default_scheme().replace("posix_local", "posix_prefix")  # where Triton looks on Debian
    if not Path(sysconfig.get_paths(scheme=scheme)["include"], "Python.h").is_file():
        needs.append("Python's header Python.h")
        packages.append(f"python{sysconfig.get_python_version()}-dev")
    if not needs:
        return ""
    install_hint = f" (on Debian or Ubuntu: sudo apt install {' '.join(packages)})" if sys.platform == "linux" else ""
    return f"Triton needs {' and '.join(needs)}{install_hint}"


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0]
