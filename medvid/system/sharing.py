"""Hold a million cases: one copy for all loading processes, and no time lost to the garbage collector."""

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

FEWEST = 1000
"""Shorter lists are copied to each process."""

_BLOCK = 32
"""Items that are packed together: they share their names and constants, and are unpacked in 0.2 ms."""

_MANY_OBJECTS = 500_000


class SharedList[T](list[T]):
    """A list that loading processes read from shared memory, an item at a time. It must not change after they start.

    A spawned process gets a read-only sequence instead of a copy. A forked one would copy every page in which it counts
    a reference, so call `pack` before forking.
    """

    def __init__(self, items: Iterable[T] = ()) -> None:
        super().__init__(items)
        self._owner = os.getpid()
        self._packed: _Packed[T] | None = None
        self._copied: _Packed[T] | None = None

    def pack(self) -> None:
        """Put the items into shared memory, unless they are there already or are few."""
        if self._packed is None and len(self) >= FEWEST:
            with collector_paused():
                self._packed = _Packed(_shared(_blocks(list(self))), len(self))
            _spare_forks()

    @overload
    def __getitem__(self, number: SupportsIndex) -> T: ...
    @overload
    def __getitem__(self, number: slice) -> list[T]: ...
    def __getitem__(self, number: Any) -> Any:
        if self._packed is None or os.getpid() == self._owner:
            return super().__getitem__(number)
        return self._packed[number]

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        if context.get_spawning_popen() is not None:  # only then can memory be handed over
            self.pack()
            if self._packed is not None:
                return _Packed, (self._packed.memory, self._packed.length)
            # Through the pipe, the list would hold up this process until the other one has imported its libraries.
            if self._copied is None:
                self._copied = _Packed(_shared(_blocks(list(self))), len(self))
            return SharedList, (self._copied,)
        return SharedList, (list(self),)


class _Packed[T](Sequence[T]):
    """Items in shared memory: the blocks, then their offsets. They are pickled, but never stored."""

    def __init__(self, memory: heap.Arena, length: int) -> None:
        self.memory, self.length = memory, length
        self._bytes = np.frombuffer(memory.buffer, np.uint8)
        self._offsets = self._bytes[-8 * (math.ceil(length / _BLOCK) + 1) :].view(np.int64)
        self._latest: tuple[int, list[T]] = -1, []

    def __len__(self) -> int:
        return self.length

    @overload
    def __getitem__(self, number: int) -> T: ...
    @overload
    def __getitem__(self, number: slice) -> list[T]: ...
    def __getitem__(self, number: int | slice) -> T | list[T]:
        if isinstance(number, slice):
            return [self[each] for each in range(self.length)[number]]
        block, place = divmod(range(self.length)[number], _BLOCK)
        latest = self._latest
        if latest[0] != block:
            latest = self._latest = (
                block,
                pickle.loads(self._bytes[self._offsets[block] : self._offsets[block + 1]].data),
            )
        return latest[1][place]

    def __reduce__(self) -> tuple[Any, ...]:
        if context.get_spawning_popen() is None:
            return SharedList, (list(self),)
        return _Packed, (self.memory, self.length)


def _blocks(items: Sequence[object]) -> Iterator[bytes]:
    """Yield what `_Packed` holds."""
    offsets = [0]
    for first in range(0, len(items), _BLOCK):
        yield (block := pickle.dumps(items[first : first + _BLOCK], -1))
        offsets.append(offsets[-1] + len(block))
    yield np.array(offsets, np.int64).tobytes()


def _shared(blocks: Iterable[bytes]) -> heap.Arena:
    """Return bytes in memory that a spawned process can map. It is in no folder, so nothing remains of a killed run.

    An arena is what lies behind ``multiprocessing.RawArray``, which cannot be made while a process is being spawned.
    Its own file would lie in ``/dev/shm``, which is small in containers: if it fills up, the process dies of SIGBUS.
    """
    if sys.platform == "win32":
        memory = heap.Arena(sum(map(len, blocks := list(blocks))))
        for block in blocks:
            memory.buffer.write(block)
        return memory
    with _nameless_file() as file:
        file.writelines(blocks)
        file.flush()
        return _map_file(file, file.tell())


def allocate_shared(size: int) -> heap.Arena:
    """Return this many zero bytes in memory like that of `_shared`. A page takes room only once it is written."""
    if sys.platform == "win32":
        return heap.Arena(size)
    with _nameless_file() as file:
        file.truncate(size)
        return _map_file(file, size)


def _map_file(file: IO[bytes], size: int) -> heap.Arena:
    descriptor = os.dup(file.fileno())
    memory = heap.Arena(size, descriptor)
    weakref.finalize(memory, os.close, descriptor)
    return memory


def _nameless_file() -> IO[bytes]:
    if hasattr(os, "memfd_create"):
        with contextlib.suppress(OSError):  # some kernels lack it
            return open(os.memfd_create("medvid"), "w+b")
    return TemporaryFile()


@functools.cache
def _spare_forks() -> None:
    """Keep the garbage collector of forked processes from writing to, and so copying, all objects of their parent."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=gc.freeze)


class _Collector:
    """Whether objects are hidden from the collector of cycles, and whether it has yet to look at some that were."""

    frozen = False
    due = False


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Make many lasting objects without the collector of cycles, which would walk over all of them again and again.

    If they are very many, it ignores all objects that exist by then, until `collector_restored` ends. They are still
    freed when nothing refers to them.
    """
    if not gc.isenabled():
        yield
        return
    if _Collector.due:
        _Collector.due = False
        gc.collect()
    gc.disable()
    try:
        yield
    finally:
        if gc.get_count()[0] > _MANY_OBJECTS:
            _Collector.frozen = True
            gc.freeze()
        gc.enable()


@contextlib.contextmanager
def collector_restored() -> Iterator[None]:
    """Let the collector see all objects again after a run: the next one in this process must not keep its remains."""
    try:
        yield
    finally:
        if _Collector.frozen:
            _Collector.frozen, _Collector.due = False, True
            gc.unfreeze()
