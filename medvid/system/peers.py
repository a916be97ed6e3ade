"""Failure detection in distributed runs: if one process fails or dies, all end within a minute and one reports why.

Otherwise the surviving processes would wait for days. Each process keeps an idle TCP connection to the main process,
which broadcasts the first failure that it receives. The operating system probes these connections (TCP keepalive), so a
process that is merely busy is never mistaken for dead.

Each process sends one final message on its connection, and the receiver concludes:

    a newline                       the peer has finished
    other text                      the peer has failed, and this is its error
    closed without a message        the peer was killed, unless a stop signal is ending all processes
    no answer to keepalive probes   the peer's host is down or cut off

Other timeouts: 30 minutes for a process to start, a week for a slow one, and NCCL's ten minutes within a step.
"""

import os
import secrets
import selectors
import socket
import sys
import threading
from contextlib import suppress

from medvid.formatting import escape_control_characters
from medvid.system.console import Printer
from medvid.system.error_reporting import ExitReport, print_after_torchrun
from medvid.system.folder import broadcast_from_main
from medvid.system.signals.watchdog import Watchdog
from medvid_core.errors import MedvidError
from medvid_core.runtime.processes import Accelerator

PROBE_INTERVAL_S = 5
MAX_MISSED_PROBES = 5
"""Keepalive probes that may go unanswered. With their interval, a host counts as lost after 30 s of silence."""

GRACE_S = 10.0
"""Seconds that a process gets to exit by itself after another has failed."""

JOIN_TIMEOUT_S = 120.0
"""Seconds that the processes may take to connect."""

_WAIT_FOR_CAUSE_S = 2.0
"""Seconds that a failed process waits for another's failure, which may be the cause of its own."""

_MAIN_RANK = 0
_RANK_BYTES = 4
_POLL_INTERVAL_S = 0.2

_DONE = b"\n"
"""The final message of a process that has succeeded. A failed one sends its error, and a killed one sends nothing."""


class PeerMonitor:
    """A context manager that ends this process if another one fails or dies. All processes must enter it.

    A listener thread (`_listen`) waits for the failure of a peer. When the enclosed code ends, the caller's thread
    sends this process's own final message.

    Attributes:
        hosts: the host name of each rank.
        peers: the open connections, each with the rank at its other end.
        failure: the description of the job's first failure; empty while there is none.
        failure_announced: set once that description has been forwarded to the peers.
        exited: set when the enclosed code has ended.

    Raises:
        MedvidError: a process cannot reach the main one.
    """

    def __init__(self, accelerator: Accelerator, printer: Printer) -> None:
        self.accelerator = accelerator
        self.printer = printer
        self.hosts = accelerator.gather_objects(socket.gethostname())
        self.is_single_host = os.environ.get("LOCAL_WORLD_SIZE") == os.environ["WORLD_SIZE"]
        self.peers: dict[socket.socket, int] = {}
        self.failure = ""
        self.failure_announced = threading.Event()
        self.exited = threading.Event()

    def __enter__(self) -> None:
        try:
            if self.accelerator.is_main_process:
                self.peers = _accept_peers(self.accelerator, len(self.hosts), self.is_single_host)
            else:
                self.peers = {_connect_to_main(self.accelerator, self.hosts[0], self.is_single_host): _MAIN_RANK}
        except OSError as error:
            raise MedvidError(
                f"Not all processes can reach {self.hosts[0]}: {error}. Let the firewall pass all TCP ports between "
                "the hosts."
            ) from error
        for peer in self.peers:
            _enable_keepalive(peer)
        self.thread = threading.Thread(target=self._listen, name="host watch", daemon=True)
        self.thread.start()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            self._leave(_DONE)
        else:
            self._leave_after_error(error)

    def _leave_after_error(self, error: BaseException) -> None:
        """Send this process's error, and find out whether it was the job's first: only that one is printed."""
        reason = str(error).partition("\n")[0] or type(error).__name__
        own_name = self._describe_rank(self.accelerator.process_index)
        message = f"{own_name} has failed: {reason}".encode(errors="backslashreplace")
        # If a peer dies, PyTorch's collectives raise RuntimeError here, perhaps before the cause is announced.
        may_be_collective = isinstance(error, RuntimeError)
        if may_be_collective:
            self.failure_announced.wait(_WAIT_FOR_CAUSE_S)
        if not self.accelerator.is_main_process:
            # Let the main process go first: it may meet the same error, and it writes the log.
            self.failure_announced.wait(_WAIT_FOR_CAUSE_S)
            self._send_final_message(message)
            self.failure_announced.wait(GRACE_S)  # for the main process's reply, which names the first failure
        self._leave(message)
        peer_failed_first = self.failure not in ("", message.decode())
        ExitReport.is_reported_elsewhere = peer_failed_first
        peer_had_same_error = self.failure.endswith(reason)
        if peer_failed_first and may_be_collective and not peer_had_same_error:
            raise SystemExit(2)  # the process group is broken, so a user's script must not catch the error and go on

    def _leave(self, message: bytes) -> None:
        """Stop listening, send the final message, and close the connections."""
        self.exited.set()
        self.thread.join()
        self._send_final_message(message)
        for peer in self.peers:
            peer.close()

    def _listen(self) -> None:
        """Wait for a failure, forward it, and end this process unless it exits by itself."""
        self._wait_for_failure()
        if self.failure:
            self._announce_failure_and_exit()

    def _wait_for_failure(self) -> None:
        """Set ``failure`` to the first one of a peer. Return early if all peers, or the enclosed code, have ended."""
        with selectors.DefaultSelector() as selector:
            for peer in self.peers:
                selector.register(peer, selectors.EVENT_READ, data=peer)
            while selector.get_map() and not self.failure and not self.exited.is_set():
                for ready, _ in selector.select(_POLL_INTERVAL_S):
                    peer = ready.data
                    selector.unregister(peer)  # a peer sends only one message
                    if not self.failure:
                        self.failure = self._receive_final_message(peer, self.peers[peer])

    def _announce_failure_and_exit(self) -> None:
        """Log ``failure`` and forward it to the peers. End this process if it does not exit within `GRACE_S`."""
        ExitReport.is_reported_elsewhere = True  # unless it turns out to be this process's own failure
        # After a stop signal, this process may be saving a checkpoint. Ending it is then left to its watchdog.
        is_stopping = Watchdog.has_signal()
        self.printer.record(self.failure)
        self._send_final_message(self.failure.encode())
        self.failure_announced.set()
        # A process that has not exited by then is blocked or busy. Files are written atomically, so it can be ended.
        if not is_stopping and not self.exited.wait(GRACE_S):
            os._exit(2)

    def _receive_final_message(self, peer: socket.socket, rank: int) -> str:
        """Read a connection that is ready, and return the peer's failure; empty if it has finished, or was stopped."""
        try:
            message = peer.recv(2**16)
        except ConnectionError:
            message = b""
        except OSError:  # the probes went unanswered
            lost_ranks = [other for other, host in enumerate(self.hosts) if host == self.hosts[rank]]
            return self._report_lost_peer(
                f"Host {self.hosts[rank]} has stopped answering: it is down, or cut off.", lost_ranks
            )
        if message == _DONE:
            return ""
        if message:
            return message.decode(errors="replace")
        if Watchdog.has_signal():  # a stop signal, such as SIGTERM, is ending all processes
            return ""
        return self._report_lost_peer(
            f"{self._describe_rank(rank)} was killed, perhaps because memory ran out.", [rank]
        )

    def _report_lost_peer(self, failure: str, lost_ranks: list[int]) -> str:
        """Print a failure that the dead process cannot report, and return it. Only the lowest surviving rank prints."""
        is_lowest_survivor = all(rank in lost_ranks for rank in range(self.accelerator.process_index))
        if is_lowest_survivor:
            advice = ExitReport.advice or "Start the same command again: it keeps what is done."
            print(escape_control_characters(f"medvid-run: error: {failure} {advice}"), file=sys.__stderr__, flush=True)
            print_after_torchrun(ExitReport.advice)
        return failure

    def _describe_rank(self, rank: int) -> str:
        return f"Process {rank} on host {self.hosts[rank]}"

    def _send_final_message(self, message: bytes) -> None:
        """Send a message to all peers, unless a failure has already been announced."""
        if self.failure_announced.is_set():
            return
        for peer in self.peers:
            with suppress(OSError):
                peer.sendall(message)


