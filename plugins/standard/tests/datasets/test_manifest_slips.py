"""Slips of the hand in a manifest are noted, and sound tables that resemble them are not."""

import pytest

from medvid_core import DataError
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import read_rows


def read(folder, header, cells, separator=","):
    lines = [f"file,{header}", *(f"{number}.mp4,{text}" for number, text in enumerate(cells))]
    (folder / "m.csv").write_text("\n".join(lines).replace(",", separator), encoding="utf-8")
    rows, table = read_rows(folder / "m.csv", ManifestConfig(targets=("score",)))
    return rows, " ".join(map(str, table.notes))


@pytest.mark.parametrize(
    ("header", "cells", "note"),
    [
        ("score,comment", ["50,", "55,5", "52,"], "two cells in row 3:"),
        ("score,", ["50,", "55,5", "52,"], "two cells in row 3:"),
        ("score,site,age", ["50,north,", "55,5,south", "52,north,", "53,south,"], "two cells in row 3:"),
        ("score,age", ["50,61", "55,5,", "52,"], "two cells in row 3:"),
        ("score,grade", ["50,", "55,5", "52,"], ""),
        ("score,age", ["50,61,", "55,5,", "52,70,"], ""),
        ("fps", ["29.97", "2997", "29.97"], "2997 in row 3 is far from the usual 29.97"),
        ("fps", ["15", "50", "30000/1001", "120"], ""),
        ("spacing_mm", ["0.3", "0.03", "0.4 0.3"], "0.03 in row 3 is far from"),
        ("score", ["50.5", "525", "51", "53", "55", "57", "58"], "525 in row 3 is about ten times"),
        ("score", ["5", "525", "21", "53", "95", "157", "58"], ""),
        ("label", ["benign", "benign?", "malignant"], "'benign' and 'benign?'"),
        ("group_id", ["p1", "same", "p2", "same"], "'same'"),
        ("Exclude", ["no", "yes", ""], "row 3 as excluded"),
        ("Exclude", ["no", "0", ""], ""),
    ],
)
def test_notes(tmp_path, header, cells, note):
    notes = read(tmp_path, header, cells)[1]
    assert note in notes if note else not notes


def test_only_commas_split_numbers(tmp_path):
    assert not read(tmp_path, "score,comment", ["50,", "55,5", "52,"], separator=";")[1]


def test_the_unit_of_the_header_holds_for_bare_numbers(tmp_path):
    rows, _ = read(tmp_path, "spacing_mm (cm)", ["0.05", "0.4 mm"])
    assert [float(row.cells["spacing_mm"]) for row in rows] == [0.5, 0.4]
    with pytest.raises(DataError, match="is ms"):
        read(tmp_path, "fps (ms)", ["40"])


def test_a_file_is_found_without_its_leading_zeros(tmp_path):
    for name in ("007.mp4", "08.mp4", "008.mp4"):
        (tmp_path / name).touch()
    (tmp_path / "m.csv").write_text("file\n7\n8\n", encoding="utf-8")
    rows, _ = read_rows(tmp_path / "m.csv", ManifestConfig())
    assert [row.cells["file"] for row in rows] == ["007.mp4", "8"]
