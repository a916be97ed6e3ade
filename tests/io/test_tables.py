"""A spreadsheet takes no cell of our tables for a formula, and medvid reads the text back."""

import csv
import io
import math
import random
import re
from pathlib import Path

import pytest

from medvid_core.io.tables import parse_numeric_columns, read_rows, write_lines, write_rows
from medvid_standard.tables.table import open_table

ROOT = Path(__file__).parents[2]
PARTS = [*"=+-@'\",; \t\r\n\xa0a1\uff1d", "SUM(A1)"]


def draw_texts():
    generator = random.Random(0)
    drawn = ["".join(generator.choices(PARTS, k=generator.randint(1, 7))) for _ in range(3000)]
    return list(dict.fromkeys(["=1+1", " =1", "a;=1", 'a;"=1', "a\n@b", "-", "'=x", "'quoted'", *drawn]))


@pytest.mark.parametrize("separator", ",;\t")
def test_no_cell_begins_like_a_formula_whatever_the_separator(separator):
    texts = [text for text in draw_texts() if not re.fullmatch(r" *[-+]1+ *", text)]
    for text in texts:
        table = io.StringIO(newline="")
        write_lines(table, [[text, text], [None, Path(f"{text}.mp4")]])
        table.seek(0)
        for cells in csv.reader(table, delimiter=separator):
            assert not [cell for cell in cells if re.match(r"\s*[-=+@\uff1d]", cell)], text


def test_every_text_is_read_back(tmp_path):
    rows = [{"=name": text} for text in draw_texts()]
    write_rows(tmp_path / "table.csv", rows)
    assert (tmp_path / "table.csv").read_bytes().startswith(b"'=name")
    assert list(read_rows(tmp_path / "table.csv")) == rows


def test_numbers_stay_numbers(tmp_path):
    write_rows(tmp_path / "table.csv", [{"a": -1, "b": -1e-07, "c": "-0.5000", "d": math.nan, "e": None, "f": "2_1"}])
    assert (tmp_path / "table.csv").read_text().splitlines()[1] == "-1,-1e-07,-0.5000,,,2_1"
    (row,) = parse_numeric_columns(list(read_rows(tmp_path / "table.csv")))
    assert [row[name] for name in "abcf"] == [-1, -1e-07, -0.5, "2_1"]


def test_a_table_of_an_earlier_release_is_read_as_before(tmp_path):
    (tmp_path / "table.csv").write_text("'=a,b,c,d,e\n''-x,a;=b, =c,'d,one; '-e'\n")
    assert list(read_rows(tmp_path / "table.csv")) == [
        {"=a": "'-x", "b": "a;=b", "c": " =c", "d": "'d", "e": "one; '-e'"}
    ]


def test_a_manifest_that_medvid_wrote_gives_its_names(tmp_path):
    names = ["-a.dcm", "=b.dcm", "c;-d.dcm", "'+e.dcm", "@f; +g", "Jane's"]
    write_rows(tmp_path / "manifest.csv", [{"file": name, "+label": name} for name in names])
    rows = open_table(tmp_path / "manifest.csv", ["file"]).rows
    assert [cells for _, cells in rows] == [{"file": name, "+label": name} for name in names]


def test_there_is_one_writer_of_tables():
    sources = [path for pattern in ("medvid*/**/*.py", "plugins/*/medvid_*/**/*.py") for path in ROOT.glob(pattern)]
    writer = re.compile(r"csv\.(writer|DictWriter)|from csv import|\.to_(csv|excel)\(|savetxt\(|\bWorkbook\(\)")
    assert [path for path in sources if writer.search(path.read_text("utf-8"))] == [ROOT / "medvid_core/io/tables.py"]
