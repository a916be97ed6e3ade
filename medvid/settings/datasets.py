"""Find the data set that ``--data`` means: by its name, or by the layout of a folder, file or URL.

Plugins declare data sets as `DatasetSpec` objects. Most describe a *layout*, an arrangement of files that their
``can_read`` recognises. A *specific* layout, such as that of a published data set, provides its patients and official
split. A *generic* one, such as class folders, fits many folders, so it is used only if no specific one does.

`choose_dataset` is the entry point. For a path, it first corrects the folder (`find_root`), and then detects the layout
(`detect_dataset`). Throughout this module, a location of type `Path` is local, and one of type `str` is a URL.
"""

import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from medvid.settings.dataset_root import find_root, list_readers
from medvid.settings.layers import Layers
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.parsing import parse_overrides
from medvid.system.reuse import get_or_compute
from medvid_core import remedies
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.plugins import PluginProblem, Registry, normalise_name
from medvid_core.specs import DatasetSpec

_CREDENTIALS = re.compile(r"://[^/]*:.*@|https?://[^/]*@|\?", re.IGNORECASE)
"""In a URL: a password, a token in place of the user, or a query, which may be a signature."""


def choose_dataset(registry: Registry, data: str | None, user: Layers, default_name: str) -> tuple[DatasetSpec, str]:
    """Return the data set, and its root as an absolute path or a URL. The root is "" if the user has given none.

    The data set is, in this order:

    1. the one that ``--data NAME`` or the user's setting ``dataset=NAME`` names;
    2. the one whose layout the root has;
    3. the one called ``default_name``.
    """
    name, given_root = _read_name_and_root(registry, data, user)
    if not given_root:
        return registry.get(DatasetSpec, str(name or default_name)), ""

    location = parse_location(given_root)
    if isinstance(location, Path):
        named_spec = registry.get(DatasetSpec, str(name)) if name else None
        # `get_or_compute` reuses an earlier result with the same key, so that a folder is not searched again.
        location = get_or_compute(("root", location, named_spec), partial(find_root, registry, location, named_spec))
    root = str(location.resolve()) if isinstance(location, Path) else location
    if name is None:
        return get_or_compute(("layout", location), partial(detect_dataset, registry, location)), root

    spec = registry.get(DatasetSpec, str(name or default_name))
    is_url = isinstance(location, str)
    if is_url and not spec.urls:
        raise ConfigError(f"dataset={spec.name} reads no URL. Leave it out, or copy the data to a folder.")
    return spec, root


def _read_name_and_root(registry: Registry, data: str | None, user: Layers) -> tuple[object, str]:
    """Return the data set's name (None if none is given) and its root ("" if none is given), both unchecked.

    They come from the settings ``dataset.name`` and ``dataset.root``, unless ``--data`` gives a name or a path.
    """
    name = user.get("dataset.name")
    root = user.get("dataset.root") or ""
    if data is None:
        return name, root
    if not data.strip():  # probably an unset shell variable: the built-in phantom must not replace the user's data
        raise ConfigError(
            f"{spell_option('data')} is empty. Name a data set, or a folder or file of your own; or leave it out."
        )

    is_location = normalise_name(data) not in registry.names("dataset") or Path(data).exists()
    if is_location:
        # A name in a stored configuration is that of the earlier data, so only a typed one applies to this location.
        typed_name = name if user.origin("dataset.name") == COMMAND_LINE else None
        return typed_name, data

    named_spec = registry.find("dataset", data).spec
    if isinstance(named_spec, DatasetSpec) and named_spec.can_read and not root:  # a layout, which needs a folder
        raise ConfigError(
            f"{spell_option('data')} {data}: there is no such folder or file here. {named_spec.name!r} is also the "
            "name of a data set layout: give the folder that holds the data."
        )
    return data, ""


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
    if isinstance(root, str):
        url_readers = _list_url_readers(registry)
        if not url_readers:
            raise _make_not_found_error(registry, root)
        return url_readers[0]
    if not root.exists():
        raise _make_not_found_error(registry, root)
    problems: list[PluginProblem] = []
    readers = list_readers(registry, root, problems)
    if len(readers) == 1:
        return readers[0]
    if not readers:
        raise _make_unknown_layout_error(registry, root, problems)
    reader_names = ", ".join(spec.name for spec in readers)
    raise ConfigError(
        f"{spell_option('data')} {root} can be read as {reader_names}. Say which: dataset={readers[0].name}."
    )


def _list_url_readers(registry: Registry) -> list[DatasetSpec]:
    return [spec for spec in registry.specs(DatasetSpec) if spec.urls and spec.can_read]


def _make_not_found_error(registry: Registry, root: Path | str) -> ConfigError:
    """Return the error for a location that does not exist. It may be the misspelt name of a data set without files."""
    names = [spec.name for spec in registry.specs(DatasetSpec) if not spec.can_read]
    remedy = did_you_mean(str(root), names).strip() or "Check the path, or see the names in: medvid-run plugins."
    return ConfigError(f"There is no folder, file or data set {root}. {remedies.advise_on_path(root, remedy)}")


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
        return _list_url_readers(registry)
    if not root.exists():
        return []
    try:
        return list_readers(registry, find_root(registry, root), problems=[])
    except ConfigError:
        return [] if needs_labels else list_readers(registry, root, problems=[])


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

    The result depends on the overrides:

        no settings                 ``{}``
        ``dataset.stills=true``     ``{"stills": True}``
        any other setting           None, since it needs a known data set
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
