"""Publish a model with its card: to the Hugging Face Hub (hf://OWNER/NAME, private by default), or to a folder.

Three files are sent: the weights, the card and a manifest. None holds a case, a path, a date or a hash of your data.
To look at them first, add --dry-run; or push to a folder, edit its README.md, and push that folder.
"""

import argparse
import json
from pathlib import Path

from medvid.formatting import escape_control_characters
from medvid.system.private import open_private_folder
from medvid_core.errors import ConfigError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``push``."""
    add = parser.add_argument
    add("run_or_file", metavar="RUN|FILE", type=Path, help="a run directory, a model file, or a folder that push wrote")
    add("target", metavar="TARGET", help="hf://OWNER/NAME, or a new folder")
    add(
        "settings",
        metavar="key=value",
        nargs="*",
        help="for a setting that holds a path, the name to publish instead, e.g. model.weights=NAME",
    )
    add("--intended-use", metavar="TEXT", default="", help="what the model is for, in your words")
    add(
        "--license",
        metavar="NAME",
        default="",
        help="the licence of the weights, as the hub names it: apache-2.0, cc-by-nc-4.0",
    )
    add("--data-license", metavar="TEXT", default="", help="the terms of the training data")
    add("--pretrained-license", metavar="TEXT", default="", help="the terms of the weights that training started from")
    add("--evaluation", metavar="DIR", type=Path, action="append", help="also show this result of evaluate; repeatable")
    add("--dry-run", action="store_true", help="show everything that would be published, and send nothing")
    add("--public", action="store_true", help="let everybody see the repository")
    add(
        "--yes",
        action="store_true",
        help="confirm that the terms of the data and of the pretrained weights allow you to publish",
    )


def run(arguments: argparse.Namespace) -> None:
    """Run the command ``push``."""
    from medvid_deploy.publish import bundle, hub

    repository = hub.parse_repository(arguments.target)
    if repository is None and arguments.public:
        raise ConfigError(f"--public is for the hub, but {arguments.target} is a folder. Write hf://OWNER/NAME.")
    if repository is None and not arguments.dry_run:
        with bundle.create_folder_atomically(Path(arguments.target), "Remove it, or choose another folder.") as folder:
            _prepare_files(folder, arguments)
        print(escape_control_characters(f"wrote    {', '.join(bundle.FILES)} into the folder {arguments.target}"))
        return
    with open_private_folder("") as folder:
        restrictions = _prepare_files(folder, arguments)
        if repository is None or arguments.dry_run:
            print(escape_control_characters(f"{_format_contents(folder)}\nNothing was sent."))
            return
        if restrictions and not arguments.yes:
            raise ConfigError("The model inherits the terms above. If they allow you to pass it on, add --yes.")
        hub.upload(folder, repository, arguments.public)
    visibility = "public" if arguments.public else "private"
    print(escape_control_characters(f"pushed   {', '.join(bundle.FILES)} to {repository} ({visibility})"))


def _prepare_files(folder: Path, arguments: argparse.Namespace) -> tuple[str, ...]:
    """Put the files to publish into a folder, print their terms and notes, and return the inherited terms."""
    from medvid.settings.parsing import parse_overrides
    from medvid_deploy.publish import bundle
    from medvid_deploy.publish.card import NO_RESULT, PublisherStatement
    from medvid_deploy.publish.pack import pack

    source = arguments.run_or_file
    evaluations = arguments.evaluation or []
    statement = PublisherStatement(
        **{name: getattr(arguments, name) for name in PublisherStatement.__dataclass_fields__}
    )
    notes: list[str] = []
    if not (source / bundle.MANIFEST).is_file():
        notes = pack(source, folder, statement, evaluations, parse_overrides(arguments.settings))
    elif statement != PublisherStatement() or evaluations or arguments.settings:
        raise ConfigError(f"{source} has its card, and is sent as it is. Edit its {bundle.CARD}, or push the run.")
    else:
        bundle.copy_files(source, folder)
    manifest = bundle.verify_files(folder, source)
    lines = [f"terms    of {restriction}" for restriction in manifest.restrictions]
    lines += [f"note     {note}" for note in (*manifest.needs, *notes)]
    if not manifest.intended_use:
        lines.append("note     No intended use is stated: see --intended-use.")
    if NO_RESULT.encode() in (folder / bundle.CARD).read_bytes():
        lines.append("note     No result is known to belong to these weights: see --evaluation.")
    for line in lines:
        print(escape_control_characters(line), flush=True)
    return manifest.restrictions


def _format_contents(folder: Path) -> str:
    """Return all text in the files to publish, for ``--dry-run``."""
    from medvid_core.io import checkpoint
    from medvid_core.models.info import ModelInfo
    from medvid_core.runs.stored import StoredRun
    from medvid_deploy.publish.bundle import CARD, MANIFEST
    from medvid_deploy.publish.header import to_readable_dict

    header = checkpoint.read_header(folder / StoredRun.MODEL)
    fields = {**header, **to_readable_dict(ModelInfo.from_dict(header["model"]))}
    lines = [f"{key}: {json.dumps(value, ensure_ascii=False)}" for key, value in fields.items() if key != "model"]
    texts = {name: (folder / name).read_text("utf-8") for name in (CARD, MANIFEST)}
    texts[StoredRun.MODEL] = "\n".join(["The weights, and this header:", *lines, ""])
    return "\n".join(f"=== {name}, {(folder / name).stat().st_size:,} bytes\n{text}" for name, text in texts.items())
