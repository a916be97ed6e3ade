"""What is stored of data and settings says what they are, not how the code is laid out."""

import re
from collections import Counter
from dataclasses import dataclass, make_dataclass, replace
from pathlib import Path

import numpy as np
import pytest

import medvid
import medvid_core
import medvid_standard
from medvid.system.hashes import hash_value, to_plain_data
from medvid_core.data.cases import Source
from medvid_core.errors import ConfigError


@dataclass(frozen=True)
class Drawn:
    """How something is drawn."""

    seed: int
    size: tuple[int, int] = (8, 8)


def test_neither_a_class_nor_a_new_option_changes_a_hash():
    moved = make_dataclass("Renamed", [("seed", int), ("size", tuple, (8, 8)), ("speed", float, 1.0)])
    assert hash_value(Drawn(3)) == hash_value(moved(3)) == hash_value({"seed": 3})
    others = [Drawn(4), Drawn(3, (8, 9)), moved(3, speed=2.0)]
    assert len({hash_value(each) for each in (Drawn(3), *others)}) == 4


def test_a_reader_may_move_within_its_package():
    source = Source(reader="lab.old.place:read", options=Drawn(3))
    assert to_plain_data(source) == {"reader": "lab:read", "options": {"seed": 3}}
    assert hash_value(source) == hash_value(replace(source, reader="lab.new:read"))
    assert hash_value(source) != hash_value(replace(source, reader="other.new:read"))
    assert to_plain_data(Source(reader="medvid_standard.datasets.layouts.echo_phantom:read_echo")) == {
        "reader": "read_echo"
    }


def test_no_two_readers_of_ours_have_one_name():
    code = [Path(package.__file__).parent for package in (medvid, medvid_core, medvid_standard)]
    paths = [path for folder in code for path in folder.rglob("*.py") if "template" not in path.parts]
    found = [re.findall(r'f"\{__name__\}:(\w+)"', path.read_text("utf-8")) for path in paths]
    names = Counter(name for each in found for name in set(each))
    assert len(names) > 8
    assert set(names.values()) == {1}


def test_arrays_count_by_content_and_what_cannot_be_told_is_refused():
    assert hash_value({"a": 1, "b": (2, 3)}) == hash_value({"b": [2, 3], "a": 1})
    assert hash_value(np.arange(3000)) != hash_value(np.arange(3000) + (np.arange(3000) == 1500))
    assert hash_value({"b", "a"}) == hash_value(frozenset("ab")) != hash_value({"a"})
    assert len({hash_value(each) for each in (b"a", b"b", range(3), Path("a"), (1.5, None))}) == 5
    with pytest.raises(
        ConfigError, match=r"A object cannot be used in the settings .* cannot be compared\. Use plain data"
    ):
        hash_value({"a": object()})
