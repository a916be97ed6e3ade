"""The folders of a run's caches: one on each host, for this user only, and removed when they are no longer needed."""

import itertools
import math
import platform
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
from accelerate import Accelerator
from torch import nn

from medvid.evaluation.output_cache import OutputCache
from medvid.settings.run import RunConfig
from medvid.system.private import open_private_folder, remove_after_exit
from medvid.training.feeding.budget import GB, RESERVE, Budget
from medvid.training.feeding.cache import DiskCache, is_stored
from medvid_core.cases import Case
from medvid_core.runtime.display import Display

MOST = 100 * GB
"""The largest budget that is chosen without being asked for."""
_LOOKED_AT = 1000
_WINDOWS_DRIVE = Path("/mnt/c")

Caches = tuple[DiskCache, DiskCache]


@contextmanager
def frame_caches(
    config: RunConfig,
    training: Sequence[Case],
    validation: Sequence[Case],
    epochs: float,
    accelerator: Accelerator | None,
    display: Display,
) -> Iterator[Caches | None]:
    """Yield the caches of training and of validation; None if nothing is kept.

    ``epochs`` is the number of epochs still to come. All processes of the ``accelerator`` enter the context together;
    if that is None, this process is alone.
    """
    some = itertools.chain(itertools.islice(training, _LOOKED_AT), itertools.islice(validation, _LOOKED_AT))
    if config.train.cache_gb == 0 or epochs <= 1 or not any(map(is_stored, some)):
        yield None
        return

    def open_caches(held: ExitStack) -> Caches | None:
        try:
            return _open(config, validation, epochs, held, display)
        except OSError as error:
            display.say(f"frames   are decoded in every epoch: {error}. To keep them, choose a disk with cache=DIR")
            return None

    with _open_once_per_host(open_caches, accelerator) as caches:
        yield caches


@contextmanager
def open_output_cache(config: RunConfig, network: nn.Module, accelerator: Accelerator) -> Iterator[OutputCache]:
    """Yield the cache of a network's outputs. All processes enter the context together.

    It keeps nothing for a GPU, which is quick at computing again, and would stand still while its batches are compared.
    """

    def open_budget(held: ExitStack) -> Budget | None:
        if accelerator.device.type == "cpu" and config.train.cache_gb != 0:
            with suppress(OSError):  # without a disk, the network computes again
                folder, size = _make_folder(config, held)
                budget = Budget(folder / "outputs", size // 2)  # at first, the decoded frames lie on the same disk
                budget.create()
                return budget
        return None

    with _open_once_per_host(open_budget, accelerator) as budget:
        yield OutputCache(network, budget.folder, budget.take) if budget else OutputCache(network)


@contextmanager
def _open_once_per_host[T](open_cache: Callable[[ExitStack], T], accelerator: Accelerator | None) -> Iterator[T]:
    """Yield what the first process of this host has opened. That process closes it at the end of the block."""

    def gather_objects(own: Any) -> list[Any]:
        return [own] if accelerator is None else accelerator.gather_objects(own)

    first = gather_objects(platform.node()).index(platform.node())
    with ExitStack() as held:
        is_first = accelerator is None or accelerator.process_index == first
        yield gather_objects(open_cache(held) if is_first else None)[first]


def _make_folder(config: RunConfig, held: ExitStack) -> tuple[Path, int]:
    """Make a folder, which ``held`` removes, and return it with the bytes that it may take.

    Raises:
        OSError: there is no disk with room that can be written to.
    """
    parent = Path(config.cache).expanduser().absolute() if config.cache else _temporary_disk()
    last = held.enter_context(ExitStack())
    outer = held.enter_context(open_private_folder(parent))  # before measuring: it removes what killed runs have left
    free, asked = shutil.disk_usage(outer).free, config.train.cache_gb
    size = int(min(free - RESERVE, min(free / 2, _free_on_windows(outer) / 2, MOST) if asked is None else asked * GB))
    if free <= RESERVE:
        raise OSError(f"{parent} has only {free / GB:.1f} GB free")
    last.enter_context(remove_after_exit(outer))
    folder = outer / "frames"
    folder.mkdir(0o700)
    held.callback(_withdraw, folder)
    return folder, size


def _open(config: RunConfig, validation: Sequence[Case], epochs: float, held: ExitStack, display: Display) -> Caches:
    """Make the caches of frames. OSError: see `_make_folder`."""
    folder, size = _make_folder(config, held)
    asked = config.train.cache_gb
    validated = _room_for(validation, config.clip.size, size // 2)
    budgets = Budget(folder / "train", size - validated), Budget(folder / "val", validated)
    for budget in budgets:
        budget.create()
    lowered = asked is not None and size < int(asked * GB)
    why = f"the disk has no room for train.cache_gb={asked:g}" if lowered else "train.cache_gb"
    line = f"frames   are kept in {folder.parents[1]} until training ends, up to {size / GB:.3g} GB ({why})"
    display.say(line, "message" if lowered else "detail")
    draws = epochs * config.clip.per_case if config.clip.sampling == "random" else 0
    return DiskCache(budgets[0], draws), DiskCache(budgets[1])


def _free_on_windows(folder: Path) -> float:
    """Return the bytes by which the virtual disk of WSL can grow, which claims a terabyte; elsewhere, infinity."""
    if "microsoft" in platform.release().lower() and not folder.is_relative_to("/mnt"):
        with suppress(OSError):
            return shutil.disk_usage(_WINDOWS_DRIVE).free
    return math.inf


def _room_for(cases: Sequence[Case], size: Sequence[int], most: int) -> int:
    """Return the bytes that are set aside for validation, which reads each of its frames again and again."""
    needed = 0
    for case in cases:
        needed += case.frames * (4 * math.prod(size) + 8192)
        if needed >= most:
            return most
    return needed


def _withdraw(folder: Path) -> None:
    """Take the folder away from loading processes that still write, so that it can be removed."""
    with suppress(OSError):
        folder.rename(folder.with_name("withdrawn"))


def _temporary_disk() -> Path:
    """Return the temporary folder, unless it lies in memory.

    Unlike the home folder, it is not backed up, and on a cluster it is usually a disk of the node, without a quota.

    Raises:
        OSError: there is none on a disk.
    """
    kinds = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    for folder in (Path(tempfile.gettempdir()).resolve(), Path("/var/tmp")):
        kind = next((kinds[each] for each in (folder, *folder.parents) if each in kinds), "")
        if folder.is_dir() and kind not in ("tmpfs", "ramfs"):
            return folder
    raise OSError("the temporary folder lies in memory")
