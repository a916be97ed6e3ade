"""The reader of typed tables, and what a manifest makes of its cells."""

import csv
import datetime
import io
import random
import re
import unicodedata
import zipfile
from pathlib import Path

import openpyxl
import pytest
from PIL import Image

from medvid.cohort.identity import identify_patients
from medvid.cohort.recognition import Recognition
from medvid.evaluation.analysis.shortcuts.columns import MAX_COLUMNS, read_columns
from medvid.evaluation.subgroups import get_subgroup_values
from medvid.evaluation.training_overlap import TrainingOverlap
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_standard import limits
from medvid_standard.datasets import manifest
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import read_rows
from medvid_standard.datasets.tables import read_table
from medvid_standard.tables import TableColumn, open_table


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def column(*texts, name="value"):
    return TableColumn(Path("t.csv"), name, dict(enumerate(texts, 2)))


def written(text, name="manifest.csv", encoding="utf-8"):
    Path(name).write_bytes(text.encode(encoding))
    return Path(name)


def workbook(rows, change=lambda sheet: None):
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    change(book.active)
    book.save("manifest.xlsx")
    return Path("manifest.xlsx")


def indexed(header, *rows, **settings):
    """Index a manifest with one picture for each row."""
    for number in range(len(rows)):
        Image.new("L", (4, 4), number).save(f"{number}.png")
    written("\n".join([f"file;{header}", *(f"{number}.png;{row}" for number, row in enumerate(rows))]))
    return manifest.index(Path(), ManifestConfig(**settings))


def saved_somehow(rng, header, rows):
    """Write a table as one of many people and programs would."""

    def maybe(share=0.3):
        return rng.random() < share

    excel, comma, percent = maybe(0.15), maybe(), maybe()
    dates = rng.choice(["%Y-%m-%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%Y%m%d", "%d-%b-%y", "%Y/%m/%d 00:00"])
    encoding = rng.choice(["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252", "mac_roman"])
    unicode = encoding.startswith("utf")

    def cell(name, value):
        if value is None:
            return rng.choice(["", "NA", "#DIV/0!", "#WERT!", "?", "-", "n.a."])
        if excel and not isinstance(value, str):
            return value
        if isinstance(value, float):
            text = f"{value:g}".replace(".", "," if comma else ".").replace("-", "\u2212" if unicode else "-")
            return text + " %" * (percent and name == "ef")
        if isinstance(value, datetime.date):
            return value.strftime(dates)
        if name == "group_id" and not excel:
            return rng.choice(["{}", "'{}", '="{}"']).format(value)
        return rng.choice(["{}", " {} ", "{}\u00a0", "\u200b{}" if unicode else "“{}”"]).format(value)

    spell = rng.choice([str, str.upper, lambda name: name.replace("_", " ").title(), lambda n: n.replace("_", "")])
    order = rng.sample(range(len(header)), len(header))
    lines = [[spell(header[k]) for k in order], *([cell(header[k], row[k]) for k in order] for row in rows)]
    if maybe():
        lines.insert(rng.randrange(2, len(lines)), lines[0])
    if maybe():
        lines = [[number - 1 if number else "", *line] for number, line in enumerate(lines)]
    if maybe():
        lines = [[*line, ""] for line in lines]
    if maybe():
        lines.insert(rng.randrange(1, len(lines)), [])
    lines = [["Echo lab; export, 2024"], ["File:", "list.xlsx"], []] * maybe() + lines
    lines += [["Total", len(rows)]] * maybe() + [[], ["* measured by two readers"]] * maybe()
    if excel:
        return workbook(lines)
    separator, ending, text = rng.choice(",;\t"), rng.choice(["\n", "\r\n", "\r"]), io.StringIO()
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    csv.writer(text, delimiter=separator, lineterminator=ending, quoting=quoting).writerows(lines)
    first = f"sep={separator}{ending}" * maybe(0.1)
    return written(first + text.getvalue(), f"manifest.{rng.choice(['csv', 'tsv', 'txt'])}", encoding)


