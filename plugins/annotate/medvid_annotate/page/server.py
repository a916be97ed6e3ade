"""Serve the annotation page of a project until it is stopped."""

import argparse
import importlib.util
import secrets
import signal
import socket
from typing import TYPE_CHECKING

from medvid.faults import describe_failures
from medvid.formatting import escape_control_characters
from medvid.system.packages import install_command
from medvid_core.errors import ConfigError, DataError
from medvid_standard.hosting import listen, run_server, set_stop_handler

if TYPE_CHECKING:
    from medvid_annotate.project import Project

DEFAULT_PORT = 7861


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of the page."""
    parser.add_argument("--page", action="store_true", help="outline, track and correct objects in a local browser")
    parser.add_argument(
        "--port", metavar="N", type=int, help=f"the port of the page (default: {DEFAULT_PORT}; 0 takes a free one)"
    )


def open_port(arguments: argparse.Namespace) -> socket.socket | None:
    """Return the socket of the page, which only this machine can reach; None without ``--page``.

    Raises:
        ConfigError: the port is taken, the page's libraries are missing, or the options do not go together.
    """
    if not arguments.page:
        if arguments.port is not None:
            raise ConfigError("--port is that of the page. Add --page.")
        return None
    if arguments.format:
        raise ConfigError(
            "--format does not go with --page. When you have finished, repeat the command without --page."
        )
    if not all(map(importlib.util.find_spec, ("starlette", "uvicorn"))):
        raise ConfigError(f"--page needs Starlette and uvicorn. Type: {install_command('medvid-annotate[page]')}")
    return listen("127.0.0.1", DEFAULT_PORT if arguments.port is None else arguments.port)


def serve_page(project: Project, listener: socket.socket) -> None:
    """Serve the page until Ctrl-C, SIGTERM or the end of the terminal.

    Raises:
        MedvidError: there is no video, or SAM 2 cannot be loaded.
    """
    from medvid_annotate.page.editor import Editor
    from medvid_annotate.page.routes import create_app

    for line in (*project.notes, *(f"skipped  {line}" for line in describe_failures(project.skipped))):
        print(escape_control_characters(line))
    if not project.videos:
        raise DataError(f"{project.folder.source} holds no video that can be shown.")
    project.tracker.load()  # it may ask in the terminal before it downloads
    editor = Editor(project)
    token = secrets.token_urlsafe(24)
    address = f"http://127.0.0.1:{listener.getsockname()[1]}/{token}/"
    try:
        run_server(create_app(editor, token), listener, f"page     {address} (keep it to yourself; Ctrl-C stops it)")
    finally:
        listener.close()
        set_stop_handler(signal.default_int_handler)
        editor.propagation_worker.stop(wait=True)
