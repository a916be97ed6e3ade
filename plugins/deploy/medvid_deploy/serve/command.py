"""Show a page on which to try a model: drop a clip, and see overlay, curves and measurements.

The address holds a secret token, unless there is a password. Programs send clips to api/v1/predict under it. Only this
machine is served, unless --host says otherwise. No clip and no result is kept. Stop with Ctrl-C.
"""

import argparse
import importlib.util
import ipaddress
import os
import secrets
import socket

from medvid.cli.options import add_options
from medvid.formatting import joined
from medvid.system.packages import install_command
from medvid_core.errors import ConfigError
from medvid_deploy.serve.limits import FRAMES_AT_RATE, Limits
from medvid_standard.hosting import listen

PASSWORD_VARIABLE = "MEDVID_SERVE_PASSWORD"
_LIBRARIES = ("fastapi", "uvicorn", "python_multipart", "pycocotools")
_EXPOSURE_WARNING = (
    "Other machines can reach this page, and nothing is encrypted. For patients' clips, use an SSH tunnel instead."
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``serve``."""
    add = parser.add_argument
    defaults = Limits()
    add_options(parser, "run", "device", "precision")
    add(
        "settings",
        metavar="key=value",
        nargs="*",
        default=[],
        help="clip.adapt=false turns test-time normalisation off; clip.adapt=true applies it even for a model that "
        "does not store the appearance statistics of its training videos",
    )
    add(
        "--host", metavar="ADDRESS", default="127.0.0.1", help="where to listen (default: 127.0.0.1, this machine only)"
    )
    add("--port", metavar="N", type=int, default=7860, help="default: 7860; 0 takes a free one")
    add(
        "--password",
        action="store_true",
        help="generate a password that visitors must enter, in place of the token in the address; if "
        f"{PASSWORD_VARIABLE} is set, they must enter its value instead, even without this option",
    )
    add(
        "--max-megabytes",
        metavar="N",
        type=int,
        default=defaults.megabytes,
        help=f"the largest upload (default: {defaults.megabytes})",
    )
    add(
        "--max-frames",
        metavar="N",
        type=int,
        help=f"the most frames of a video (default: {defaults.frames}, or {FRAMES_AT_RATE} for a model with clip.rate)",
    )
    add(
        "--max-side",
        metavar="N",
        type=int,
        default=defaults.side,
        help=f"the longest side of a frame, in pixels (default: {defaults.side})",
    )
    add(
        "--max-wait",
        metavar="S",
        type=int,
        default=defaults.wait,
        help=f"how long an API request may wait for its turn (default: {defaults.wait} s)",
    )


def run(arguments: argparse.Namespace) -> None:
    """Run the command ``serve``."""
    from medvid.settings.inference_overrides import parse_adapt

    adapt = parse_adapt(arguments.settings)
    frames = Limits.frames if arguments.max_frames is None else arguments.max_frames
    frames_at_rate = FRAMES_AT_RATE if arguments.max_frames is None else None
    limits = Limits(megabytes=arguments.max_megabytes, frames=frames, side=arguments.max_side, wait=arguments.max_wait)
    if missing := [name for name in _LIBRARIES if importlib.util.find_spec(name) is None]:
        raise ConfigError(f"serve needs {joined(missing)}. Type: {install_command('medvid-deploy[serve]')}")
    from medvid_deploy.serve.server import serve

    password = os.environ.get(PASSWORD_VARIABLE) or (secrets.token_urlsafe(12) if arguments.password else "")
    token = "" if password else secrets.token_urlsafe(24)
    with listen(arguments.host, arguments.port) as listener:
        serve(
            arguments.run_or_file,
            listener,
            limits,
            password,
            _describe_access(listener, password, token),
            token=token,
            adapt=adapt,
            frames_at_rate=frames_at_rate,
            precision=arguments.precision,
        )


def _describe_access(listener: socket.socket, password: str, token: str) -> str:
    """Return the lines that tell the user how to reach the page and the API."""
    from medvid_deploy.serve.api.routes import OPENAPI

    host, port = listener.getsockname()[:2]
    address = ipaddress.ip_address(host)
    if address.is_unspecified:
        url_host = socket.gethostname()
    elif address.version == 6:
        url_host = f"[{host}]"
    else:
        url_host = host
    lines = [] if address.is_loopback else [f"warning  {_EXPOSURE_WARNING}"]
    if password:
        password_text = f"as in {PASSWORD_VARIABLE}" if os.environ.get(PASSWORD_VARIABLE) else password
        lines.append(f"password {password_text}; any user name")
    root = f"http://{url_host}:{port}/{token}".removesuffix("/")
    lines.append(f"page     {root}/ ({'keep it to yourself; ' if token else ''}Ctrl-C stops it)")
    lines.append(f"api      {root}{OPENAPI}")
    return "\n".join(lines)