@pytest.mark.slow
def test_ordinary_variants_give_the_clean_result_or_name_the_cause():
    header, refused = ["file", "label", "group_id", "ef", "strain", "visit_time"], 0
    for seed in range(300):
        rng = random.Random(seed)
        clean = [
            [
                f"clips/{k} a.avi",
                rng.choice(["normal", "Ödem", "épanchement, léger"]),
                f"{rng.randrange(4):03}",
                rng.choice([None, rng.randrange(200, 700) / 10]),
                rng.randrange(-2500, -1000) / 100,
                datetime.date(2020, 1, 1) + datetime.timedelta(rng.randrange(900)),
            ]
            for k in range(rng.randrange(2, 8))
        ]
        rows, table = read_rows(saved_somehow(rng, header, clean), ManifestConfig(targets=("ef", "strain")))
        found = [
            [
                *map(row.cells.get, header[:3]),
                *(float(text) if text else None for text in map(row.extra.get, header[3:5])),
            ]
            for row in rows
        ]
        assert found == [row[:5] for row in clean], seed
        try:
            assert [day.date() for day in table.column("visit_time").dates().values()] == [row[5] for row in clean], (
                seed
            )
        except DataError as error:
            refused += 1
            assert "either order" in str(error), seed  # noqa: PT017
            assert all(row[5].day <= 12 for row in clean), seed
    assert refused < 15


@pytest.mark.parametrize(
    ("encoding", "words"),
    [
        ("cp1252", "Größe Süßöl créée"),
        ("cp1251", "норма выпот"),
        ("gbk", "正常 心包积液"),
        ("cp932", "正常 心嚢液あり"),
        ("cp1250", "prawidłowy wysięk"),
    ],
)
def test_other_code_pages_are_read_and_noted(encoding, words):
    labels = words.split() * 5
    table = open_table(written("file,label\n" + "".join(f"a,{label}\n" for label in labels), encoding=encoding))
    assert list(table.column("label").texts.values()) == labels
    assert "not in UTF-8" in str(table.notes[0])


@pytest.mark.parametrize("encoding", ["cp1252", "mac_roman"])
@pytest.mark.parametrize("name", ["Müller", "épanchement", "Muñoz", "Sørensen", "Hélène"])
def test_one_accented_name_in_a_short_table(encoding, name):
    table = open_table(written(f"file,group_id\na,P1\nb,{name}\n", encoding=encoding))
    assert list(table.column("group_id").texts.values()) == ["P1", name]


def test_names_that_differ_in_a_byte_which_the_likeliest_code_page_lacks_stay_apart():
    Path("t.csv").write_bytes(b"id\n" + "Müller\n".encode("cp1252") * 9 + b"L\x8fa\nL\x90a\n")
    assert len(set(open_table(Path("t.csv")).column("id").texts.values())) == 3


def test_rows_appended_in_utf_8_are_doubted_or_refused():
    Path("t.csv").write_bytes("id\nMüller\n".encode("cp1252") + "Müller\n".encode())
    table = open_table(Path("t.csv"))
    assert list(table.column("id").texts.values()) == ["Müller", "Müller"]
    assert [note.kind for note in table.notes] == ["doubt"]
    Path("t.csv").write_bytes(("id\n" + "正常\n心包积液\n" * 5).encode("gbk") + "癌\n".encode())
    with pytest.raises(DataError, match="row 12: this is not gb18030"):
        open_table(Path("t.csv"))


def test_one_column_shows_the_decimal_mark_of_another():
    rows = read_table(written("ef;x1\n55,5;1,250\n60;2,125"), ("ef", "x1"))
    assert [row for _, row in rows] == [{"ef": "55.5", "x1": "1.25"}, {"ef": "60", "x1": "2.125"}]


def test_tables_of_r_and_pasted_ones():
    assert open_table(written('"file" "x"\n"1" "a b" 5\n"2" "c" 6'), ("file", "x")).rows[0] == (
        2,
        {"file": "a b", "x": "5"},
    )
    table = open_table(written("file,x\na,1\nx,file\n2,b"), ("file", "x"))
    assert table.rows == [(2, {"file": "a", "x": "1"}), (4, {"file": "b", "x": "2"})]
    assert "join several lines" in str(open_table(written('file,x\na,"\nb,"\nc,1'), ("file",)).notes[0])


