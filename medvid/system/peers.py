"""End all processes of a job within a minute if one fails or dies, and let one of them say why.

Left alone, the others would wait for days. Each process keeps an idle TCP connection to the main one, which passes on
the first failure that it learns of. The operating systems probe these connections (keepalive), so a process that is
merely busy is never taken for dead.

The processes wait 30 minutes for one to start, and a week for a slow one. Within a step, NCCL allows ten minutes.
"""

import os
import secrets
import selectors
import socket
import sys
import threading
from contextlib import suppress

from medvid.formatting import printable
from medvid.system.console import Printer
from medvid.system.folder import from_main
from medvid.system.signals import Watchdog
from medvid.system.speaker import Speaker, speak_after_torchrun
from medvid_core.errors import MedvidError
from medvid_core.runtime.processes import Accelerator

PROBE_S, PROBES = 5, 5
"""Seconds between probes, and how many may go unanswered: a host is lost after 30 s of silence."""

GRACE_S = 10.0
"""Seconds that a process gets to end by itself after a loss."""

JOIN_S = 120.0
"""Seconds that the processes may take to connect."""

_YIELD_S = 2.0
"""Seconds that a failed process waits for news of a failure that explains more than its own."""

_DONE = b"\n"
"""The last words of a process that has finished. One that fails sends a sentence; one that dies, nothing."""


class Watch:
    """A context that ends this process if another is lost. All processes must enter it.

    Attributes:
        peers: the connections, with the rank at their other end.
        loss: the sentence on the job's first failure; ``lost`` is set once it has been passed on.
        left: set when the enclosed code has ended.

    Raises:
        MedvidError: a process cannot reach the main one.
    """

    def __init__(self, accelerator: Accelerator, printer: Printer) -> None:
        self.accelerator = accelerator
        self.printer = printer
        self.hosts = accelerator.gather_objects(socket.gethostname())
        self.is_local = os.environ.get("LOCAL_WORLD_SIZE") == os.environ["WORLD_SIZE"]
        self.peers: dict[socket.socket, int] = {}
        self.loss = ""
        self.lost = threading.Event()
        self.left = threading.Event()

    def __enter__(self) -> None:
        try:
            if self.accelerator.is_main_process:
                self._accept()
            else:
                self._connect()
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
        if error is None:
            self._leave(_DONE)
            return
        why = str(error).partition("\n")[0] or type(error).__name__
        words = f"{self._name(self.accelerator.process_index)} has failed: {why}".encode(errors="backslashreplace")
        may_be_collective = isinstance(error, RuntimeError)  # such an operation may break before its cause is known
        if may_be_collective:
            self.lost.wait(_YIELD_S)
        if not self.accelerator.is_main_process:
            self.lost.wait(_YIELD_S)  # the main process may meet the same error, and it keeps the log
            self._tell(words)
            self.lost.wait(GRACE_S)  # for the answer, which names the first failure
        self._leave(words)
        Speaker.is_another = self.loss not in ("", words.decode())
        if Speaker.is_another and may_be_collective and not self.loss.endswith(why):
            raise SystemExit(2)  # the group is broken, so not even a script can go on

    def _leave(self, words: bytes) -> None:
        self.left.set()
        self.thread.join()
        self._tell(words)
        for peer in self.peers:
            peer.close()

    def _accept(self) -> None:
        """Wait for all other processes; each proves with a token that it belongs here."""
        token = secrets.token_bytes(16)
        both = socket.has_dualstack_ipv6() and not self.is_local
        family = socket.AF_INET6 if both else socket.AF_INET
        address = ("127.0.0.1" if self.is_local else "", 0)
        with socket.create_server(address, family=family, backlog=len(self.hosts), dualstack_ipv6=both) as server:
            server.settimeout(JOIN_S)
            from_main(self.accelerator, lambda: (server.getsockname()[1], token))
            while len(self.peers) < len(self.hosts) - 1:
                peer, _ = server.accept()
                peer.settimeout(JOIN_S)
                with suppress(OSError):
                    greeting = peer.recv(len(token) + 4)  # and the rank
                    if secrets.compare_digest(greeting[:-4], token):
                        self.peers[peer] = int.from_bytes(greeting[-4:])
                        continue
                peer.close()

    def _connect(self) -> None:
        port, token = from_main(self.accelerator, lambda: (0, b""))
        host = "127.0.0.1" if self.is_local else os.environ.get("MASTER_ADDR", self.hosts[0])
        peer = socket.create_connection((host, port), JOIN_S)
        peer.sendall(token + self.accelerator.process_index.to_bytes(4))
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
        Speaker.is_another = True  # unless it turns out to be this process's own failure
        is_stopping = Watchdog.has_signal()  # then it may be saving, and its watchdog ends it
        self.printer.record(self.loss)
        self._tell(self.loss.encode())
        self.lost.set()
        if not is_stopping and not self.left.wait(GRACE_S):  # blocked, or busy; whatever it writes is whole or absent
            os._exit(2)

    def _last_words(self, peer: socket.socket, rank: int) -> str:
        """Return what happened to a process whose connection has news; empty if it has finished, or was stopped."""
        try:
            words = peer.recv(2**16)
        except ConnectionError:
            words = b""
        except OSError:  # the probes went unanswered
            cut_off = [other for other, host in enumerate(self.hosts) if host == self.hosts[rank]]
            return self._report(f"Host {self.hosts[rank]} has stopped answering: it is down, or cut off.", cut_off)
        if words:
            return "" if words == _DONE else words.decode(errors="replace")
        if Watchdog.has_signal():
            return ""
        return self._report(f"{self._name(rank)} was killed, perhaps because memory ran out.", [rank])

    def _report(self, loss: str, lost_ranks: list[int]) -> str:
        """Return a loss that the lost process cannot explain. The first survivor says it, before a launcher ends it."""
        if all(earlier in lost_ranks for earlier in range(self.accelerator.process_index)):
            advice = Speaker.advice or "Start the same command again: it keeps what is done."
            print(printable(f"medvid-run: error: {loss} {advice}"), file=sys.__stderr__, flush=True)
            speak_after_torchrun(Speaker.advice)
        return loss

    def _name(self, rank: int) -> str:
        return f"Process {rank} on host {self.hosts[rank]}"

    def _tell(self, words: bytes) -> None:
        """Send this process's last words, unless a loss is already known."""
        if self.lost.is_set():
            return
        for peer in self.peers:
            with suppress(OSError):
                peer.sendall(words)


def _keep_alive(connection: socket.socket) -> None:
    """Let the operating system break the connection if the other host stops answering."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    idle = "TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE"
    for option, value in {idle: PROBE_S, "TCP_KEEPINTVL": PROBE_S, "TCP_KEEPCNT": PROBES}.items():
        connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
