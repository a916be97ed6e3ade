"""Keep very long lists, such as a million cases, cheap in memory and time.

DataLoader workers normally each hold their own copy of a data set's list of cases. `SharedList` instead pickles the
items once into shared memory (a `_PackedList`), from which each worker unpickles only the items that it needs:

    list    worker     what the worker has
    long    spawned    the `_PackedList`, in place of the list
    long    forked     the inherited list, whose indexing is redirected to the `_PackedList`
    short   either     an ordinary copy

`pause_gc` keeps Python's garbage collector from traversing the objects again and again while they are created.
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
        # Of a long list: what the workers read.
        self._packed: _PackedList[T] | None = None
        # Of a short list: what a spawned worker copies its items from.
        self._packed_for_transfer: _PackedList[T] | None = None

    def pack(self) -> None:
        """Copy the items to shared memory, unless they are there already or the list is short."""
        if self._packed is None and len(self) >= MIN_SHARED_ITEMS:
            with pause_gc():
                self._packed = _pack_items(self)
            _freeze_gc_in_forks()

    @overload
    def __getitem__(self, index: SupportsIndex) -> T: ...
    @overload
    def __getitem__(self, index: slice) -> list[T]: ...
    def __getitem__(self, index: Any) -> Any:
        if self._packed is None:
            return super().__getitem__(index)
        is_forked_worker = os.getpid() != self._owner_pid
        if is_forked_worker:  # it must not touch the inherited objects
            return self._packed[index]
        return super().__getitem__(index)

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        """Tell pickle how to rebuild this list: as a class, and the arguments to call it with.

        A spawned worker gets a view of a long list, and a copy of a short one. Any other pickle holds a copy.
        """
        if not _is_spawning():
            return SharedList, (list(self),)
        self.pack()
        if self._packed is not None:
            return _PackedList, (self._packed.memory, self._packed.length)
        # A short list travels through shared memory too. Writing it to the pipe to the new process would block this
        # process until the new one has done its imports.
        if self._packed_for_transfer is None:
            self._packed_for_transfer = _pack_items(self)
        return SharedList, (self._packed_for_transfer,)


class _PackedList[T](Sequence[T]):
    """A read-only view of pickled items in shared memory, which is laid out as::

    pickle of items 0-31 | pickle of items 32-63 | … | int64 offset of each pickle, and of the last one's end
    """

    def __init__(self, memory: heap.Arena, length: int) -> None:
        self.memory = memory
        self.length = length
        self._bytes = np.frombuffer(memory.buffer, np.uint8)
        num_offsets = math.ceil(length / _ITEMS_PER_BLOCK) + 1
        offset_table_bytes = num_offsets * np.dtype(np.int64).itemsize
        self._offsets = self._bytes[-offset_table_bytes:].view(np.int64)
        # The index and the items of the block that was read last. As one tuple, they always change together.
        self._cached_block: tuple[int, list[T]] = -1, []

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
        if _is_spawning():
            return _PackedList, (self.memory, self.length)
        return SharedList, (list(self),)


def _is_spawning() -> bool:
    """Return whether this thread is pickling the arguments of a new process. Only then can memory be passed on."""
    return context.get_spawning_popen() is not None


def _pack_items[T](items: Sequence[T]) -> _PackedList[T]:
    """Pickle items into new shared memory, and return the view of it."""
    memory = _copy_to_shared_memory(_serialise_blocks(list(items)))
    return _PackedList(memory, len(items))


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

    The result is an ``Arena``: a memory-mapped file that ``multiprocessing`` can pass to a child. Its default file
    would be in ``/dev/shm``, which is small in containers: if that fills up, SIGBUS kills the process. The public
    ``multiprocessing.RawArray`` is no option, since it cannot be created while a process is spawned.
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
    """Map a file into memory. The mapping has a descriptor of its own, so the file may be closed."""
    descriptor = os.dup(file.fileno())
    memory = heap.Arena(size, descriptor)
    weakref.finalize(memory, os.close, descriptor)
    return memory


def _open_anonymous_file() -> IO[bytes]:
    """Open a file that has no name: in memory on Linux, else in the temporary folder."""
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
    """The process-wide state that `pause_gc` and `unfreeze_gc_afterwards` share.

    If one process makes several runs, it goes through this cycle::

        event                                     is_frozen   is_collection_due
        `pause_gc` ends with very many objects    True        False               gc.freeze()
        the run ends (`unfreeze_gc_afterwards`)   False       True                gc.unfreeze()
        the next `pause_gc` begins                False       False               gc.collect()

    ``gc.freeze`` exempts all existing objects from collection. Without the last step, the next run would freeze the
    garbage of the previous one.
    """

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
        num_new_objects = gc.get_count()[0]  # the net number created since the last collection
        if num_new_objects > _FREEZE_THRESHOLD:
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
