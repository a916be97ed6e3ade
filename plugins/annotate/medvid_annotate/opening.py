"""Find or create the output folder for a set of videos, and check that it belongs to them."""

from collections.abc import Sequence
from pathlib import Path

from medvid.settings.datasets import require_dataset_overrides
from medvid_core.errors import ConfigError, DataError, shell_quote
from medvid_core.remedies import advise_on_path
from medvid_standard.annotated import AnnotatedFolder


def open_folder(source: Path, out: Path | None, settings: Sequence[str], prompts: Path | None) -> AnnotatedFolder:
    """Return the output folder. Its stored settings and prompts apply unless new ones are given. Nothing is written.

    Raises:
        DataError: the videos do not exist.
        ConfigError: the output folder lies inside the source, or holds something else.
    """
    require_dataset_overrides(settings)
    folder = AnnotatedFolder.open(source) if out is None else None
    if folder is None:
        if not source.exists():
            raise DataError(
                f"There is no file or folder {source} to annotate. {advise_on_path(source, 'Check the path.')}"
            )
        source = source.resolve()
        name = source.name if source.is_dir() else source.stem
        folder = _open_output_folder(source, (out or source.with_name(f"{name}-annotated")).resolve())
    elif not folder.source.exists():
        raise DataError(
            f"The videos of {source} were at {folder.source}, which does not exist. Say where they are now: "
            f"medvid-run annotate VIDEOS --out {shell_quote(source)}"
        )
    folder.settings = list(settings) or folder.settings
    folder.prompts = prompts.resolve() if prompts else folder.prompts
    return folder


def _open_output_folder(source: Path, out: Path) -> AnnotatedFolder:
    """Return the project in ``out``, or a new one. An existing project is pointed at ``source``."""
    if out.is_relative_to(source):
        raise ConfigError(f"Masks inside {source} would be taken for videos. Give an --out outside it.")
    folder = AnnotatedFolder.open(out)
    if folder is None:
        if out.exists() and (not out.is_dir() or any(not path.name.startswith(".") for path in out.iterdir())):
            raise ConfigError(f"{out} exists, and annotate did not write it. Give a new or empty folder as --out.")
        return AnnotatedFolder(out, source)
    old_source = folder.source
    # The same videos may be named by their folder, or by a file in it. If the old source is gone, they have been moved.
    is_same = source in (old_source, old_source.parent) or (
        source.is_file() and source.parent in (old_source, old_source.parent)
    )
    if old_source.exists() and not is_same:
        raise ConfigError(f"{out} holds the masks of {old_source}. Give another --out for {source}.")
    folder.source = source
    return folder
