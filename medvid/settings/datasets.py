"""Find the data set that ``--data`` means: by its name, or by the layout of a folder, file or URL."""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from medvid.settings.layers import Layers
from medvid.settings.media_files import find_media, is_picture, is_result
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.parsing import parse_overrides
from medvid.system.reuse import reused
from medvid_core import remedies
from medvid_core.errors import ConfigError, did_you_mean, quoted
from medvid_core.plugins import Problem, Registry, normalise
from medvid_core.specs import DatasetSpec, resolve

_CREDENTIALS = re.compile(r"://[^/]*:.*@|https?://[^/]*@|\?", re.IGNORECASE)
"""In a URL: a password, a token in place of the user, or a query, which may be a signature."""
_DEEPEST = 3
"""So many folders down, a data set is looked for. An archive often unpacks into two folders of the same name."""
_MOST_INNER = 20
"""So many folders of one level are looked into. If there are more, they hold cases, and the search ends."""
_MOST_FIGURES = 5
"""So many pictures beside a data set are taken for its previews and figures."""


def located(place: str | Path) -> Path | str:
    """Return a path as a `Path`, and a URL as text.

    Raises:
        ConfigError: the URL may hold credentials, which a run would record.
    """
    text = str(place)
    if "://" not in text:
        return Path(place)
    if _CREDENTIALS.search(text):
        raise ConfigError("A URL must hold no password, token or query (?). Set credentials in the environment.")
    return text.rstrip("/")


def detect_dataset(registry: Registry, root: Path | str) -> DatasetSpec:
    """Return the one data set that can read the folder, file or URL ``root``, judging by file names.

    Raises:
        ConfigError: the path does not exist, no data set can read it, or several can.
    """
    if isinstance(root, str) and (remote := datasets_for(registry, root)):
        return remote[0]
    if isinstance(root, str) or not root.exists():
        names = [spec.name for spec in registry.specs(DatasetSpec) if not spec.can_read]
        remedy = did_you_mean(str(root), names).strip() or "Check the path, or see the names in: medvid-run plugins."
        raise ConfigError(f"There is no folder, file or data set {root}. {remedies.for_path(root, remedy)}")
    failed: list[Problem] = []
    able = _able(registry, root, failed)
    if len(able) == 1:
        return able[0]
    if not able:
        hints = [str(hint) for _, hint in registry.asked(DatasetSpec, "hint", root, failed) if hint]
        empty = root.is_dir() and not any(root.iterdir())
        what = f"{root} is empty." if empty else f"No data set knows the layout of {root} (see: medvid-run plugins)."
        said = [what, *hints] if hints else [f"{what} {suggest_layout(root)}"]
        raise ConfigError("\n".join([*said, *map(str, failed)]))
    several = ", ".join(spec.name for spec in able)
    raise ConfigError(f"--data {root} can be read as {several}. Say which: dataset={able[0].name}.")


def datasets_for(registry: Registry, root: Path | str, needs_labels: bool = True) -> list[DatasetSpec]:
    """Return the data sets that can read a folder, file or URL, judging by file names; none if it does not exist.

    A folder that `find_root` refuses has a layout only for those who do not need its labels and patients.
    """
    if isinstance(root, str):
        return [spec for spec in registry.specs(DatasetSpec) if spec.urls and spec.can_read]
    try:
        return _able(registry, find_root(registry, root), []) if root.exists() else []
    except ConfigError:
        return [] if needs_labels else _able(registry, root, [])


def find_root(registry: Registry, root: Path, named: DatasetSpec | None = None) -> Path:
    """Return the folder below ``root`` that holds a data set in a particular layout, or else ``root`` itself.

    A general layout would read such files without their patients and split, so it does so only if it is ``named``.

    Raises:
        ConfigError: ``root`` is only a part of a published data set, or holds a data set beside other data.
    """
    specs = [named] if named else registry.specs(DatasetSpec)
    particular = [spec for spec in specs if spec.can_read and not (spec.generic or spec.fallback)]
    if not root.is_dir() or not particular:
        return root
    if not named:  # a named layout may predict on a part, so indexing decides
        refuse_part(registry, root, particular)
    if any(_can_read(spec, root) for spec in particular) or _find_owner(root.resolve(), particular):
        return root
    below = _find_below(root, [spec for spec in particular if not spec.origin])  # shards may lie among their videos
    if not below:
        return root
    folder, spec = next(iter(below.items()))
    others = find_media(root, apart_from=folder).files
    if len(below) > 1 or len(others) > _MOST_FIGURES or not all(map(is_picture, others)):
        problem = f"holds other data beside a data set ({spec.name}). Move that, or give its folder"
        raise _make_refusal(registry, root, problem, folder)
    return folder


def refuse_part(registry: Registry, root: Path, specs: Sequence[DatasetSpec]) -> None:
    """Raise a ConfigError, which names the whole, if a folder is only a part of one of these published data sets."""
    folder = root.resolve()
    whole = None
    while spec := _find_owner(folder, specs):  # a part may lie in another, as A4C/Videos does
        whole = spec
        folder = folder.parent
    if whole:
        raise _make_refusal(registry, root, f"is only a part of a data set ({whole.name}). Give its folder", folder)


