"""Correct or reject a ``--data`` folder that lies above or below the root of a data set.

If ``downloads/echo`` holds a published data set:

    --data downloads/echo           is its root
    --data downloads                is corrected to downloads/echo, if it holds no other data
    --data downloads/echo/Videos    is rejected, since the patients and the split lie outside it

Each *spec* is a `DatasetSpec` that describes a *layout*: an arrangement of files that its ``can_read`` recognises. A
*specific* layout, such as that of a published data set, provides its patients and official split. A *generic* one, such
as class folders, fits many folders. The *readers* of a folder are the specs whose ``can_read`` accepts it.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from medvid.settings.media_files import find_media, is_image_file, is_result_folder
from medvid_core.caller import spell_argument
from medvid_core.errors import ConfigError
from medvid_core.plugins import PluginProblem, Registry
from medvid_core.specs import DatasetSpec, resolve

_MAX_SEARCH_DEPTH = 3
"""How many folder levels are searched for a data set. An archive often unpacks into two nested folders of one name."""
_MAX_FOLDERS_PER_LEVEL = 20
"""How many folders of one level are searched. A level with more holds cases, so the search ends there."""
_MAX_FIGURES = 5
"""Up to this many images beside a data set are assumed to be its previews and figures."""
_VISIBLE_FOLDERS = "[!._]*/"
"""The glob pattern of subfolders whose names begin with neither a dot nor an underscore."""


def find_root(registry: Registry, root: Path, named_spec: DatasetSpec | None = None) -> Path:
    """Return the folder below ``root`` that holds a data set with a specific layout, or else ``root`` itself.

    Otherwise a generic layout would read these files, and lose their patients and splits. If the user chose a layout
    with ``dataset=``, it is passed as ``named_spec``, and no other layout is considered.

    Raises:
        ConfigError: ``root`` is a subfolder of a published data set, or holds a data set beside other data.
    """
    specs = [named_spec] if named_spec else registry.specs(DatasetSpec)
    specific_specs = [spec for spec in specs if spec.can_read and not (spec.generic or spec.fallback)]
    if not root.is_dir() or not specific_specs:
        return root
    if not named_spec:  # a user who names the layout may predict on a subfolder
        reject_dataset_subfolder(registry, root, specific_specs)
    if any(_can_read(spec, root) for spec in specific_specs):
        return root
    if _find_enclosing_dataset(root.resolve(), specific_specs):  # such a subfolder of the named layout
        return root
    # Converted copies (with an `origin`) are not searched for: shards may lie beside their original videos.
    original_specs = [spec for spec in specific_specs if not spec.origin]
    return _descend_to_dataset(registry, root, original_specs)


def _descend_to_dataset(registry: Registry, root: Path, specs: Sequence[DatasetSpec]) -> Path:
    """Return the only data set below ``root``, as in ``downloads`` → ``downloads/echo``; ``root`` if there is none."""
    nested_datasets = _find_nested_datasets(root, specs)
    if not nested_datasets:
        return root
    folder, spec = next(iter(nested_datasets.items()))
    other_files = find_media(root, excluded_folder=folder).files
    are_only_figures = len(other_files) <= _MAX_FIGURES and all(map(is_image_file, other_files))
    if len(nested_datasets) > 1 or not are_only_figures:
        problem = f"holds other data beside a data set ({spec.name}). Move that, or give its folder"
        raise _make_folder_error(registry, root, problem, folder)
    return folder


def reject_dataset_subfolder(registry: Registry, root: Path, specs: Sequence[DatasetSpec]) -> None:
    """Raise a `ConfigError` that names the right folder if ``root`` is a subfolder of one of these data sets."""
    folder = root.resolve()
    enclosing_spec = None
    while spec := _find_enclosing_dataset(folder, specs):  # subfolders may be nested, as in A4C/Videos
        enclosing_spec = spec
        folder = folder.parent
    if enclosing_spec:
        raise _make_folder_error(
            registry, root, f"is only a part of a data set ({enclosing_spec.name}). Give its folder", folder
        )


def _make_folder_error(registry: Registry, root: Path, problem: str, folder: Path) -> ConfigError:
    lines = [f"{root} {problem}: {spell_argument('data', folder)}"]
    if readers := list_readers(registry, root, problems=[]):
        lines.append(f"To read {root} without that data set's patients and split, add dataset={readers[0].name}.")
    return ConfigError("\n".join(lines))


def _find_nested_datasets(root: Path, specs: Sequence[DatasetSpec]) -> dict[Path, DatasetSpec]:
    """Return the folders that one of these layouts reads, on the first level below ``root`` that has any."""
    level = [root]
    for _ in range(_MAX_SEARCH_DEPTH):
        level = [subfolder for folder in level for subfolder in sorted(folder.glob(_VISIBLE_FOLDERS))]
        candidates = [folder for folder in level[:_MAX_FOLDERS_PER_LEVEL] if not is_result_folder(folder)]
        datasets = {folder: spec for folder in candidates for spec in specs if _can_read(spec, folder)}
        if datasets or len(level) > _MAX_FOLDERS_PER_LEVEL:
            return datasets
        level = candidates
    return {}


def _find_enclosing_dataset(folder: Path, specs: Sequence[DatasetSpec]) -> DatasetSpec | None:
    """Return the layout of the parent folder, if this folder is only a part of it, as ``echo/Videos`` is of ``echo``.

    The folder is a data set of its own, and no such part, if the parent's layout or an unpublished one reads it alone.
    """
    parent_layouts = [spec for spec in specs if _is_top_folder(folder, spec) and _can_read(spec, folder.parent)]
    if not parent_layouts:
        return None
    own_layouts = [spec for spec in specs if _can_read(spec, folder)]
    has_unpublished_layout = any(not spec.folders for spec in own_layouts)  # only published ones list `folders`
    if has_unpublished_layout:
        return None
    return next((spec for spec in parent_layouts if spec not in own_layouts), None)


def _is_top_folder(folder: Path, spec: DatasetSpec) -> bool:
    """Return whether a layout expects this folder at its top level.

    The pattern ``Videos`` matches a folder of that name, and ``*/*_frame.png`` any folder that holds such a file.
    """
    for pattern in spec.folders:
        name, _, content = pattern.partition("/")
        if folder.match(name) and (not content or any(folder.glob(content))):
            return True
    return False


def _can_read(spec: DatasetSpec, folder: Path) -> bool:
    # Any failure counts as "no": a neighbouring folder may be locked, and `list_readers` reports a plugin's faults.
    with suppress(Exception, SystemExit):
        return bool(resolve(spec.can_read)(folder))
    return False


def list_readers(registry: Registry, root: Path, problems: list[PluginProblem]) -> list[DatasetSpec]:
    """List the data sets that can read ``root``. Generic layouts are listed only if no specific one can."""
    readers = [spec for spec, can_read in registry.probe_path(DatasetSpec, "can_read", root, problems) if can_read]
    return [spec for spec in readers if not spec.generic] or readers