def _accept_peers(accelerator: Accelerator, num_processes: int, is_single_host: bool) -> dict[socket.socket, int]:
    """On the main process: accept a connection from every other one, and return the rank at the end of each.

    The port and a random token are broadcast through PyTorch. Each process connects, and sends the token and its rank.
    """
    token = secrets.token_bytes(16)
    is_dual_stack = socket.has_dualstack_ipv6() and not is_single_host
    family = socket.AF_INET6 if is_dual_stack else socket.AF_INET
    address = ("127.0.0.1" if is_single_host else "", 0)  # port 0: any free one
    peers: dict[socket.socket, int] = {}
    with socket.create_server(address, family=family, backlog=num_processes, dualstack_ipv6=is_dual_stack) as server:
        server.settimeout(JOIN_TIMEOUT_S)
        port = server.getsockname()[1]
        broadcast_from_main(accelerator, lambda: (port, token))
        while len(peers) < num_processes - 1:
            peer, _ = server.accept()
            rank = _authenticate(peer, token)
            if rank is None:
                peer.close()
            else:
                peers[peer] = rank
    return peers


def _connect_to_main(accelerator: Accelerator, main_host: str, is_single_host: bool) -> socket.socket:
    """On any other process: return a connection to the main one; see `_accept_peers`."""
    port, token = broadcast_from_main(accelerator, lambda: (0, b""))  # only the main process calls its lambda
    host = "127.0.0.1" if is_single_host else os.environ.get("MASTER_ADDR", main_host)
    connection = socket.create_connection((host, port), JOIN_TIMEOUT_S)
    connection.sendall(token + accelerator.process_index.to_bytes(_RANK_BYTES))
    return connection


def _authenticate(peer: socket.socket, token: bytes) -> int | None:
    """Read the greeting of a new connection, and return the rank in it; None unless it begins with the token."""
    peer.settimeout(JOIN_TIMEOUT_S)
    try:
        greeting = peer.recv(len(token) + _RANK_BYTES)
    except OSError:
        return None
    if not secrets.compare_digest(greeting[:-_RANK_BYTES], token):
        return None
    return int.from_bytes(greeting[-_RANK_BYTES:])


def _enable_keepalive(connection: socket.socket) -> None:
    """Let the operating system break the connection if the other host stops answering."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle_option = "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE"
    options = {idle_option: PROBE_INTERVAL_S, "TCP_KEEPINTVL": PROBE_INTERVAL_S, "TCP_KEEPCNT": MAX_MISSED_PROBES}
    for option, value in options.items():
        connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