@pytest.mark.parametrize(
    ("texts", "unit", "values"),
    [
        (("1,234", "5,5"), "", [1.234, 5.5]),
        (("3,100", "1,234.5"), "", [3100, 1234.5]),
        (("1.234,5", "1 234", "1'000"), "", [1234.5, 1234, 1000]),
        (("1.234", "0,5e1"), "", None),
        (("1.234", "7"), "", [1.234, 7]),
        (("5 mm", "0.5 cm"), "cm", [0.5, 0.5]),
        (("55%", "60", "unknown"), "", [55, 60]),
    ],
)
def test_numbers_are_read_with_their_column(texts, unit, values):
    if values is None:
        with pytest.raises(DataError, match="may mean"):
            column(*texts).numbers(unit)
    else:
        assert list(column(*texts).numbers(unit).values()) == values


@pytest.mark.parametrize(
    ("texts", "cause"),
    [
        (("7", "1,234"), "may mean 1.234 or 1234"),
        (("5 mm", "0.5 cm"), "different unit"),
        (("55%", "0.6"), "may be a fraction"),
        (("7", "<20"), "bound"),
        (("7", "55-60"), "range"),
        (("7", "05. Mai"), "into a date"),
        (("7", "7.849.840"), "thousands separator"),
    ],
)
def test_doubtful_numbers_are_refused(texts, cause):
    with pytest.raises(DataError, match=f"row 3, column value: .*{cause}"):
        column(*texts).numbers()


def test_clock_times():
    assert list(column("1:05", "0:01:05,5", "2.5").seconds().values()) == [65, 65.5, 2.5]


@pytest.mark.parametrize("number", [27, 31, 56, 58, 71])
def test_the_built_in_dates_of_east_asian_workbooks(number):
    def change(sheet):
        sheet["B2"].number_format = "d-mmm"
        sheet["B2"]._style.numFmtId = number

    (row,) = open_table(workbook([["file", "ef"], ["a", 46085]], change), ("file", "ef")).rows
    assert row[1]["ef"] == "2026-03-04"


def test_cells_of_a_workbook():
    def change(sheet):
        sheet["B2"].number_format, sheet["C2"].number_format = "0000", "0%"
        sheet.merge_cells("B2:B3")
        sheet.row_dimensions[3].hidden = True
        sheet["XFD1048576"].number_format = "0"
        sheet.parent.create_sheet("About", 0).append(["made by hand"])
        sheet.parent.create_sheet("Old").append(["file"])

    rows = [["file", "id", "ef", "at", "sum"], ["a", 7, 0.55, datetime.time(0, 1, 5), "=1+1"], ["b", None, "#REF!"]]
    table = open_table(workbook(rows, change), ("file", "ef"))
    assert [list(row.values())[:4] for _, row in table.rows] == [
        ["a", "0007", "55%", "00:01:05"],
        ["b", "0007", "", ""],
    ]
    assert [word for word in ("not 'Old'", "hidden", "#REF!") if word not in str(table.notes)] == []
    with pytest.raises(DataError, match="row 2, column sum: the file holds a formula without its result"):
        open_table(table.path, ("sum",))


def edited(path, *changes):
    """Replace texts in all parts of a workbook."""
    with zipfile.ZipFile(path) as book:
        parts = {name: book.read(name).decode() for name in book.namelist()}
    with zipfile.ZipFile(path, "w") as book:
        for name, text in parts.items():
            for pattern, replacement in changes:
                text = re.sub(pattern, replacement, text)
            book.writestr(name, text)
    return path


@pytest.mark.parametrize(
    "changes",
    [
        [("schemas.openxmlformats.org/spreadsheetml/2006/main", "purl.oclc.org/ooxml/spreadsheetml/main")],
        [("<fill>.*?</fill>", "<fill/>")],
        [("<dimension [^>]*>", '<dimension ref="A1:A1"/>')],
        [(r' r="\w+"', "")],
        [("<t>ab</t>", "<r><t>a</t></r><r><t>b_x000D_</t></r><rPh><t>c</t></rPh>")],
    ],
)
def test_workbooks_of_other_programs(changes):
    cells = ["ab", True, 2.5, datetime.datetime(2021, 3, 4), datetime.timedelta(hours=25, seconds=1.5)]
    table = open_table(edited(workbook([["file", "b", "c", "d", "e"], cells]), *changes), ("file",))
    assert table.rows == [(2, {"file": "ab", "b": "TRUE", "c": "2.5", "d": "2021-03-04", "e": "25:00:01.500"})]


