"""Write a working plugin for its author to build on."""

from __future__ import annotations

import re
from pathlib import Path

from medvid_core.errors import ConfigError

TEMPLATE = Path(__file__).parents[1] / "template"
_NAME = re.compile(r"[a-z][a-z0-9]*(-[a-z0-9]+)*")


def write_plugin(name: str, folder: Path) -> Path:
    """Write the package ``medvid-NAME``: a model, a data set, a loss and a metric, with tests and a file for CI.

    Args:
        name: what the model will be called.
        folder: where to.

    Returns:
        The folder of the package.

    Raises:
        ConfigError: the name is not valid, or its folder exists.
    """
    short = name.lower().replace("_", "-").removeprefix("medvid-")
    if not _NAME.fullmatch(short):
        raise ConfigError(f"{name!r} cannot name a plugin: use letters and digits, joined by '-', such as aorta-flow.")
    home = folder / f"medvid-{short}"
    if home.exists():
        raise ConfigError(f"{home} exists. Choose another name, or remove it.")
    words = {"medvid_pulse": f"medvid_{short.replace('-', '_')}", "pulse": short}
    for source in sorted(path for path in TEMPLATE.rglob("*") if path.is_file() and path.suffix != ".pyc"):
        path, text = source.relative_to(TEMPLATE).as_posix(), source.read_text("utf-8")
        for old, new in words.items():
            path, text = path.replace(old, new), text.replace(old, new)
        (home / path).parent.mkdir(parents=True, exist_ok=True)
        (home / path).write_text(text, encoding="utf-8")
    return home
