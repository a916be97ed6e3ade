"""Shards of every format open whole, and ``data pack`` knows their source again; see ``make_shards.py``."""

import json
import tarfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from medvid import open_dataset
from medvid.cohort.fingerprints import fingerprint
from medvid_core import DataError
from medvid_core.data.readers import read_images
from medvid_standard.shards import layout
from medvid_standard.tools.pack.pack import pack

SETTINGS = {"clips": {}, "visits": {"progression": "ef"}}


@pytest.fixture(autouse=True, params=range(1, layout.FORMAT + 1))
def version(request, tmp_path, monkeypatch):
    with tarfile.open(Path(__file__).with_name("stored") / "shards" / f"{request.param}.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    return request.param


def repack(name):
    pack("data", [f"dataset.{key}={value}" for key, value in SETTINGS[name].items()], name, 1)


def source(name):
    return open_dataset(Path("data").resolve(), **SETTINGS[name])


def assert_fingerprints_are_the_same(name):
    """Stored runs compare these before they continue."""
    now = [fingerprint(source(name)), fingerprint(open_dataset(name))]
    assert now == json.loads(Path("fingerprints.json").read_text("utf-8"))[name]


@pytest.mark.parametrize("name", SETTINGS)
def test_they_open_whole(name, version):
    assert json.loads(Path(name, layout.HEADER_FILE).read_text("utf-8"))["format"] == version
    assert_fingerprints_are_the_same(name)
    for copy, case in zip(open_dataset(name).cases, source(name).cases, strict=True):
        assert (copy.case_id, copy.targets, copy.history) == (case.case_id, case.targets, case.history)
        np.testing.assert_array_equal(
            *(read_images(each.streams["video"], range(case.frames)) for each in (copy, case))
        )


@pytest.mark.parametrize("stopped", [False, True])
@pytest.mark.parametrize("name", SETTINGS)
def test_packing_again_keeps_the_shards_and_all_that_the_files_declare(name, stopped):
    if stopped:
        for file in (
            layout.HEADER_FILE,
            layout.INDEX_FILE,
            layout.format_shard_name(1),
            layout.format_shard_name(1, "rows.gz"),
        ):
            Path(name, file).unlink()
    first = Path(name, layout.format_shard_name(0))
    written = first.stat().st_mtime_ns
    repack(name)
    repack(name)
    assert first.stat().st_mtime_ns == written
    assert json.loads(Path(name, layout.HEADER_FILE).read_text("utf-8"))["format"] == layout.FORMAT
    if not stopped:
        assert_fingerprints_are_the_same(name)
    copies = open_dataset(name).cases
    for copy, case in zip(copies, source(name).cases, strict=True):
        assert replace(copy, streams=case.streams, visit_time=case.visit_time, header_timing=case.header_timing) == case
    assert copies[0].times_s[:4] == pytest.approx((0, 0.04, 0.2, 0.24))
    if name == "clips":
        assert (copies[1].pixel_aspect, copies[2].modality, len(copies[2].regions)) == (2, "US", 1)
        assert copies[2].shows
        assert copies[3].fps == 20


def test_changed_data_are_still_other_data():
    table = Path("data/manifest.csv")
    table.write_text(table.read_text("utf-8").replace("a,p,x", "a,p,y"))
    with pytest.raises(DataError, match="holds other data"):
        repack("clips")