def test_struck_and_damaged_workbooks():
    path = workbook([["file"], ["a"]], lambda sheet: setattr(sheet["A2"], "font", openpyxl.styles.Font(strike=True)))
    (note,) = map(str, open_table(path).notes)
    assert re.match(r"In manifest\.xlsx, .*struck out.*: row 2\.", note)
    with pytest.raises(DataError, match="is damaged"):
        open_table(edited(path, ("</sheetData>", "")))


@pytest.mark.parametrize(
    ("text", "row"),
    [
        ("| file | x |\n|:--|--:|\n| a | 1 |", 3),
        ("file,x\n----,--\na,1", 3),
        ('"file,x"\n\n"a,1"', 3),
        ("file,x;;\na,1;;", 2),
        ("File,labels.xlsx,v2\n\nfile,x\na,1", 4),
        (",file,x\n0,a,1", 2),
    ],
)
def test_tables_as_other_programs_print_them(text, row):
    table = open_table(written(text), ("file", "x"))
    assert table.rows == [(row, {"file": "a", "x": "1"})]
    assert "lack of a name" not in str(table.notes)


def test_missing_names_in_the_header():
    assert re.search("column 2 .*lack of a name", str(open_table(written("file,\na,p\nb,p"), ("file",)).notes[0]))
    with pytest.raises(DataError, match=r"no column 'file'.*a\.avi, x, p"):
        read_rows(written("a.avi,x,p\nb.avi,x,p"), ManifestConfig())


def test_files_without_their_ending_or_in_another_case():
    for name in ("a.avi", "a.csv", "b.avi", "c.avi", "c.mp4"):
        Path(name).touch()
    rows, table = read_rows(written("file,label\na,x\nB.AVI,y\nc,x"), ManifestConfig())
    ignores_case = Path("B.AVI").exists()  # as Windows and macOS do
    assert [row.cells["file"] for row in rows] == ["a.avi", "B.AVI" if ignores_case else "b.avi", "c"]
    assert f"in {'row 2' if ignores_case else 'rows 2, 3'}, so the only file" in str(table.notes[0])


@pytest.mark.parametrize(
    ("cells", "note"),
    [
        ("yes Y no", "'Y' and 'yes' are treated as different"),
        ("normal " * 4 + "nromal", "'normal' and 'nromal' are treated as different"),
        ("0 1 -1", "'-1' is treated as a class"),
        ("a b a;b", "'a;b' is treated as one class"),
        ("1,5 1.5 2", "'1,5' and '1.5' are treated as one"),
        ("systole " * 4 + "asystole", ""),
        ("grade1 " * 4 + "grade2", ""),
        ("abduction adduction", ""),
        ("-1 1", ""),
        ("-2 -1 0 1", ""),
    ],
)
def test_classes_that_may_be_none_of_their_own(cells, note):
    labels = column(*cells.split())
    labels.classes()
    assert [note in each for each in map(str, labels.notes)] == [True] * bool(note)


@pytest.mark.parametrize(
    ("header", "cells", "patients", "note"),
    [
        ("ID", "1 1 2 2 3 3", 6, "group_column=ID"),
        ("MRN;x", "1; ; 2; ; 3; ;", 6, "MRN is empty for some clips"),
        ("group_id", "1001 1,001 2 2 3 3", 4, "are treated as different"),
        ("Group ID;Subject", "x;1 x;2 x;3 y;4 y;5 y;6", 6, "name groups of patients"),
        ("Group ID;MRN", "p;1 p;1 q;2 q;2 r;3 r;3", 3, ""),
        ("Group;Patient age", "x;1 x;1 x;1 y;2 y;2 y;2", 6, ""),
    ],
)
def test_clips_of_one_patient_are_not_divided_without_a_note(header, cells, patients, note):
    found = indexed(f"label;{header}", *(f"{'ab'[k % 2]};{cell}" for k, cell in enumerate(cells.split())))
    assert len({case.group_id for case in found.cases}) == patients
    assert [note in each for each in map(str, found.notes)] == [True] * bool(note)


