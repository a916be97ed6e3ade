"""Keep what was learnt about the files of a data set, so that the next start need not open them again.

A fact holds for one `FileVersion`. It is stored under a hash of that version, in one file for each data set in the
user's cache folder. If that file is lost or cannot be written, a start only takes longer.
"""

import hashlib
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import MsgspecError, msgpack

from medvid.media.files import FileVersion
from medvid.system.cache_folder import default_root
from medvid_core.data.cases import Stamps
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import ConfigError
from medvid_core.io.files import atomic_write
from medvid_core.plugins import registry
from medvid_core.remarks import Note

FEWEST = 100
"""Fewer facts are learnt again in a moment, so they leave nothing in the cache."""


def _locate(root: Path | str | None, topic: str) -> Path:
    """Return the cache file of a data set. Other versions of the packages may read files differently."""
    name = repr([os.path.abspath(str(root)), topic, registry().distributions])
    return default_root().with_name("files") / hashlib.sha256(name.encode()).hexdigest()[:32]


def load_facts[T](root: Path | str | None, topic: str, kind: type[T]) -> dict[Any, T]:
    """Return what `store_facts` has stored about a data set; nothing if that cannot be read."""
    try:
        return msgpack.decode(_locate(root, topic).read_bytes(), type=dict[Any, kind])  # type: ignore[valid-type]
    except OSError, ConfigError, MsgspecError:  # ConfigError: the user has no home folder
        return {}


def store_facts(root: Path | str | None, topic: str, facts: Mapping[Any, object], is_costly: bool = False) -> None:
    """Replace the facts about a data set, if they are enough to be worth it, or if it ``is_costly`` to learn them."""
    if root is not None and (is_costly or len(facts) >= FEWEST):
        with suppress(OSError, ConfigError):
            (file := _locate(root, topic)).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with atomic_write(file) as temporary:
                temporary.write_bytes(msgpack.encode(facts))


@dataclass
class _Facts:
    """Encoded facts by their keys: those that were ``stored``, and those that were ``used`` since."""

    stored: dict[bytes, bytes]
    used: dict[bytes, bytes] = field(default_factory=dict)


_current: list[_Facts] = []  # not a context variable, which the threads of a pool would not see


@contextmanager
def remembering_files(root: Path | str | None) -> Iterator[None]:
    """Let `recall` use the facts about a data set. What was learnt is kept even if the block is interrupted."""
    _current.append(facts := _Facts(load_facts(root, "headers", bytes)))
    is_complete = False
    try:
        yield
        is_complete = True
    finally:
        _current[:] = [each for each in _current if each is not facts]
        if facts.used.keys() - facts.stored.keys():
            store_facts(root, "headers", facts.used if is_complete else facts.stored | facts.used)


def recall[T](question: str, file: FileVersion, kind: type[T], learn: Callable[[], T]) -> T:
    """Return the answer to a question about a file, which ``learn`` finds out unless it is known. Errors are not kept.

    ``kind`` is the type of the answer: plain data, or data classes of plain data, without paths or identifiers.
    """
    if not _current:
        return learn()
    facts = _current[-1]
    key = hashlib.blake2b(repr((question, tuple(file))).encode(), digest_size=16).digest()
    if (encoded := facts.used.get(key) or facts.stored.get(key)) is not None:
        with suppress(MsgspecError):
            answer = msgpack.decode(encoded, type=kind)
            facts.used[key] = encoded
            return answer
    answer = learn()
    with suppress(TypeError):  # a plugin has put something there that is no plain data
        facts.used[key] = msgpack.encode(answer)
    return answer


class PlainInfo(NamedTuple):
    """A `CineInfo` as plain data, for `recall`.

    Attributes:
        info: with plain times.
        header_fps: if its times are `Stamps`, their one rate; otherwise empty.
    """

    info: CineInfo
    header_fps: tuple[float | None, ...]

    @classmethod
    def pack(cls, info: CineInfo) -> PlainInfo:
        """Return the plain form."""
        plain = replace(info, times_s=tuple(info.times_s))
        return cls(plain, (info.times_s.header_fps,) if isinstance(info.times_s, Stamps) else ())

    def unpack(self, *more_notes: Note) -> CineInfo:
        """Return the original, with any further notes."""
        times_s = Stamps(self.info.times_s, *self.header_fps) if self.header_fps else self.info.times_s
        return replace(self.info, notes=(*self.info.notes, *more_notes), times_s=times_s)
