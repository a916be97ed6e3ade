"""The folders of a run's caches: one on each host, for this user only, and removed when they are no longer needed.

- `open_frame_caches` caches decoded frames during the training loop, so that later epochs need not decode them again.
- `open_output_cache` caches the network's outputs, so that the fits and scores after training can share them.

The folders are made in the one that the setting ``cache`` names, or else in a temporary folder on a disk. The first
process of each host creates them, and the other processes of that host use them too::

    PARENT/PRIVATE/frames/train     PRIVATE is a folder that only this user can read
    PARENT/PRIVATE/frames/val
    PARENT/PRIVATE/frames/outputs   in another PRIVATE folder
"""

import itertools
import math
import platform
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
from accelerate import Accelerator
from torch import nn

from medvid.evaluation.output_cache import OutputCache
from medvid.settings.run import RunConfig
from medvid.system.private import open_private_folder, remove_after_exit
from medvid.training.feeding.budget import GB, RESERVED_BYTES, Budget
from medvid.training.feeding.cache import DiskCache, is_stored
from medvid_core.cases import Case
from medvid_core.runtime.display import Display

MAX_DEFAULT_BYTES = 100 * GB
"""The largest size of a cache if ``train.cache_gb`` is not set."""
_MAX_INSPECTED_CASES = 1000
"""This many cases of each split are inspected to decide whether any video is read from files."""
_PLANES_PER_FRAME = 4  # three colours and a mask, with one byte per pixel
_FRAME_OVERHEAD_BYTES = 8192  # two disk blocks
_WINDOWS_DRIVE = Path("/mnt/c")

Caches = tuple[DiskCache, DiskCache]
"""The frame cache of training, and that of validation."""


@contextmanager
def open_frame_caches(
    config: RunConfig,
    training: Sequence[Case],
    validation: Sequence[Case],
    epochs: float,
    accelerator: Accelerator | None,
    display: Display,
) -> Iterator[Caches | None]:
    """Yield the frame caches of training and of validation; None if nothing is cached.

    ``epochs`` is the number of epochs still to come. All processes of the ``accelerator`` enter the context together;
    if that is None, this process is alone.
    """
    inspected = itertools.chain(
        itertools.islice(training, _MAX_INSPECTED_CASES), itertools.islice(validation, _MAX_INSPECTED_CASES)
    )
    if config.train.cache_gb == 0 or epochs <= 1 or not any(map(is_stored, inspected)):
        yield None
        return

    def open_caches(exit_stack: ExitStack) -> Caches | None:
        try:
            return _create_frame_caches(config, validation, epochs, exit_stack, display)
        except OSError as error:
            display.say(f"frames   are decoded in every epoch: {error}. To keep them, choose a disk with cache=DIR")
            return None

    with _open_once_per_host(open_caches, accelerator) as caches:
        yield caches