def test_which_files_are_manifests():
    written("9f86d081  a.avi\n", "manifest.txt"), written("id\tmd5\n1\t9f", "manifest.tsv")
    assert not manifest.can_read(Path())
    Path("manifest.xls").write_bytes(b"\xd0\xcf\x11\xe0")
    with pytest.raises(DataError, match=r"Save it as \.xlsx or CSV"):
        manifest.index(Path(), ManifestConfig())
    Image.new("L", (4, 4)).save("a.png")
    workbook([["File name", "AGE"], ["a.png", 40]])
    assert manifest.index(Path(), ManifestConfig(targets=("age",))).cases[0].targets == {"age": 40}
    assert not manifest.can_read(written("", "~$manifest.xlsx"))


def test_limits(monkeypatch):
    with zipfile.ZipFile("bomb.xlsx", "w", zipfile.ZIP_DEFLATED) as book:
        book.writestr("xl/workbook.xml", bytes(2**24 + 1))
    monkeypatch.setattr(limits, "TABLE_ROWS", 5), monkeypatch.setattr(limits, "TABLE_COLUMNS", 5)
    for path, cause in (
        (Path("bomb.xlsx"), "unpacks to"),
        (written("a\n" * 8, "long.csv"), "more than 5 rows"),
        (written("a," * 8, "wide.csv"), "more than 5 columns"),
        (workbook([["a"]] * 8), "more than 5 rows"),
        (written("a\n" + "b" * 200_000, "cell.csv"), "row 2 .* a cell of over"),
    ):
        with pytest.raises(DataError, match=cause):
            open_table(path)


def test_few_columns_of_a_wide_table_are_tried_as_shortcuts():
    rows = [";".join(["ab"[k % 2], *[str(k)] * 300, "xy"[k % 2]]) for k in range(4)]
    found = indexed(";".join(["label", *(f"c{k}" for k in range(300)), "site"]), *rows)
    tried = set(read_columns(found.cases)) & set(found.cases[0].metadata)
    assert (len(tried), "site" in tried) == (MAX_COLUMNS, True)
    assert "tested as shortcuts" in str(found.notes[0])


def test_spellings_of_classes_patients_and_views_are_joined():
    decomposed = unicodedata.normalize("NFD", "Ödem")
    rows = ["normal;101;A4C", "Normal;101.0;a4c", "normal ;0101;A4C", "Ödem;P01;", f"{decomposed};p01;", "?;P-1;"]
    found = indexed("Label;Group ID;View", *rows)
    assert found.outputs[0].classes == ("normal", "Ödem")
    assert [case.targets.get("label") for case in found.cases] == [0, 0, 0, 1, 1, None]
    assert [case.group_id for case in found.cases] == ["101", "101", "101", "P01", "P01", "P-1"]
    assert {case.view for case in found.cases} == {"A4C", ""}
    expected = ("'normal' and 'Normal'", "'101.0'", "'P-1' are treated as different")
    assert [words for words in expected if words not in str(found.notes)] == []


def test_classes_that_only_look_odd():
    assert indexed("label", "b", "B", labels=("b", "B")).outputs[0].classes == ("b", "B")
    assert not indexed("label", "+", "-", "A+", "A-", "ND").notes
    notes = str(indexed("label", "unknown", "02-Jan", "3").notes)
    assert [words for words in ("'unknown' is treated as a class", "looks like a date") if words not in notes] == []


@pytest.mark.parametrize(
    ("header", "rows", "cause"),
    [
        ("label;group_id", ["a;1.23E+11", "b;7"], "row 2, column group_id: a spreadsheet has rounded"),
        ("label;group_id;split", ["a;01;Training", "b;1;test"], "'01' and '1' look like one patient"),
        ("ef", ["55", "60", "0.55"], "units are mixed. 0.55 in row 4"),
        ("ef", ["#REF!", "#REF!"], r"empty in every row.\nNote: .*#REF!"),
    ],
)
def test_contradictions_are_refused(header, rows, cause):
    with pytest.raises(DataError, match=cause):
        indexed(header, *rows, targets=("ef",) * (header == "ef"))


