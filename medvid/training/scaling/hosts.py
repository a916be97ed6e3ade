"""Distributed runs, perhaps on several hosts: report the processes, and check early what would fail hours later.

A launcher such as ``torchrun`` starts the same command in every process, and each calls `join_processes` first. With
several hosts, that checks that they have the same versions and arguments, and see the same output folder.
"""

import ipaddress
import os
import secrets
import socket
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch
from accelerate import Accelerator

from medvid.formatting import counted
from medvid.system.devices import create_accelerator
from medvid.system.folder import broadcast_from_main
from medvid.system.progress import Progress
from medvid_core.caller import spell_invocation, spell_option
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.plugins import registry

MAX_VISIBILITY_DELAY_S = 10.0
"""Seconds that a new file may take to appear on another host."""


@dataclass(frozen=True)
class ProcessInfo:
    """The description that a process sends to the others.

    Attributes:
        host: name and address of its machine.
        must_match: versions and arguments, by name.
    """

    host: str
    must_match: dict[str, str]


def is_multi_host() -> bool:
    """Return whether the launcher has started processes on more than one host."""
    return os.environ.get("LOCAL_WORLD_SIZE") not in (None, os.environ.get("WORLD_SIZE"))


def join_processes(arguments: Namespace) -> None:
    """Initialise the process group, and check that all hosts run the same command with the same versions.

    Raises:
        ConfigError: hosts differ in versions or arguments, or do not share the folder to write to.
    """
    address = _choose_network_interface() if is_multi_host() else ""
    accelerator = create_accelerator()
    argument_values = {name: str(value) for name, value in vars(arguments).items() if name != "run"}
    versions = {"torch": str(torch.__version__), **registry().distributions}
    this_process = ProcessInfo(f"{socket.gethostname()} ({address})", versions | argument_values)
    processes: list[ProcessInfo] = accelerator.gather_objects(this_process)
    if accelerator.is_main_process:
        Progress().say(f"runs on  {_describe_hosts(processes)}")
    if is_multi_host():
        _require_matching_hosts(processes)
        if folder := _find_output_folder(arguments):
            require_shared(accelerator, folder, spell_option("out", "DIR"))


def _choose_network_interface() -> str:
    """Return this host's address on the route to the main host, and let gloo use that network interface.

    By itself gloo takes the address of the host's name, which on Debian and Ubuntu is a loopback address.
    """
    # The port, 1, is arbitrary: only the route to the host matters.
    family, kind, _, _, main_address = socket.getaddrinfo(os.environ["MASTER_ADDR"], 1, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(main_address)  # looks up the route, and sends nothing
        address = str(probe.getsockname()[0])
    interface_by_address = {
        entry.address: interface
        for interface, entries in psutil.net_if_addrs().items()
        for entry in entries
        if entry.family == family and not ipaddress.ip_address(entry.address).is_loopback
    }
    # On the main host, the route to its own name may be the loopback interface. Take its only other one, if it has one.
    if len(interface_by_address) == 1 and address not in interface_by_address:
        (address,) = interface_by_address
    if address in interface_by_address:
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface_by_address[address])
    return address


def _describe_hosts(processes: Sequence[ProcessInfo]) -> str:
    """Return how many processes run on which hosts."""
    if not is_multi_host():
        return f"{len(processes)} processes on 1 host"
    host_counts = [f"{count} on {host}" for host, count in Counter(member.host for member in processes).items()]
    return f"{len(processes)} processes on {counted(len(host_counts), 'host')}: {join_truncated(host_counts)}"


def _require_matching_hosts(processes: Sequence[ProcessInfo]) -> None:
    """Raise a ConfigError if the processes differ in a version or an argument."""
    main, *others = processes
    for other in others:
        for name in main.must_match | other.must_match:
            main_value = main.must_match.get(name, "absent")
            other_value = other.must_match.get(name, "absent")
            if main_value != other_value:
                raise ConfigError(
                    f"The hosts differ in {name}: {main_value} on {main.host}, {other_value} on {other.host}. Start "
                    f"the same {spell_invocation()}, with the same versions installed, on all hosts."
                )


def _find_output_folder(arguments: Namespace) -> Path | None:
    """Return the folder that a command writes to, or one above it; None if it has no such option."""
    options = vars(arguments)
    folder = options.get("out") or options.get("resume") or options.get("run_or_file") or Path()
    return folder if "out" in options and isinstance(folder, Path) else None


def require_shared(accelerator: Accelerator, folder: Path, option: str) -> None:
    """Check that a folder is on a file system that all hosts share. Every process must call this.

    Args:
        accelerator: the processes.
        folder: it need not exist yet.
        option: the option with which the user chooses another folder, for the error message.

    Raises:
        ConfigError: a host does not see what the main one writes there.
    """
    if not is_multi_host() or accelerator.num_processes == 1:
        return
    marker = broadcast_from_main(accelerator, lambda: _create_marker(folder))
    if marker is None:  # the folder is read-only, so the test cannot be made
        return
    deadline = time.monotonic() + MAX_VISIBILITY_DELAY_S
    while not marker.exists() and time.monotonic() < deadline:
        time.sleep(0.2)
    reports = accelerator.gather_objects("" if marker.exists() else socket.gethostname())
    hosts_without_marker = sorted(set(reports) - {""})
    if accelerator.is_main_process:
        marker.unlink()
    if hosts_without_marker:
        raise ConfigError(
            f"{folder} is another folder on {join_truncated(hosts_without_marker)} than on the main host. "
            f"Choose one that all hosts share: {option}."
        )


def _create_marker(folder: Path) -> Path | None:
    """Create a marker file in a folder or its nearest existing parent; None if that is read-only."""
    with suppress(OSError):
        marker = next(path for path in (folder, *folder.parents) if path.is_dir()) / f".shared-{secrets.token_hex(8)}"
        marker.touch()
        return marker
    return None
