"""Python processes that start at once: they are forked from a server that has imported the large libraries.

A new interpreter spends about 15 s on importing them. The server holds no module of medvid, so a child imports these
itself, with its own environment. Use `subprocess` to test what a process imports, or how a launcher starts and ends it.
Tests get this module as the fixture ``forked``.
"""

import atexit
import faulthandler
import gc
import multiprocessing
import multiprocessing.connection
import os
import runpy
import subprocess
import sys
import tempfile
import types
from pathlib import Path

import numpy as np
import torch

LIBRARIES = ("torch", "torchvision", "accelerate", "timm", "av", "numba", "matplotlib.figure")
PATIENCE_S = 900

KILLED_AT_STEP_TWO = """
import os, sys
from medvid.cli.main import main
from medvid_core.training.trainer import Trainer

def save(session, write=Trainer.save):
    write(session)
    session.accelerator.wait_for_everyone()
    if session.state.step == 2:
        os._exit(9)

Trainer.save = save
main(sys.argv[1:])
"""
"""A script that runs medvid-run, and dies after the checkpoint of the second step."""


def _context():
    if sys.platform != "linux" or torch.cuda.is_available():  # neither CUDA nor Apple's libraries survive a fork
        return multiprocessing.get_context("spawn")
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(list(LIBRARIES))
    return context


class Child:
    """``python WORDS``, with the methods of `subprocess.Popen`; ``env`` is added to the environment."""

    def __init__(self, *words, cwd=None, env=None):
        self.words, self.folder = [str(word) for word in words], tempfile.TemporaryDirectory(prefix="medvid-child-")
        self.files = [Path(self.folder.name, name) for name in ("out", "err")]
        for file in self.files:
            file.touch()
        job = (self.words, os.path.abspath(cwd or "."), {**os.environ, **(env or {})}, self.files)
        self.process = CONTEXT.Process(target=runpy.run_path, args=(__file__, {"JOB": job}), name="MainProcess")
        self.process.start()
        self.pid = self.process.pid

    @property
    def returncode(self):
        return self.process.exitcode

    def poll(self):
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self):
        self.process.kill()

    def wait(self, timeout=PATIENCE_S):
        self.process.join(timeout)
        if self.returncode is None:
            self.process.kill()
            raise subprocess.TimeoutExpired(self.words, timeout)
        return self.returncode

    def communicate(self, timeout=PATIENCE_S):
        self.wait(timeout)
        return tuple(file.read_text("utf-8", "replace") for file in self.files)


def run(*words, check=True, **how):
    """Run ``python WORDS`` to its end; with ``check`` it must succeed."""
    return _ended([Child(*words, **how)], check)


def run_two(*words, check=True, cwd=None, env=None):
    """Run ``python WORDS`` in two processes that are joined as by ``torchrun --standalone``, on the CPU by default."""
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    shared = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(store.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_RESTART_COUNT": "0",
        "WORLD_SIZE": "2",
        "LOCAL_WORLD_SIZE": "2",
        "CUDA_VISIBLE_DEVICES": "",
        **(env or {}),
    }
    both = [Child(*words, cwd=cwd, env={**shared, "RANK": rank, "LOCAL_RANK": rank}) for rank in "01"]
    multiprocessing.connection.wait([child.process.sentinel for child in both], PATIENCE_S)
    if any(child.poll() for child in both):  # the other may wait for it forever
        for child in both:
            child.process.join(60)
            child.process.kill()
    return _ended(both, check)


def _ended(children, check):
    out, err = map("".join, zip(*(child.communicate() for child in children), strict=True))
    code = next((child.returncode for child in children if child.returncode), 0)
    assert not (check and code), f"{out[-3000:]}{err}exit codes: {[child.returncode for child in children]}"
    return subprocess.CompletedProcess(children[0].words, code, out, err)


def _become(words, cwd, environment, files):
    """Do in the child what the interpreter does with its command line."""
    gc.freeze()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    for number, file in enumerate(files, 1):
        os.dup2(os.open(file, os.O_WRONLY), number)
    if os.name == "nt":  # there, the streams of a console do not follow their descriptors
        sys.stdout, sys.stderr = (os.fdopen(number, "w", 1, "utf-8", closefd=False) for number in (1, 2))
    if sys.platform == "linux":  # Windows would also report exceptions that a library handles
        faulthandler.enable(2)
    sys.path[:0] = [cwd, *filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]
    torch.set_num_threads(int(environment["OMP_NUM_THREADS"]))
    torch.seed()  # else all children would draw the same numbers
    np.random.seed()
    atexit._clear()
    try:
        if words[0] == "-m":
            sys.argv = words[1:]
            runpy.run_module(words[1], run_name="__main__", alter_sys=True)
        elif words[0] == "-c":
            sys.argv, sys.modules["__main__"] = ["-c", *words[2:]], types.ModuleType("__main__")
            exec(words[1], vars(sys.modules["__main__"]))
        else:
            sys.argv = words
            runpy.run_path(os.path.abspath(words[0]), run_name="__main__")
    finally:
        atexit._run_exitfuncs()  # multiprocessing would leave them out


if "JOB" in globals():
    _become(*globals()["JOB"])
else:
    CONTEXT = _context()
