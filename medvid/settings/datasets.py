"""Find the data set that ``--data`` means: by its name, or by the layout of a folder, file or URL.

Plugins declare data sets as `DatasetSpec` objects. Most describe a *layout*, an arrangement of files that their
``can_read`` recognises. A *specific* layout, such as that of a published data set, provides its patients and official
split. A *generic* one, such as class folders, fits many folders, so it is used only if no specific one does.

`choose_dataset` is the entry point. For a path, it first corrects the folder (`find_root`), and then detects the layout
(`detect_dataset`). If ``downloads/echo`` holds a published data set:

    --data downloads/echo           is read with that data set's layout
    --data downloads                is corrected to downloads/echo, if it holds no other data
    --data downloads/echo/Videos    is rejected, since a generic layout would lose the patients and the split

Throughout this module, a location of type `Path` is local, and one of type `str` is a URL. Each *spec* is a
`DatasetSpec`, and a *reader* of a folder is a spec whose ``can_read`` accepts it.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from medvid.settings.layers import Layers
from medvid.settings.media_files import find_media, is_image_file, is_result_folder
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.parsing import parse_overrides
from medvid.system.reuse import get_or_compute
from medvid_core import remedies
from medvid_core.caller import spell_argument, spell_option
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.plugins import PluginProblem, Registry, normalise_name
from medvid_core.specs import DatasetSpec, resolve

_CREDENTIALS = re.compile(r"://[^/]*:.*@|https?://[^/]*@|\?", re.IGNORECASE)
"""In a URL: a password, a token in place of the user, or a query, which may be a signature."""
_MAX_SEARCH_DEPTH = 3
"""How many folder levels are searched for a data set. An archive often unpacks into two nested folders of one name."""
_MAX_FOLDERS_PER_LEVEL = 20
"""How many folders of one level are searched. A level with more holds cases, so the search ends there."""
_MAX_FIGURES = 5
"""Up to this many images beside a data set are assumed to be its previews and figures."""


def parse_location(location: str | Path) -> Path | str:
    """Return a path as a `Path`, and a URL as text.

    Raises:
        ConfigError: the URL may hold credentials, which a run would record.
    """
    text = str(location)
    if "://" not in text:
        return Path(location)
    if _CREDENTIALS.search(text):
        raise ConfigError("A URL must hold no password, token or query (?). Set credentials in the environment.")
    return text.rstrip("/")


def detect_dataset(registry: Registry, root: Path | str) -> DatasetSpec:
    """Return the one data set that can read the folder, file or URL ``root``, judging by file names.

    Raises:
        ConfigError: the path does not exist, no data set can read it, or several can.
    """
    if isinstance(root, str) and (remote_specs := find_matching_datasets(registry, root)):
        return remote_specs[0]
    if isinstance(root, str) or not root.exists():
        names = [spec.name for spec in registry.specs(DatasetSpec) if not spec.can_read]
        remedy = did_you_mean(str(root), names).strip() or "Check the path, or see the names in: medvid-run plugins."
        raise ConfigError(f"There is no folder, file or data set {root}. {remedies.advise_on_path(root, remedy)}")
    problems: list[PluginProblem] = []
    readers = _list_readers(registry, root, problems)
    if len(readers) == 1:
        return readers[0]
    if not readers:
        raise _make_unknown_layout_error(registry, root, problems)
    reader_names = ", ".join(spec.name for spec in readers)
    raise ConfigError(
        f"{spell_option('data')} {root} can be read as {reader_names}. Say which: dataset={readers[0].name}."
    )


def _make_unknown_layout_error(registry: Registry, root: Path, problems: list[PluginProblem]) -> ConfigError:
    """Return the error for a path that no data set reads, with the plugins' hints and their ``problems``."""
    hints = [str(hint) for _, hint in registry.probe_path(DatasetSpec, "hint", root, problems) if hint]
    if root.is_dir() and not any(root.iterdir()):
        problem = f"{root} is empty."
    else:
        problem = f"No data set knows the layout of {root} (see: medvid-run plugins)."
    lines = [problem, *hints] if hints else [f"{problem} {suggest_layout(root)}"]
    return ConfigError("\n".join([*lines, *map(str, problems)]))


def find_matching_datasets(registry: Registry, root: Path | str, needs_labels: bool = True) -> list[DatasetSpec]:
    """Return the data sets that can read a folder, file or URL, judging by file names; none if it does not exist.

    `find_root` rejects a folder such as ``echo/Videos``, whose labels and patients lie outside it. Such a folder
    matches only with ``needs_labels=False``.
    """
    if isinstance(root, str):
        return [spec for spec in registry.specs(DatasetSpec) if spec.urls and spec.can_read]
    try:
        return _list_readers(registry, find_root(registry, root), []) if root.exists() else []
    except ConfigError:
        return [] if needs_labels else _list_readers(registry, root, [])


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
    is_dataset = any(_can_read(spec, root) for spec in specific_specs)
    if is_dataset or _find_enclosing_dataset(root.resolve(), specific_specs):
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
    if readers := _list_readers(registry, root, []):
        lines.append(f"To read {root} without that data set's patients and split, add dataset={readers[0].name}.")
    return ConfigError("\n".join(lines))


def _find_nested_datasets(root: Path, specs: Sequence[DatasetSpec]) -> dict[Path, DatasetSpec]:
    """Return the folders that one of these layouts reads, on the first level below ``root`` that has any."""
    level = [root]
    for _ in range(_MAX_SEARCH_DEPTH):
        level = [subfolder for folder in level for subfolder in sorted(folder.glob("[!._]*/"))]
        candidates = [folder for folder in level[:_MAX_FOLDERS_PER_LEVEL] if not is_result_folder(folder)]
        datasets = {folder: spec for folder in candidates for spec in specs if _can_read(spec, folder)}
        if datasets or len(level) > _MAX_FOLDERS_PER_LEVEL:
            return datasets
        level = candidates
    return {}