@pytest.mark.parametrize(
    ("name", "cells", "values", "note"),
    [
        ("LVEF", "55 -1 999 0 35", [55, None, None, None, 35], "impossible.*-1, 0, 999 in rows 3, 4, 5"),
        ("ef", "0.55 0.6 -1", [0.55, 0.6, None], "impossible.*-1 in row 4"),
        ("ef", "6.9 55 96.9", [6.9, 55, 96.9], ""),
        ("lvidd", "48 52 39", [48, 52, 39], ""),
        ("age", "40 60 999", [40, 60, 999], "999 in row 4 is far from all other values"),
        ("age", "40 60 99", [40, 60, 99], ""),
        ("age", "40 60 51 33 -45", [40, 60, 51, 33, -45], "-45 in row 6 is far from all other values"),
        ("height", "160 171 1.75 182 166", [160, 171, 1.75, 182, 166], "1.75 in row 4 is far from all other values"),
        ("troponin", "2 9 30 80 4000", [2, 9, 30, 80, 4000], ""),
        ("change", "-1 2 -4", [-1, 2, -4], ""),
        ("stenosis", "70 0.5 40", [70, 0.5, 40], "may be fractions among percentages"),
    ],
)
def test_impossible_values_and_codes(name, cells, values, note):
    found = indexed(name, *cells.split(), targets=(name,))
    assert [case.targets.get(name) for case in found.cases] == values
    assert [bool(re.search(note, str(remark))) for remark in found.notes] == [True] * bool(note)


def test_one_file_in_two_rows():
    rows, table = read_rows(written("file,label\na,x\n./a,x\nb,y"), ManifestConfig())
    assert ([row.number for row in rows], len(table.notes)) == ([2, 4], 1)
    with pytest.raises(DataError, match="rows 2 and 3 name the same file but differ in label"):
        read_rows(written("file,label\na,x\na,y"), ManifestConfig())
    _, table = read_rows(written("file,case_id,group_id\na,1,p\na,2,q"), ManifestConfig())
    assert "different values in rows 2 and 3 (group_id)" in str(table.notes[0])


def test_columns_that_may_name_the_patient_or_the_clip():
    found = identify_patients(indexed("label;study_id;MRN", "a;s;7", "b;s;7", "a;t;007", "b;u;8"))
    assert [case.group_id for case in found.cases] == ["s", "s", "s", "u"]
    assert len({c.group_id for c in indexed("label;Patient ID", "a;7", "b;7", group_column="patient_id").cases}) == 1
    found = indexed("label;Case ID;Study ID", "a;x;trial", "b;y;trial", "a;z;trial")
    assert [(case.case_id, case.group_id) for case in found.cases] == [("0", "0"), ("1", "1"), ("2", "2")]
    assert "call it case_id" in str(found.notes[0])


def test_a_patient_whom_the_run_did_not_know_is_found_on_both_sides():
    cases = indexed("label;Group ID", "a;p", "b;p", "a;q", "b;r").cases
    splits = {"train": ["0", "3"], "test": ["1", "2"]}
    known = TrainingOverlap(splits, {name: name for name in "0123"}, True, [], Recognition(), Recognition())
    assert known.find_seen_cases(cases) == {"0", "1", "3"}


def test_rates_and_spacings():
    found = indexed(
        "label;FPS;Spacing (mm)", "a;29,97;0,3 x 0,4", "b;60/2;[0.3, 0.4]", "b;30 fps;0.3 0.4", "a;;0.03\\0.04 cm"
    )
    assert [case.fps for case in found.cases] == [29.97, 30, 30, None]
    assert [case.spacing for case in found.cases] == [pytest.approx((0.3, 0.4))] * 4


def test_a_published_table_that_excel_has_saved_again():
    notes = []
    rows = read_table(written("FileName;EF;X1\na;55,125;1,250\nb;60,5;2,5\nc;-1;3"), ("filename", "ef"), notes=notes)
    assert [(row["ef"], row["x1"]) for _, row in rows] == [("55.125", "1.25"), ("60.5", "2.5"), ("", "3")]
    assert "impossible" in str(notes[0])


def test_subgroups_in_two_spellings():
    cases = [Case(case_id=f"{k}", group_id="", frames=1, streams={}, metadata={"Sex": s}) for k, s in enumerate("FFfM")]
    assert get_subgroup_values("sex", cases, {}) == list("FFFM")


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_without_a_mark_may_begin_in_any_script(tmp_path, encoding):
    (tmp_path / "table.csv").write_bytes("Отчёт\nfile;label\na.avi;bösartig\n".encode(encoding))
    assert open_table(tmp_path / "table.csv", ("file", "label")).rows == [(3, {"file": "a.avi", "label": "bösartig"})]
