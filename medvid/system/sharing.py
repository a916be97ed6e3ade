"""Keep very long lists, such as a million cases, cheap in memory and time.

`SharedList` stores one copy of a list in shared memory for all DataLoader workers. `pause_gc` keeps Python's
garbage collector from traversing the objects again and again while they are created.
"""

import contextlib
import functools
import gc
import math
import os
import pickle
import sys
import weakref
from collections.abc import Iterable, Iterator, Sequence
from multiprocessing import context, heap
from tempfile import TemporaryFile
from typing import IO, Any, SupportsIndex, overload

import numpy as np

MIN_SHARED_ITEMS = 1000
"""Shorter lists are copied to each process."""

_ITEMS_PER_BLOCK = 32
"""Items that are pickled together. Their common field names and constants are stored once; unpickling takes 0.2 ms."""

_FREEZE_THRESHOLD = 500_000
"""Number of new objects above which `pause_gc` freezes the garbage collector."""


class SharedList[T](list[T]):
    """A list that DataLoader workers read from shared memory, item by item. It must not change after they start.

    A spawned worker receives a read-only view instead of a copy. A forked worker would copy every memory page in which
    it updates a reference count (copy-on-write), so call `pack` before forking.
    """

    def __init__(self, items: Iterable[T] = ()) -> None:
        super().__init__(items)
        self._owner_pid = os.getpid()
        # Both are copies in shared memory. Workers read ``_packed`` (a long list) item by item. ``_copied`` (a short
        # list) only carries the items to a spawned worker, which unpacks all of them into a list of its own.
        self._packed: _PackedList[T] | None = None
        self._copied: _PackedList[T] | None = None

    def pack(self) -> None:
        """Copy the items to shared memory, unless they are there already or the list is short."""
        if self._packed is None and len(self) >= MIN_SHARED_ITEMS:
            with pause_gc():
                self._packed = _PackedList(_copy_to_shared_memory(_serialise_blocks(list(self))), len(self))
            _freeze_gc_in_forks()

    @overload
    def __getitem__(self, index: SupportsIndex) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: Any) -> Any:
        if self._packed is None or os.getpid() == self._owner_pid:
            return super().__getitem__(index)
        return self._packed[index]  # in a forked worker, which must not touch the inherited objects

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        if context.get_spawning_popen() is not None:  # shared memory can be passed on only while a process is spawned
            self.pack()
            if self._packed is not None:
                return _PackedList, (self._packed.memory, self._packed.length)
            # Sending a short list through the pipe would block until the child has imported its libraries.
            if self._copied is None:
                self._copied = _PackedList(_copy_to_shared_memory(_serialise_blocks(list(self))), len(self))
            return SharedList, (self._copied,)
        return SharedList, (list(self),)


class _PackedList[T](Sequence[T]):
    """A read-only view of items in shared memory. Layout: pickled blocks of items, then the int64 block offsets."""

    def __init__(self, memory: heap.Arena, length: int) -> None:
        self.memory = memory
        self.length = length
        self._bytes = np.frombuffer(memory.buffer, np.uint8)
        num_offsets = math.ceil(length / _ITEMS_PER_BLOCK) + 1
        self._offsets = self._bytes[-8 * num_offsets :].view(np.int64)
        self._cached_block: tuple[int, list[T]] = -1, []  # the index and the items of the block that was read last

    def __len__(self) -> int:
        return self.length

    @overload
    def __getitem__(self, index: int) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: int | slice) -> T | list[T]:
        if isinstance(index, slice):
            return [self[item_index] for item_index in range(self.length)[index]]
        # Indexing a range resolves a negative index, and raises IndexError as a list would.
        block_index, index_in_block = divmod(range(self.length)[index], _ITEMS_PER_BLOCK)
        cached_index, items = self._cached_block
        if cached_index != block_index:
            pickled = self._bytes[self._offsets[block_index] : self._offsets[block_index + 1]]
            items = pickle.loads(pickled.data)
            self._cached_block = block_index, items
        return items[index_in_block]

    def __reduce__(self) -> tuple[Any, ...]:
        if context.get_spawning_popen() is None:
            return SharedList, (list(self),)
        return _PackedList, (self.memory, self.length)


def _serialise_blocks(items: Sequence[object]) -> Iterator[bytes]:
    """Yield the bytes of a `_PackedList`: the pickled blocks, then their offsets."""
    offsets = [0]
    for first in range(0, len(items), _ITEMS_PER_BLOCK):
        block = pickle.dumps(items[first : first + _ITEMS_PER_BLOCK], pickle.HIGHEST_PROTOCOL)
        yield block
        offsets.append(offsets[-1] + len(block))
    yield np.array(offsets, np.int64).tobytes()


def _copy_to_shared_memory(blocks: Iterable[bytes]) -> heap.Arena:
    """Copy bytes to memory that a spawned process can map. The file is anonymous, so a killed run leaves nothing.

    An arena is the storage behind ``multiprocessing.RawArray``, which cannot be created while a process is spawned.
    Its default file would be in ``/dev/shm``, which is small in containers: if that fills up, SIGBUS kills the process.
    """
    if sys.platform == "win32":
        blocks = list(blocks)
        memory = heap.Arena(sum(map(len, blocks)))
        for block in blocks:
            memory.buffer.write(block)
        return memory
    with _open_anonymous_file() as file:
        file.writelines(blocks)
        file.flush()
        return _map_file(file, file.tell())


def allocate_shared(size: int) -> heap.Arena:
    """Allocate ``size`` zero bytes of anonymous shared memory. A page uses memory only once it is written."""
    if sys.platform == "win32":
        return heap.Arena(size)
    with _open_anonymous_file() as file:
        file.truncate(size)
        return _map_file(file, size)


def _map_file(file: IO[bytes], size: int) -> heap.Arena:
    descriptor = os.dup(file.fileno())
    memory = heap.Arena(size, descriptor)
    weakref.finalize(memory, os.close, descriptor)
    return memory


def _open_anonymous_file() -> IO[bytes]:
    if hasattr(os, "memfd_create"):
        with contextlib.suppress(OSError):  # some kernels lack it
            return open(os.memfd_create("medvid"), "w+b")
    return TemporaryFile()


@functools.cache
def _freeze_gc_in_forks() -> None:
    """Keep the garbage collector of forked processes from writing to, and so copying, all objects of their parent."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=gc.freeze)


class _GcState:
    """Whether `pause_gc` has called ``gc.freeze``, and whether unfrozen objects still await a collection."""

    is_frozen = False
    is_collection_due = False


@contextlib.contextmanager
def pause_gc() -> Iterator[None]:
    """Disable the cyclic garbage collector while many long-lived objects are created; it would traverse them often.

    If very many were created, all existing objects are frozen (``gc.freeze``) until `unfreeze_gc_afterwards` ends.
    Reference counting still frees them.
    """
    if not gc.isenabled():
        yield
        return
    if _GcState.is_collection_due:
        _GcState.is_collection_due = False
        gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if gc.get_count()[0] > _FREEZE_THRESHOLD:  # the net number of objects created since the last collection
            _GcState.is_frozen = True
            gc.freeze()
        gc.enable()


@contextlib.contextmanager
def unfreeze_gc_afterwards() -> Iterator[None]:
    """Unfreeze the garbage collector after a run, so that the next run in this process can collect its garbage."""
    try:
        yield
    finally:
        if _GcState.is_frozen:
            _GcState.is_frozen = False
            _GcState.is_collection_due = True
            gc.unfreeze()
