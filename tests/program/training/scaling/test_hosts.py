"""Two hosts on one machine: network namespaces, each with a name and an address of its own.

Run with ``-s`` to see the figures. Needs Linux, root and iproute2.
"""

import contextlib
import csv
import json
import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file

from medvid.system import peers

pytestmark = pytest.mark.slow

ADDRESSES = {"alder": "10.77.0.1", "birch": "10.77.0.2"}
UNET = "--model unet preset=tiny dataset.cases=9 dataset.frames=6 dataset.size=[48,48] evaluate.overlays=0"
LONG = f"{UNET} train.epochs=20 train.evaluate_every=4"
GAIT = "--model two-stream preset=tiny dataset.patients=4"
PROBE = "--model probe preset=tiny model.tuning=frozen dataset.patients=6 train.max_steps=3 evaluate.overlays=0"
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
NAMING = "hostname {host} && mount --bind {host}.hosts /etc/hosts"

DRIVER = """
import os, sys, time
from medvid.cli.main import main
from medvid_core.training import loop
from medvid.system import peers

peers.MAX_MISSED_PROBES = 2  # less to wait for
peers.GRACE_S = 3.0

def step(session, *more, real=loop.train_step):
    if session.state.step == 30 and os.path.exists("pause"):  # the test strikes here
        open("paused-" + os.environ["RANK"], "w").close()
        while os.path.exists("pause") and os.environ["RANK"] == open("pause").read():
            time.sleep(0.1)
    return real(session, *more)

if __name__ == "__main__":
    loop.train_step = step
    for line in sys.argv[1:]:
        try:
            main(line.split())
        except SystemExit:
            if len(sys.argv) == 2:
                raise
"""

ENTER = """
import ctypes, os, runpy, subprocess, sys

NETWORK, MOUNTS, NAME = 0x40000000, 0x20000, 0x4000000  # CLONE_NEWNET, CLONE_NEWNS, CLONE_NEWUTS
_, space, log, script, *sys.argv = sys.argv
libc = ctypes.CDLL(None)
if libc.setns(os.open(f"/run/netns/{space}", os.O_RDONLY), NETWORK) or libc.unshare(MOUNTS | NAME):
    sys.exit("The host cannot be entered.")
file = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
os.dup2(file, 1), os.dup2(file, 2)
subprocess.run(f"mount --make-rslave / && {script}", shell=True, check=True)
runpy.run_path(os.path.abspath(sys.argv[0]), run_name="__main__")
"""
"""What ``ip netns exec`` and ``unshare`` do for a new process, for a forked one."""


class Hosts:
    """Two hosts joined by one cable, and to nothing else."""

    def __init__(self, folder: Path, forked) -> None:
        self.folder, self.spaces = folder, {name: f"medvid-{secrets.token_hex(4)}" for name in ADDRESSES}
        self.port, self.forked = 29500, forked
        (folder / "driver.py").write_text(DRIVER)

    def ip(self, host, words):
        subprocess.run(["ip", "-n", self.spaces[host], *words.split()], check=True)

    def plug_in(self):
        self.ip("alder", f"link add eth0 type veth peer name eth0 netns {self.spaces['birch']}")
        for host, address in ADDRESSES.items():
            for words in (f"address add {address}/24 dev eth0", "link set eth0 up", "link set lo up"):
                self.ip(host, words)
            # as on Debian, a host's own name leads to the loopback interface
            other = next(name for name in ADDRESSES if name != host)
            names = f"127.0.0.1 localhost\n127.0.1.1 {host}\n{ADDRESSES[other]} {other}\n"
            (self.folder / f"{host}.hosts").write_text(names)

    def start(self, *lines, each=(1, 1), launcher="torchrun"):
        """Start commands on both hosts, with ``each`` processes."""
        self.port += 1
        main, started = ADDRESSES["alder"], {}
        for rank, host in enumerate(ADDRESSES):
            launch = {
                "torchrun": f"torch.distributed.run --nnodes 2 --node_rank {rank} --nproc_per_node {each[rank]} "
                f"--master_addr {main} --master_port {self.port}",
                "accelerate": f"accelerate.commands.launch --multi_gpu --num_machines 2 --machine_rank {rank} "
                f"--num_processes {sum(each)} --main_process_ip {main} --main_process_port {self.port}",
            }[launcher]
            started[host] = self.on(host, [*launch.split(), "driver.py", *lines])
        return started

    def on(self, host, words):
        """Start a Python module on a host."""
        command = shlex.join([sys.executable, "-m", *words])
        script = f"{NAMING.format(host=host)} && exec {command}"
        inside = ["ip", "netns", "exec", self.spaces[host], "unshare", "--uts", "sh", "-c", script]
        with open(self.folder / f"{host}.log", "w") as log:
            return subprocess.Popen(inside, cwd=self.folder, env={**os.environ, **ENVIRONMENT}, stdout=log, stderr=log)

    def wait(self, started):
        """Wait for commands to succeed; return what the first host said."""
        for host, process in started.items():
            assert process.wait(900) == 0, self.said(host)
        return self.said("alder")

    def run(self, *lines, **how):
        return self.wait(self.start(*lines, **how))

    def run_forked(self, *lines, on_birch="true"):
        """Like `run`, quickly and without a launcher; ``on_birch`` is a shell command to run there first."""
        self.port += 1
        group = {"MASTER_ADDR": ADDRESSES["alder"], "MASTER_PORT": str(self.port), "WORLD_SIZE": "2"}
        group |= {"GROUP_WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0", **ENVIRONMENT}
        started = {}
        for rank, (host, first) in enumerate({"alder": "true", "birch": on_birch}.items()):
            script = f"{NAMING.format(host=host)} && {first}"
            words = (self.spaces[host], f"{host}.log", script, "driver.py", *lines)
            started[host] = self.forked.Child("-c", ENTER, *words, cwd=self.folder, env={**group, "RANK": str(rank)})
        return self.wait(started)

    def said(self, host):
        return (self.folder / f"{host}.log").read_text("utf-8")

    def signal(self, host, number):
        """Send a signal to all processes of a host."""
        for pid in subprocess.check_output(["ip", "netns", "pids", self.spaces[host]]).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), number)

    def until(self, holds):
        """Wait for something to happen; return the seconds it took."""
        began = time.monotonic()
        while not holds():
            assert time.monotonic() < began + 600, self.said("alder") + self.said("birch")
            time.sleep(0.1)
        return time.monotonic() - began

    def paused(self, line, host):
        """Start a training, and return once a host's process waits before step 31."""
        for file in self.folder.glob("paused-*"):
            file.unlink()
        (self.folder / "pause").write_text(str(list(ADDRESSES).index(host)))
        started = self.start(line)
        self.until(lambda: len(list(self.folder.glob("paused-*"))) == 2)
        return started


