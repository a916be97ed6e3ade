"""Start the server for a model, and clean up its temporary files when it stops.

The command ``serve`` calls `serve`, which puts these parts together::

    Guard (token, password) --+--> the demo page (page_routes.py) --+--> InferenceService (one clip at a time)
                              +--> the HTTP API (api/routes.py) ----+
"""

import ipaddress
import os
import secrets
import signal
import socket
from dataclasses import replace
from pathlib import Path

from medvid.cohort.pseudonyms import KEY_FILE
from medvid.prediction.predictor import Predictor
from medvid_core.models.build import get_model_info
from medvid_core.runs.stored import StoredRun
from medvid_deploy.publish.bundle import MANIFEST, read_manifest
from medvid_deploy.serve import page
from medvid_deploy.serve.api.routes import create_api
from medvid_deploy.serve.guard import Guard
from medvid_deploy.serve.limits import Limits
from medvid_deploy.serve.page_routes import create_page
from medvid_deploy.serve.service import InferenceService
from medvid_deploy.serve.workspace import UPLOADS, open_workspace
from medvid_standard.hosting import run_server, set_stop_handler


def serve(
    run: Path,
    listener: socket.socket,
    limits: Limits,
    password: str,
    announcement: str,
    *,
    token: str,
    adapt: bool | None = None,
    frames_at_rate: int | None = None,
    precision: str = "float32",
) -> None:
    """Serve a model until Ctrl-C, SIGTERM or the end of the terminal. It changes the process's environment.

    Args:
        run: a run directory, a model file, or the folder of a cross-validation.
        listener: the listening socket.
        limits: the largest clip.
        password: what visitors must enter; empty for none.
        announcement: printed once the page is built.
        token: what the path of every request must begin with; empty for none.
        adapt: the setting ``clip.adapt`` (test-time normalisation) for all clips; None leaves it unset.
        frames_at_rate: replaces the limit of frames if the model subsamples videos to a fixed rate (``clip.rate``).
        precision: see `Predictor.load`.

    Raises:
        CheckpointError: the model cannot be loaded.
    """
    predictor = Predictor.load(run, precision=precision)
    if predictor.info.rate and frames_at_rate:
        limits = replace(limits, frames=frames_at_rate)
    loaded = predictor.stored
    for note in predictor.describe_loaded_file():
        print(f"note     {note}")
    intended_use, synthetic = read_intended_use(loaded.runs[0] if loaded.runs else loaded.home)
    heading_html = page.render_heading(
        predictor.info, intended_use, synthetic, list(map(get_model_info, predictor.members))
    )
    set_stop_handler(signal.default_int_handler)
    with open_workspace() as folder:
        os.environ[KEY_FILE] = str(folder / "key")  # a temporary key: the page's pseudonyms need not be stable
        (folder / "key").write_text(secrets.token_hex(32), "ascii")
        service = InferenceService(predictor.model, folder / UPLOADS, limits, adapt=adapt)
        loopback = ipaddress.ip_address(listener.getsockname()[0]).is_loopback
        api = create_api(service, intended_use, synthetic, bool(password), token)
        app = Guard(create_page(service, heading_html), api, loopback, password, token)
        try:
            run_server(app, listener, announcement)
        finally:
            service.stop()


def read_intended_use(home: Path) -> tuple[str, bool]:
    """Return the intended use of the model in a folder, and whether it is known to be trained on synthetic clips."""
    if (home / MANIFEST).is_file():
        manifest = read_manifest(home, home)
        return manifest.intended_use, manifest.synthetic
    return "", StoredRun(home).synthetic