def _find_enclosing_dataset(folder: Path, specs: Sequence[DatasetSpec]) -> DatasetSpec | None:
    """Return the data set of the parent folder, if this folder is only a part of it, as ``echo/Videos`` is of ``echo``.

    A folder that can be read by itself, with the same layout or with an unpublished one, is a data set of its own.
    """
    parent_readers = [spec for spec in specs if _is_top_folder(folder, spec) and _can_read(spec, folder.parent)]
    if not parent_readers:
        return None
    folder_readers = [spec for spec in specs if _can_read(spec, folder)]
    has_unpublished_layout = any(not spec.folders for spec in folder_readers)  # only published ones list `folders`
    if has_unpublished_layout:
        return None
    return next((spec for spec in parent_readers if spec not in folder_readers), None)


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
    # Any failure counts as "no": a neighbouring folder may be locked, and `_list_readers` reports a plugin's faults.
    with suppress(Exception, SystemExit):
        return bool(resolve(spec.can_read)(folder))
    return False


def _list_readers(registry: Registry, root: Path, problems: list[PluginProblem]) -> list[DatasetSpec]:
    """List the data sets that can read ``root``. Generic layouts are listed only if no specific one can."""
    readers = [spec for spec, can_read in registry.probe_path(DatasetSpec, "can_read", root, problems) if can_read]
    return [spec for spec in readers if not spec.generic] or readers


def choose_dataset(registry: Registry, data: str | None, user: Layers, default_name: str) -> tuple[DatasetSpec, str]:
    """Return the data set and its root, from ``--data NAME|PATH`` and the user's settings, or else the default one."""
    name, root = _read_name_and_root(registry, data, user)
    location = parse_location(root)
    if root and isinstance(location, Path):
        layout = registry.get(DatasetSpec, str(name)) if name else None
        location = get_or_compute(("root", location, layout), partial(find_root, registry, location, layout))
    if root:
        root = str(location.resolve()) if isinstance(location, Path) else location
    if name is None and root:
        return get_or_compute(("layout", location), partial(detect_dataset, registry, location)), root
    spec = registry.get(DatasetSpec, str(name or default_name))
    if isinstance(location, str) and not spec.urls:
        raise ConfigError(f"dataset={spec.name} reads no URL. Leave it out, or copy the data to a folder.")
    return spec, root


def _read_name_and_root(registry: Registry, data: str | None, user: Layers) -> tuple[object, str]:
    """Return the data set's name, or None, and its root, or "". ``--data`` may be a name or a path."""
    name = user.get("dataset.name")
    root = user.get("dataset.root") or ""
    if data is None:
        return name, root
    if not data.strip():  # probably an unset shell variable: the phantom must not replace the user's data
        raise ConfigError(
            f"{spell_option('data')} is empty. Name a data set, or a folder or file of your own; or leave it out."
        )
    is_dataset_name = normalise_name(data) in registry.names("dataset") and not Path(data).exists()
    if not is_dataset_name:
        if user.origin("dataset.name") != COMMAND_LINE:
            name = None  # a stored configuration names the data it was made with, not the new data
        return name, data
    named_spec = registry.find("dataset", data).spec
    if isinstance(named_spec, DatasetSpec) and named_spec.can_read and not root:
        raise ConfigError(
            f"{spell_option('data')} {data}: there is no such folder or file here. {named_spec.name!r} is also the "
            "name of a data set layout: give the folder that holds the data."
        )
    return data, ""


def require_dataset_overrides(settings: Sequence[str]) -> None:
    """Check that the overrides hold only ``dataset`` settings.

    Raises:
        ConfigError: there is another one. The message names the first.
    """
    for key in parse_overrides(settings):
        if not key.startswith("dataset."):
            raise ConfigError(
                f"{key} cannot be set here. Settings that can: dataset=NAME and dataset.KEY=VALUE, which say how PATH "
                "is read."
            )


def parse_loose_settings(settings: Sequence[str]) -> dict[str, object] | None:
    """Return the options of `DatasetSpec.loose`, which finds videos to predict on in a folder of unknown layout.

    Its only setting is ``dataset.stills``. The result is None if there is any other, which needs a known data set.
    """
    overrides = dict(parse_overrides(settings))
    stills = overrides.pop("dataset.stills", None)
    if not isinstance(stills, bool | None) and stills != "by-name":
        raise ConfigError(f"dataset.stills={stills} must be true, false or by-name.")
    if overrides:
        return None
    return {} if stills is None else {"stills": stills}


def suggest_layout(root: Path) -> str:
    """Return what to do with a folder or file that no data set can read."""
    if root.is_dir() and not any(root.iterdir()):
        return "Give the folder that holds your videos."
    if root.is_dir():
        return (
            "List your videos in a manifest.csv (file, mask or label), use class folders, or add dataset=annotations "
            "dataset.annotations=FILE."
        )
    if root.suffix.lower() in (".zip", ".7z", ".rar", ".tgz") or root.name.lower().endswith(".tar.gz"):
        return "Unpack the archive, and give its folder."
    if root.suffix.lower() in (".xlsx", ".xls", ".ods"):
        return "Save the table as CSV."
    return "Give a folder of annotated videos, or a CSV table of them. A single video is for medvid-run predict."