def _make_refusal(registry: Registry, root: Path, problem: str, folder: Path) -> ConfigError:
    lines = [f"{root} {problem}: --data {quoted(folder)}"]
    if able := _able(registry, root, []):
        lines.append(f"To read {root} without that data set's patients and split, add dataset={able[0].name}.")
    return ConfigError("\n".join(lines))


def _find_below(root: Path, specs: Sequence[DatasetSpec]) -> dict[Path, DatasetSpec]:
    """Return the folders that one of these layouts reads, on the first level below ``root`` that has any."""
    level = [root]
    for _ in range(_DEEPEST):
        level = [inner for folder in level for inner in sorted(folder.glob("[!._]*/"))]
        candidates = [folder for folder in level[:_MOST_INNER] if not is_result(folder)]
        found = {folder: spec for folder in candidates for spec in specs if _can_read(spec, folder)}
        if found or len(level) > _MOST_INNER:
            return found
        level = candidates
    return {}


def _find_owner(folder: Path, specs: Sequence[DatasetSpec]) -> DatasetSpec | None:
    """Return the published layout of the folder above, if this folder lies at its top and has no table of its own."""
    owners = [spec for spec in specs if _is_top_folder(folder, spec) and _can_read(spec, folder.parent)]
    readers = [spec for spec in specs if owners and _can_read(spec, folder)]
    if any(not spec.folders for spec in readers):
        return None
    return next((spec for spec in owners if spec not in readers), None)


def _is_top_folder(folder: Path, spec: DatasetSpec) -> bool:
    """Whether a folder fits one of the patterns in `DatasetSpec.folders`."""
    for pattern in spec.folders:
        name, _, content = pattern.partition("/")
        if folder.match(name) and (not content or any(folder.glob(content))):
            return True
    return False


def _can_read(spec: DatasetSpec, folder: Path) -> bool:
    with suppress(Exception, SystemExit):  # a neighbour may be locked; `_able` reports a plugin's own faults
        return bool(resolve(spec.can_read)(folder))
    return False


def _able(registry: Registry, root: Path, failed: list[Problem]) -> list[DatasetSpec]:
    able = [spec for spec, can_read in registry.asked(DatasetSpec, "can_read", root, failed) if can_read]
    return [spec for spec in able if not spec.generic] or able


def choose_dataset(registry: Registry, data: str | None, user: Layers, embedded: str) -> tuple[DatasetSpec, str]:
    """Return the data set and its root from ``--data NAME|PATH`` and the user's own settings; else the built-in one."""
    name, root = user.get("dataset.name"), user.get("dataset.root") or ""
    if data is not None:
        if not data.strip():  # an unset shell variable, most likely: the phantom must not stand in for the user's data
            raise ConfigError("--data is empty. Name a data set, or a folder or file of your own; or leave it out.")
        if normalise(data) in registry.names("dataset") and not Path(data).exists():
            named = registry.find("dataset", data).spec
            if isinstance(named, DatasetSpec) and named.can_read and not root:
                raise ConfigError(
                    f"--data {data}: there is no such folder or file here. {named.name!r} is also the name of a data "
                    "set layout: give the folder that holds the data."
                )
            name, root = data, ""
        else:
            root = data
            if user.origin("dataset.name") != COMMAND_LINE:
                name = None  # a stored configuration names the data it was made with, not the data asked for now
    place = located(root)
    if root and isinstance(place, Path):
        layout = registry.get(DatasetSpec, str(name)) if name else None
        place = reused(("root", place, layout), partial(find_root, registry, place, layout))
    if root:
        root = str(place.resolve()) if isinstance(place, Path) else place
    if name is None and root:
        return reused(("layout", place), partial(detect_dataset, registry, place)), root
    spec = registry.get(DatasetSpec, str(name or embedded))
    if isinstance(place, str) and not spec.urls:
        raise ConfigError(f"dataset={spec.name} reads no URL. Leave it out, or copy the data to a folder.")
    return spec, root


def check_words(settings: Sequence[str]) -> None:
    """Refuse settings that do not say how data are read.

    Raises:
        ConfigError: naming the first.
    """
    for key in parse_overrides(settings):
        if not key.startswith("dataset."):
            raise ConfigError(
                f"{key} cannot be set here. Settings that can: dataset=NAME and dataset.KEY=VALUE, which say how PATH "
                "is read."
            )


def parse_loose_settings(settings: Sequence[str]) -> dict[str, object] | None:
    """Return the options of `DatasetSpec.loose` that the settings give; None if a setting needs a data set."""
    given = dict(parse_overrides(settings))
    stills = given.pop("dataset.stills", None)
    if not isinstance(stills, bool | None) and stills != "by-name":
        raise ConfigError(f"dataset.stills={stills} must be true, false or by-name.")
    if given:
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