@pytest.fixture(scope="module")
def network(tmp_path_factory, forked):
    found = Hosts(tmp_path_factory.mktemp("hosts"), forked)
    if not (shutil.which("ip") and shutil.which("unshare")):
        pytest.skip("needs iproute2 and unshare")
    for space in found.spaces.values():
        if subprocess.run(["ip", "netns", "add", space], check=False).returncode:
            pytest.skip("this user may not make network namespaces")
    try:
        found.plug_in()
        yield found
    finally:
        for space in found.spaces.values():
            subprocess.run(["ip", "netns", "delete", space], check=False)


@pytest.fixture
def hosts(network):
    yield network
    (network.folder / "pause").unlink(missing_ok=True)
    for host in ADDRESSES:
        network.signal(host, signal.SIGKILL)
        network.ip(host, "link set eth0 up")


def commands(to):
    return [
        f"train {UNET} train.max_steps=4 train.batch_size=6 --out {to}/run",
        f"evaluate one/run --split all --out {to}/scored",
        f"predict one/run echo-phantom dataset.cases=2 dataset.frames=5 --no-video --out {to}/predicted",
        f"preprocess {GAIT} --cache {to}/prepared",
        f"features {PROBE} cache={to}/features",
    ]


def files(folder, pattern):
    found = {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob(pattern)}
    assert found
    return found


def numbers(table):
    with open(table, newline="") as file:
        return {row["case_id"]: float(row["dice"]) for row in csv.DictReader(file)}


@pytest.mark.exhaustive
def test_three_processes_on_two_hosts_give_the_tables_of_one(hosts):
    """Three processes are more than there are cases to predict, or to validate on."""
    alone = [sys.executable, "driver.py", *commands("one")]
    subprocess.run(alone, cwd=hosts.folder, env={**os.environ, **ENVIRONMENT}, check=True)
    said = hosts.run(*commands("two"), each=(2, 1))
    assert "error" not in said
    assert said.count("runs on  3 processes on 2 hosts: 2 on alder (10.77.0.1), 1 on birch (10.77.0.2)") == 5
    one, two = hosts.folder / "one", hosts.folder / "two"
    hardware = json.loads((two / "run" / "run.json").read_text("utf-8"))["hardware"]
    assert (hardware["processes"], hardware["hosts"]) == (3, 2)
    ours, theirs = (numbers(each / "run" / "cases.csv") for each in (one, two))
    assert ours == pytest.approx(theirs, abs=1e-3)
    print(f"\ntrain: Dice differs by at most {max(abs(ours[case] - theirs[case]) for case in ours):.1e}")
    for folder, pattern in [
        ("scored", "cases.csv"),
        ("predicted", "*.csv"),
        ("predicted", "*.png"),
        ("prepared", "*.frames"),
        ("features", "*.safetensors"),
    ]:
        expected = files(one / folder, pattern)
        assert files(two / folder, pattern) == expected
        print(f"{folder}/{pattern}: {len(expected)} file(s) equal byte for byte")
    assert not list(hosts.folder.rglob(".shared-*"))