@contextmanager
def open_output_cache(config: RunConfig, network: nn.Module, accelerator: Accelerator) -> Iterator[OutputCache]:
    """Yield the cache of a network's outputs. All processes enter the context together.

    On a GPU it caches nothing: recomputing is fast there, and the GPU would idle while the cache compares a batch with
    those that it has stored.
    """

    def open_budget(exit_stack: ExitStack) -> Budget | None:
        if accelerator.device.type == "cpu" and config.train.cache_gb != 0:
            with suppress(OSError):  # without a disk, the network computes again
                folder, size = _make_folder(config, exit_stack)
                # Take only half of the space, since the frame cache uses the same disk until the training loop ends.
                budget = Budget(folder / "outputs", size // 2)
                budget.create()
                return budget
        return None

    with _open_once_per_host(open_budget, accelerator) as budget:
        yield OutputCache(network, budget.folder, budget.take) if budget else OutputCache(network)


@contextmanager
def _open_once_per_host[T](open_cache: Callable[[ExitStack], T], accelerator: Accelerator | None) -> Iterator[T]:
    """Yield what the first process of this host has opened. That process closes it at the end of the block."""
    with ExitStack() as exit_stack:
        if accelerator is None:
            yield open_cache(exit_stack)
            return
        host_by_rank = accelerator.gather_objects(platform.node())
        first_rank_on_host = host_by_rank.index(platform.node())
        opened = open_cache(exit_stack) if accelerator.process_index == first_rank_on_host else None
        opened_by_rank = accelerator.gather_objects(opened)
        yield opened_by_rank[first_rank_on_host]


def _make_folder(config: RunConfig, exit_stack: ExitStack) -> tuple[Path, int]:
    """Create a cache folder, which ``exit_stack`` removes, and return it with the bytes that it may use.

    Raises:
        OSError: there is no writable disk with enough space.
    """
    parent = Path(config.cache).expanduser().absolute() if config.cache else _find_temporary_disk()
    # The clean-up has three steps:
    # 1. `_rename_for_removal` keeps loader processes from writing any more;
    # 2. `open_private_folder` removes the folder;
    # 3. the process that `remove_after_exit` has started, in case this one is killed, ends.
    # An exit stack unwinds in reverse, so reserve the place of step 3 first.
    closed_last = exit_stack.enter_context(ExitStack())
    # Open it before measuring the free space, because this removes the caches that killed runs have left.
    private_folder = exit_stack.enter_context(open_private_folder(parent))
    free_bytes = shutil.disk_usage(private_folder).free
    budget_bytes = _choose_budget_bytes(config.train.cache_gb, private_folder, free_bytes)
    if free_bytes <= RESERVED_BYTES:
        raise OSError(f"{parent} has only {free_bytes / GB:.1f} GB free")
    closed_last.enter_context(remove_after_exit(private_folder))
    folder = private_folder / "frames"
    folder.mkdir(0o700)
    exit_stack.callback(_rename_for_removal, folder)
    return folder, budget_bytes


def _choose_budget_bytes(cache_gb: float | None, folder: Path, free_bytes: int) -> int:
    """Return the size of a cache: ``cache_gb``, or by default half of the free space, as far as the disk has room."""
    if cache_gb is None:
        requested_bytes = min(free_bytes / 2, _measure_wsl_free_bytes(folder) / 2, MAX_DEFAULT_BYTES)
    else:
        requested_bytes = cache_gb * GB
    return int(min(free_bytes - RESERVED_BYTES, requested_bytes))


def _create_frame_caches(
    config: RunConfig, validation: Sequence[Case], epochs: float, exit_stack: ExitStack, display: Display
) -> Caches:
    """Create the frame caches of training and of validation. Raises an OSError as `_make_folder` does."""
    folder, budget_bytes = _make_folder(config, exit_stack)
    validation_bytes = _estimate_validation_bytes(validation, config.clip.size, budget_bytes // 2)
    training_budget = Budget(folder / "train", budget_bytes - validation_bytes)
    validation_budget = Budget(folder / "val", validation_bytes)
    training_budget.create()
    validation_budget.create()
    _announce_frame_caches(display, folder.parents[1], budget_bytes, config.train.cache_gb)
    clips_per_video = epochs * config.clip.per_case if config.clip.sampling == "random" else 0
    return DiskCache(training_budget, clips_per_video), DiskCache(validation_budget)


def _announce_frame_caches(display: Display, parent: Path, budget_bytes: int, requested_gb: float | None) -> None:
    """Say where the frames are cached: as a mere detail, unless the user has asked for more space than there is."""
    line = f"frames   are kept in {parent} until training ends, up to {budget_bytes / GB:.3g} GB"
    if requested_gb is not None and budget_bytes < int(requested_gb * GB):
        display.say(f"{line} (the disk has no room for train.cache_gb={requested_gb:g})", "message")
    else:
        display.say(f"{line} (train.cache_gb)", "detail")


def _measure_wsl_free_bytes(folder: Path) -> float:
    """Return the free bytes of the Windows drive, since WSL's virtual disk claims a terabyte; elsewhere, infinity."""
    if "microsoft" in platform.release().lower() and not folder.is_relative_to("/mnt"):
        with suppress(OSError):
            return shutil.disk_usage(_WINDOWS_DRIVE).free
    return math.inf


def _estimate_validation_bytes(cases: Sequence[Case], frame_size: Sequence[int], max_bytes: int) -> int:
    """Return the bytes to reserve for validation, which reads each of its frames again and again."""
    frame_bytes = _PLANES_PER_FRAME * math.prod(frame_size) + _FRAME_OVERHEAD_BYTES
    needed_bytes = 0
    for case in cases:
        needed_bytes += case.frames * frame_bytes
        if needed_bytes >= max_bytes:
            return max_bytes
    return needed_bytes


def _rename_for_removal(folder: Path) -> None:
    """Rename the folder, so that loader processes can no longer write into it, and it can be removed."""
    with suppress(OSError):
        folder.rename(folder.with_name("withdrawn"))


def _find_temporary_disk() -> Path:
    """Return a temporary folder that is on a disk, and not in memory.

    Unlike the home folder, it is not backed up, and on a cluster it is usually a disk of the node, without a quota.

    Raises:
        OSError: there is none on a disk.
    """
    file_systems = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    for folder in (Path(tempfile.gettempdir()).resolve(), Path("/var/tmp")):
        file_system = next((file_systems[path] for path in (folder, *folder.parents) if path in file_systems), "")
        if folder.is_dir() and file_system not in ("tmpfs", "ramfs"):
            return folder
    raise OSError("the temporary folder is in memory, not on a disk")
