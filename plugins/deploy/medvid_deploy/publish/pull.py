"""Fetch a model that medvid-run push has published: from the Hugging Face Hub (hf://OWNER/NAME), or from a folder.

Three files are taken and checked; nothing is executed or installed. The new folder can be used wherever a run can.
"""

import argparse
import warnings
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from medvid.formatting import escape_control_characters
from medvid.system.cache_folder import get_default_cache_root
from medvid.system.packages import install_command
from medvid_core.errors import CheckpointError, ConfigError, MedvidError, PluginError, shell_quote


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``pull``."""
    parser.add_argument("source", metavar="SOURCE", help="hf://OWNER/NAME, hf://OWNER/NAME@REVISION, or a folder")
    parser.add_argument("--out", metavar="DIR", type=Path, help="the new folder (default: runs/NAME)")


def run(arguments: argparse.Namespace) -> None:
    """Run the command ``pull``."""
    from medvid_deploy.publish import bundle, hub

    source = hub.parse_repository(arguments.source)
    if source is None and not Path(arguments.source).is_dir():
        raise CheckpointError(f"There is no folder {arguments.source}. For a model on the hub, write hf://OWNER/NAME.")
    out = arguments.out or Path("runs", Path(source.name if source else arguments.source).resolve().name)
    with bundle.create_folder_atomically(out, "Remove it, or choose another --out.") as folder:
        if source is None:
            bundle.copy_files(Path(arguments.source), folder)
            commit = ""
        else:
            commit = f", commit {hub.download(source, folder)}"
        manifest = bundle.verify_files(folder, arguments.source)
        missing = _list_missing_plugins(manifest.requires)
        if not missing:
            _check_description(folder, arguments.source)
    lines = [
        f"pulled   {arguments.source}{commit} (checksum verified)",
        f"for      {manifest.intended_use or 'no stated use'}",
        *(f"terms    of {restriction}" for restriction in manifest.restrictions),
        *(f"note     {need}" for need in manifest.needs),
        f"card     {out / bundle.CARD}",
    ]
    if missing:
        lines.append(f"needs    plugins, which are code. If you trust them: {install_command(*missing)}")
    print(escape_control_characters("\n".join([*lines, f"use it   medvid-run predict {shell_quote(out)} VIDEO"])))


def fetch_model(address: str) -> Path:
    """Return the folder of a published model in the user's cache, checked as by ``pull``. Each commit is fetched once.

    Raises:
        MedvidError: it cannot be fetched, is damaged, or needs a plugin that is not installed.
    """
    from medvid_deploy.publish import bundle, hub

    source = hub.parse_repository(address)
    assert source is not None
    commit = hub.find_commit(source)
    out = get_default_cache_root().with_name("models") / source.name.replace("/", "--") / commit
    if not out.is_dir():
        try:
            with bundle.create_folder_atomically(out, "Remove it.") as folder:
                hub.download(replace(source, revision=commit), folder)
                bundle.verify_files(folder, address)
        except ConfigError, OSError:
            # If the folder exists now, another process of the same job has fetched the model in the meantime.
            if not out.is_dir():
                raise
    try:
        manifest = bundle.verify_files(out, address)
    except (CheckpointError, OSError) as error:
        raise CheckpointError(f"The copy of {address} is damaged. Remove {out}, and it is fetched again.") from error
    if missing := _list_missing_plugins(manifest.requires):
        raise PluginError(f"{address} needs plugins, which are code. If you trust them: {install_command(*missing)}")
    _check_description(out, address)
    for restriction in manifest.restrictions:
        warnings.warn(f"{address} is subject to the terms of {restriction}.", stacklevel=2)
    return out


def _list_missing_plugins(required: Mapping[str, str]) -> list[str]:
    from medvid_core.plugins import normalise_name, registry

    installed = set(map(normalise_name, registry().distributions))
    return [f"{name}>={min_version}" for name, min_version in required.items() if normalise_name(name) not in installed]


def _check_description(folder: Path, source: str) -> None:
    """Check that the installed plugins can read a model's description. No network is built."""
    from medvid_core.io import checkpoint
    from medvid_core.models.info import ModelInfo
    from medvid_core.runs.stored import StoredRun

    try:
        _ = ModelInfo.from_dict(checkpoint.read_header(folder / StoredRun.MODEL)["model"]).spec
    except MedvidError as error:
        raise CheckpointError(f"{source} cannot be used: {error} Upgrade medvid and the model's plugin.") from error