@pytest.fixture(scope="module")
def undisturbed(network):
    """The weights of a training that nothing interrupts, started by Accelerate's launcher."""
    assert "runs on  2 processes on 2 hosts" in network.run(f"{LONG} --out straight", launcher="accelerate")
    return load_file(network.folder / "straight" / "model.safetensors")


def assert_resumes(hosts, run, undisturbed):
    (hosts.folder / "pause").unlink(missing_ok=True)
    said = hosts.run_forked(f"train --resume {run}")
    torch.testing.assert_close(load_file(hosts.folder / run / "model.safetensors"), undisturbed, rtol=0, atol=0)
    return said


@pytest.mark.exhaustive
@pytest.mark.parametrize(("dead", "left"), [("birch", "alder"), ("alder", "birch")])
def test_a_host_that_loses_power_is_named_and_the_run_resumes(hosts, undisturbed, dead, left):
    """No packet tells the other host. Its own kernel counts the silence, however busy the machine is."""
    assert peers.PROBE_INTERVAL_S * (peers.MAX_MISSED_PROBES + 1) + peers.GRACE_S < 60
    started = hosts.paused(f"{LONG} --out {dead}", dead)
    hosts.ip(dead, "link set eth0 down")
    hosts.signal(dead, signal.SIGKILL)
    seconds = hosts.until(lambda: "medvid-run: error" in hosts.said(left))
    print(f"\n{dead} was named after {seconds:.0f} s")
    assert started[left].wait(600) != 0
    assert f"error: Host {dead} has stopped answering" in hosts.said(left)
    assert f" train --resume {dead}\n" in hosts.said(left)
    hosts.ip(dead, "link set eth0 up")
    assert "resumes  at step" in assert_resumes(hosts, dead, undisturbed)


@pytest.mark.exhaustive
def test_a_killed_process_is_named(hosts):
    started = hosts.paused(f"{LONG} --out killed", "birch")
    (worker,) = psutil.Process(started["birch"].pid).children()
    worker.kill()
    print(f"\nnamed after {hosts.until(lambda: 'medvid-run: error' in hosts.said('alder')):.0f} s")
    assert "error: Process 1 on host birch was killed" in hosts.said("alder")


@pytest.mark.exhaustive
def test_a_schedulers_signal_to_every_process_loses_no_step(hosts, undisturbed):
    """It also ends the loading processes, and reaches the others twice: torchrun passes it on."""
    started = hosts.paused(f"{LONG} train.workers=1 --out timed", "birch")
    for host in ADDRESSES:
        hosts.signal(host, signal.SIGTERM)
    hosts.until(lambda: "Stopping after this step" in hosts.said("birch"))
    (hosts.folder / "pause").unlink()
    for process in started.values():
        process.wait(600)
    assert "Stopped at step 32." in hosts.said("alder")
    assert "resumes  at step 32" in assert_resumes(hosts, "timed", undisturbed)


@pytest.mark.exhaustive
def test_hosts_that_differ_are_refused(hosts, vtus):
    """Birch has a folder of its own, and under the same path other data."""
    (hosts.folder / "local").mkdir()
    for seed, name in enumerate(("data", "other")):
        shutil.move(vtus(seed=seed), hosts.folder / name)
    lines = [
        f"{UNET} --out local/run",
        f"preprocess {GAIT} --cache local",
        "--model unet --data data preset=tiny --out mixed",
    ]
    said = hosts.run_forked(*lines, on_birch="mount -t tmpfs none local && mount --bind other data")
    apart = "is another folder on birch than on the main host. Choose one that all hosts share:"
    assert f"local/run {apart} --out DIR." in said
    assert f"local {apart} cache=DIR" in said
    assert "The processes find different data under the same path." in said
    assert not any((hosts.folder / "local").iterdir())


@pytest.mark.exhaustive
def test_the_slurm_script_of_the_guide_starts_and_resumes(hosts):
    """A function stands in for srun, and passes its command on to both hosts."""
    guide = (Path(__file__).parents[4] / "docs/how-to/several-processes.md").read_text("utf-8")
    script = guide.partition("#!/bin/bash")[2].partition("```")[0]
    slurm = 'srun() { printf "%s\\n" "$@"; }; hostname() { echo alder; }; SLURM_NNODES=2; SLURM_JOB_ID=7'
    for expected in ("2 processes on 2 hosts", "resumes  at step 2"):
        sbatch = ["bash", "-c", slurm + script, "train.sbatch", "slurm", *UNET.split(), "train.max_steps=2"]
        launcher, *words = subprocess.check_output(sbatch, cwd=hosts.folder, text=True).splitlines()
        assert launcher == "torchrun"
        hosts.wait({host: hosts.on(host, ["torch.distributed.run", *words]) for host in ADDRESSES})
        assert expected in hosts.said("alder")
