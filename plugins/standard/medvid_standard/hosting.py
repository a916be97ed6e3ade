"""A local web server for commands with a browser page: the socket, access checks, security headers, clean shutdown."""

import ipaddress
import logging
import secrets
import signal
import socket
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from medvid.formatting import escape_control_characters
from medvid_core.errors import ConfigError

__all__ = ["build_security_headers", "find_rejection_reason", "listen", "run_server", "set_stop_handler"]


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket.

    Raises:
        ConfigError: the port is taken, or the address is not this machine's.
    """
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except (OSError, OverflowError) as error:
        advice = "" if _is_loopback(host) else ", and to --host an address of this machine"
        raise ConfigError(
            f"The page cannot listen at {host}, port {port}: {error}. Give --port 0 for a free port{advice}."
        ) from error


def find_rejection_reason(path: str, headers: Mapping[str, str], token: str, loopback: bool = True) -> str:
    """Return why a request is rejected, as coming from another user or another site; empty if it is accepted.

    Args:
        path: the request's path.
        headers: the request's headers, by their names in lower case.
        token: the secret with which the path must begin, as in ``/TOKEN/config``; empty for none. It is no cookie,
            since browsers send those to every port of a host, and so to other users' servers.
        loopback: whether only this machine is served. Other names that resolve to it are then refused too.
    """
    host = headers.get("host", "")
    if loopback and not _is_loopback(host):
        return "Open this page as localhost or 127.0.0.1."
    if "origin" in headers and headers["origin"].partition("://")[2] != host:
        return "Other sites cannot use this page."
    given_token = path[1:].partition("/")[0]
    if token and not secrets.compare_digest(given_token.encode(errors="replace"), token.encode()):
        return "Use the whole address that medvid-run printed when it last started this page."
    return ""


def build_security_headers(sources: str, private: bool) -> list[tuple[bytes, bytes]]:
    """Return the ASGI headers that keep a page from loading anything foreign, and other sites from framing it.

    Args:
        sources: what the Content-Security-Policy allows beside the page's own files, such as ``blob:``.
        private: whether the response must stay out of the browser's cache.
    """
    headers = {
        "content-security-policy": f"default-src 'self' {sources}; frame-ancestors 'none'",
        "referrer-policy": "no-referrer",
        "x-content-type-options": "nosniff",
    }
    if private:
        headers["cache-control"] = "no-store"
    return [(name.encode(), value.encode()) for name, value in headers.items()]


def set_stop_handler(handler: Any) -> None:
    """Set the signal handler for Ctrl-C, SIGTERM and the closing of the terminal."""
    for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK"):
        signal_number = getattr(signal, name, None)
        if not signal_number:  # not on this operating system
            continue
        is_under_nohup = name == "SIGHUP" and signal.getsignal(signal_number) == signal.SIG_IGN
        if not is_under_nohup:
            signal.signal(signal_number, handler)


def run_server(app: Any, listener: socket.socket, announcement: str) -> None:
    """Print the announcement, and serve an ASGI application with uvicorn until the process is asked to stop."""
    import uvicorn

    config = uvicorn.Config(app, log_level="warning", ws="none", timeout_graceful_shutdown=1, proxy_headers=False)
    server = uvicorn.Server(config)
    # Open pages never close their connections, so cutting them off at shutdown is not an error to log.
    logging.getLogger("uvicorn.error").addFilter(lambda record: not server.should_exit)
    set_stop_handler(server.handle_exit)
    print(escape_control_characters(announcement), flush=True)
    server.run([listener])


def _is_loopback(host: str) -> bool:
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False
