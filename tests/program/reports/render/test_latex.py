"""The LaTeX of a table compiles and fits the page, whatever its size and its names."""

import shutil
import subprocess

import pytest

from medvid.reports.render.latex import as_latex
from medvid.reports.render.latex_text import escape_tex
from medvid.reports.render.tables import TextTable

NAME = "a_&%#^~\\{}<>$ Größe ą Δλ ж 心 R²"
HEAD = ["model", "Dice ↑", *(f"Dice, class{number} ↑" for number in range(30))]
ROWS = [[f"row{number}", "-0.912 (-0.944 to -0.880) ± 0.004", *["0.123"] * 30] for number in range(20)]
LARGE = TextTable(NAME, HEAD, [[NAME, *ROWS[0][1:]], *ROWS], NAME, NAME)


def test_a_large_table_is_continued_and_loses_no_cell():
    text = as_latex([LARGE])
    assert text.count("0.123") == 21 * 30
    assert text.count("row7 & ") == text.count("\\begin{tabular}") / 2 == 4
    assert text.count(", continued.") == text.count("\\caption") - 1
    assert "row7 & $-$0.912 $\\pm$ 0.004 & 0.123" in text
    assert "\n & ($-$0.944 to $-$0.880) & " in text


def test_a_wide_table_of_texts_repeats_its_first_column():
    text = as_latex([TextTable("Settings", ["setting", *"abcdef"], [["loss", *["x" * 28] * 6]], label_columns=7)])
    assert text.count("\\begin{tabular}{llll}") == text.count("loss & ") == 2


def test_letters_stay_letters_and_hyphens_hyphens():
    assert escape_tex("Gro\N{COMBINING DIAERESIS}ße Δλ sam-2") == "Größe $\\Delta$$\\lambda$ sam-2"
    assert escape_tex("ą") == "\\medvidletter{ą}{0105}"


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pdflatex"), reason="pdflatex is not installed")
def test_it_compiles_and_fits(tmp_path):
    opening = r"\documentclass{article}\usepackage{booktabs,graphicx}\begin{document}"
    (tmp_path / "paper.tex").write_text(f"{opening}\n{as_latex([LARGE])}\\end{{document}}", "utf-8")
    done = subprocess.run(["pdflatex", "-interaction=nonstopmode", "paper"], cwd=tmp_path, capture_output=True)
    log = done.stdout.decode(errors="replace")
    assert done.returncode == 0, log
    assert "Overfull" not in log
    assert "Float too large" not in log
