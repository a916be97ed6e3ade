"""Name a host that dies, within a minute. Left alone, the others would wait for it for half an hour, or for days.

Each process keeps an idle TCP connection to the main one, which passes on what it learns. The operating systems probe
these connections (keepalive), so a process that is merely busy is never taken for dead.
"""

from __future__ import annotations

import os
import secrets
import selectors
import socket
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress

from accelerate import Accelerator

from medvid.system import from_main
from medvid_core.errors import MedvidError, printable

PROBE_S, PROBES = 5, 5
"""Seconds between probes, and how many may go unanswered: a host is lost after 30 s of silence."""

GRACE_S = 10.0
"""Seconds that a process gets to end by itself after a loss."""

JOIN_S = 120.0
"""Seconds that the processes may take to connect."""

_DONE = b"\n"
"""The last words of a process that has finished. One that fails sends a sentence; one that dies, nothing."""


class Watch:
    """A context that ends this process, with a sentence, if another is lost. All processes must enter it.

    Args:
        front: the processes.
        hosts: the name of each process's host.
        advice: how to go on after a loss.

    Raises:
        MedvidError: a process cannot reach the main one; or the block failed because another process was lost.
    """

    def __init__(self, front: Accelerator, hosts: Sequence[str], advice: str) -> None:
        self.front, self.hosts, self.advice = front, hosts, advice
        self.peers: dict[socket.socket, int] = {}
        self.loss = ""
        self.lost, self.left = threading.Event(), threading.Event()

    def __enter__(self) -> None:
        try:
            self._accept() if self.front.is_main_process else self._connect()
        except OSError as error:
            raise MedvidError(
                f"Not all processes can reach {self.hosts[0]}: {error}. Let the firewall pass all TCP ports between "
                "the hosts."
            ) from error
        for peer in self.peers:
            _keep_alive(peer)
        self.thread = threading.Thread(target=self._listen, name="host watch", daemon=True)
        self.thread.start()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        # a broken collective operation may be noticed before its cause
        because_of_loss = isinstance(error, RuntimeError) and self.lost.wait(2)
        self.left.set()
        self.thread.join()
        why = str(error).partition("\n")[0] or type(error).__name__
        self._tell(_DONE if error is None else f"{self._name(self.front.process_index)} has failed: {why}".encode())
        for peer in self.peers:
            peer.close()
        if because_of_loss:
            raise MedvidError(self.loss) from error

    def _accept(self) -> None:
        """Wait for all other processes; each proves with a token that it belongs here."""
        both, token = socket.has_dualstack_ipv6(), secrets.token_bytes(16)
        family = socket.AF_INET6 if both else socket.AF_INET
        with socket.create_server(("", 0), family=family, backlog=len(self.hosts), dualstack_ipv6=both) as server:
            server.settimeout(JOIN_S)
            from_main(self.front, lambda: (server.getsockname()[1], token))
            while len(self.peers) < len(self.hosts) - 1:
                peer, _ = server.accept()
                peer.settimeout(PROBE_S)
                with suppress(OSError):
                    if secrets.compare_digest((greeting := peer.recv(len(token) + 4))[:-4], token):
                        self.peers[peer] = int.from_bytes(greeting[-4:])
                        continue
                peer.close()

    def _connect(self) -> None:
        port, token = from_main(self.front, lambda: (0, b""))
        peer = socket.create_connection((os.environ["MASTER_ADDR"], port), JOIN_S)
        peer.sendall(token + self.front.process_index.to_bytes(4))
        self.peers[peer] = 0

    def _listen(self) -> None:
        """Wait for a loss, pass it on, and end this process unless it ends by itself."""
        with selectors.DefaultSelector() as waiting:
            for peer, rank in self.peers.items():
                waiting.register(peer, selectors.EVENT_READ, (peer, rank))
            while waiting.get_map() and not self.loss and not self.left.is_set():
                for key, _ in waiting.select(0.2):
                    waiting.unregister(key.fileobj)
                    self.loss = self.loss or self._last_words(*key.data)
        if not self.loss:
            return
        self._tell(self.loss.encode())
        self.loss += f"\n{self.advice}"
        self.lost.set()
        if not self.left.wait(GRACE_S):  # it is blocked, or busy; whatever it writes is whole or absent
            print(printable(f"medvid-run: error: {self.loss}"), file=sys.stderr, flush=True)
            os._exit(2)

    def _last_words(self, peer: socket.socket, rank: int) -> str:
        """Return what happened to a process whose connection has news; empty if it has finished."""
        try:
            words = peer.recv(2**16)
        except ConnectionError:
            words = b""
        except OSError:  # the probes went unanswered
            return f"Host {self.hosts[rank]} has stopped answering: it is down, or cut off from the network."
        if words == _DONE:
            return ""
        return words.decode(errors="replace") or f"{self._name(rank)} was killed, perhaps because memory ran out."

    def _name(self, rank: int) -> str:
        return f"Process {rank} on host {self.hosts[rank]}"

    def _tell(self, words: bytes) -> None:
        """Send this process's last words, unless it has already passed on a loss."""
        for peer in () if self.lost.is_set() else self.peers:
            with suppress(OSError):
                peer.sendall(words)


def _keep_alive(connection: socket.socket) -> None:
    """Let the operating system break the connection if the other host stops answering."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE"
    for option, value in {idle: PROBE_S, "TCP_KEEPINTVL": PROBE_S, "TCP_KEEPCNT": PROBES}.items():
        connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
