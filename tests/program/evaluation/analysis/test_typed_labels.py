"""A label never passes for a shortcut, however it is typed, and a messy table gives the results of the clean one."""

import json
from dataclasses import replace

import numpy as np
import pytest
from PIL import Image

from medvid import load_model
from medvid.evaluation.analysis.shortcuts.find import find_shortcuts, list_shortcut_warnings
from medvid.evaluation.cells import read_numbers, unify_cells
from medvid.evaluation.subgroups import UNKNOWN, find_test_sets, get_subgroup_values
from medvid.measuring.names import name_key
from medvid_standard.datasets import manifest
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig

PATIENTS = 30
EFS = [round(25 + 1.53 * (7 * n % PATIENTS), 1) for n in range(PATIENTS)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder, random = tmp_path_factory.mktemp("clips"), np.random.default_rng(0)
    for patient in range(PATIENTS):
        (folder / str(patient)).mkdir()
        for frame in range(2):
            Image.fromarray(random.integers(0, 255, (32, 32), np.uint8)).save(folder / f"{patient}/{frame}.png")
    return folder


def write_table(path, columns):
    """Write columns, each of which repeats its cells until every patient has one."""
    rows = [[n, *(cells[n % len(cells)] for cells in columns.values())] for n in range(PATIENTS)]
    path.write_text(
        "".join(",".join(f'"{cell}"' for cell in row) + "\n" for row in [["file", *columns], *rows]), "utf-8"
    )
    return path


def read(folder, columns, **settings):
    return manifest.index(write_table(folder / "table.csv", columns), ManifestConfig(**settings))


def name_shortcuts(index):
    return [shortcut.column for shortcut in find_shortcuts(index.cases, index.outputs)]


def disagree(cells):
    """Return the cells of a second reader, who gives three patients the next class."""
    return [cells[(n + (n in (4, 11, 21))) % len(cells)] for n in range(PATIENTS)]


WORDS = ["benign", "malignant"]


@pytest.mark.parametrize(
    ("columns", "settings"),
    [
        ({"label": ["0.0", "1.0"]}, {}),
        ({"label": ["0", "1.0", "0.0", "1"]}, {"labels": ("0", "1")}),
        ({"label": ["1.0", "2.0", "3.0"]}, {"ordinal": True}),
        ({"label": ["1.0 | 2.0", "2.0", "|"]}, {"multilabel": True}),
        ({"label": WORDS, "stratum": [" Benign", "MALIGNANT"]}, {}),
        ({"label": WORDS, "stratum": ["north", *[""] * 14]}, {}),
        ({"label": WORDS, "Befund": ["Benign", "malignant.", "benign", "Malignant"]}, {}),
        ({"label": WORDS, "dr_b": disagree(["Benign", "Malignant"])}, {}),
        ({"label": WORDS, "class_id": [0, 1], "isMalignant": ["no", "yes"], "Benign": ["x", ""]}, {}),
        ({"label": WORDS, "histology": ["cyst", "ductal", "adenoma", "lobular"]}, {}),
        ({"label": [0, 1], "Diagnosis": WORDS, "Label name": WORDS, "ill": ["No", "Yes"]}, {}),
        ({"label": [0, 1, 2], "reader2": disagree(["0.0", "1.0", "2.0"])}, {"ordinal": True}),
        ({"label": [0, 1], "Befund": WORDS}, {"label_column": "Befund"}),
        ({"label": ["A4C", "A2C"], "view": ["4CH", "2CH"]}, {}),
        ({"label": ["a|b", "b", "|"], "noted": ["B; A", "B", ""], "has_b": ["?"]}, {"multilabel": True}),
        ({"label": ["low" if ef < 45 else "high" for ef in EFS], "score": EFS}, {}),
        ({"size": EFS, "copy": [f"{ef / 100:.2f}".replace(".", ",") for ef in EFS]}, {"targets": ("size",)}),
        ({"size": EFS, "size (2nd)": [ef + 4 * (-1) ** n for n, ef in enumerate(EFS)]}, {"targets": ("size",)}),
        ({"ef": EFS, "LVEF band": ["reduced" if ef < 45 else "normal" for ef in EFS]}, {"targets": ("ef",)}),
    ],
)
def test_the_label_is_no_shortcut(folder, columns, settings):
    assert name_shortcuts(read(folder, columns, **settings)) == []


@pytest.mark.parametrize(
    ("columns", "settings"),
    [
        ({"label": WORDS, "ward": ["north", "south"]}, {}),
        ({"label": WORDS, "ward": [0, 1]}, {}),
        ({"label": [0, 1], "site": [0, 1]}, {}),
        ({"label": WORDS, "label_source": ["north", "south"]}, {}),
        ({"label": ["no", "yes"], "smoker": disagree(["no", "yes"])}, {}),
        ({"label": ["covid", "healthy"], "ward": ["covid", "general"]}, {}),
        ({"label": WORDS, "reader": disagree(["Dr A", "Dr B"])}, {}),
        ({"label": disagree(WORDS), "quality_score": [n / 100 + n % 2 for n in range(PATIENTS)]}, {}),
        (
            {"size": EFS, "risk_score": [round(1 / ef, 5) + n % 3 / 200 for n, ef in enumerate(EFS)]},
            {"targets": ("size",)},
        ),
        ({"size": EFS, "weight": [f"{30 + ef:.1f} kg".replace(".", ",") for ef in EFS]}, {"targets": ("size",)}),
    ],
)
def test_a_confounder_that_follows_the_label_is_still_found(folder, columns, settings):
    assert name_shortcuts(read(folder, columns, **settings)) == [list(columns)[1]]


def test_a_code_that_cannot_be_told_from_a_site_gets_advice(folder):
    index = read(folder, {"label": WORDS, "k": [1, 2]})
    (warning,) = list_shortcut_warnings(find_shortcuts(index.cases, index.outputs))
    assert warning.endswith("If 'k' is only another code for 'label', remove that column.")


def test_labels_that_are_mapped_or_not_predicted_are_no_shortcut(folder):
    index = read(folder, {"label": ["a", "b", "c"], "copy": ["A", "B", "C"], "size": [1, 2, 9]}, targets=("size",))
    label, size = index.outputs
    merged = [replace(case, targets={"label": int(case.targets["label"] == 2)}) for case in index.cases]
    assert find_shortcuts(merged, [replace(label, classes=("ab", "c"))], index) == []
    assert find_shortcuts(index.cases, [size], index) == []


def test_the_stratum_is_the_name_of_the_class(folder):
    index = read(folder, {"label": ["2.0", "1.0"]})
    assert [case.stratum for case in index.cases] == [index.outputs[0].classes[c.targets["label"]] for c in index.cases]
    assert index.outputs[0].classes == ("1", "2")


def test_grades_with_decimal_commas_rise_by_value(folder):
    index = read(folder, {"label": ["0,5", "-1", "0,25", "-0,5"]}, ordinal=True)
    assert index.outputs[0].classes == ("-1", "-0,5", "0,25", "0,5")


def test_signs_and_abbreviations_are_values_and_commas_may_group_thousands():
    assert unify_cells(["+", "-", "ND", "?", "n.a.", "A+", "A-"]) == ["+", "-", "ND", "", "", "A+", "A-"]
    assert unify_cells(["10", "1", "1,0", "2.50", "2,5", "-"]) == ["10", "1", "1", "2,5", "2,5", ""]
    assert read_numbers(["1,250", "950"]).tolist() == [1250, 950]
    assert read_numbers(["1,250", "0,950"]).tolist() == [1.25, 0.95]
    assert read_numbers(["2 cm", "30 mm"]) is read_numbers(["2", "two"]) is None


def mistype(cell, random):
    """Return a cell as somebody else would type it."""
    if cell == "":
        forms = ["", "?", "n.a.", "NA"]
    elif isinstance(cell, str):
        forms = [cell, cell.upper(), cell.title(), cell.replace(" ", "-"), cell.replace(" ", "_")]
    elif isinstance(cell, int):
        forms = [cell, f"{cell}.0", f"{cell},0", f"0{cell}"]
    else:
        forms = [cell, f"{cell:.2f}", str(cell).replace(".", ",")]
    return f"{random.choice(['', ' '])}{random.choice(list(map(str, forms)))}{random.choice(['', ' '])}"


def make_tables(seed):
    """Return a clean table in which the site and the age follow the label, a messy twin, and their settings."""
    random = np.random.default_rng(seed)
    classes = [["benign", "not benign"], ["no", "yes"], [0, 1], [1, 2, 3], [31.5, 47.5, 62.5]][seed % 5]
    ranks = random.permutation(np.arange(PATIENTS) % len(classes)).tolist()
    labels = [classes[rank] for rank in ranks]
    sites = [["st anne", "north", 7][rank if n % 15 else 2] for n, rank in enumerate(ranks)]
    clean = {
        "diagnosis": ["", *labels[1:]],
        "site": [*sites[:-2], "", ""],
        "age": [round(30 + 25 * rank + 20 * float(random.random()), 1) for rank in ranks],
        "split": ["test" if n % 3 else "train" for n in range(PATIENTS)],
    }
    messy = {name: [mistype(cell, random) for cell in cells] for name, cells in clean.items() if name != "split"}
    messy |= {"split": clean["split"], "label": [mistype(cell, random) for cell in labels]}
    messy["Reader 2"] = [mistype(classes[rank - (n % 12 == 5)], random) for n, rank in enumerate(ranks)]
    if seed % 5 == 4:
        messy["again"] = messy.pop("label")
        return clean, messy, {"targets": ("diagnosis",)}
    return clean, messy, {"label_column": "diagnosis", "ordinal": seed % 5 == 3}


def describe(index):
    """Return all that results rest on, apart from the spelling in which a name is shown."""
    shortcuts = find_shortcuts(index.cases, index.outputs)
    tested = [case for case in index.cases if case.split == "test"]
    return {
        "classes": [list(map(name_key, output.classes)) for output in index.outputs],
        "targets": [case.targets for case in index.cases],
        "strata": [name_key(case.stratum) for case in index.cases],
        "shortcuts": shortcuts,
        "warnings": list_shortcut_warnings(shortcuts),
        "sites": list(map(name_key, get_subgroup_values("site", index.cases, {}))),
        "spellings of sites": len(set(get_subgroup_values("site", index.cases, {}))),
        "ages": get_subgroup_values("age", index.cases, {}),
        "test sets": sorted(map(name_key, find_test_sets("site", tested, index, {}))),
    }


@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(5, 15))])
def test_a_messy_table_is_read_as_the_clean_one(folder, seed):
    clean, messy, settings = make_tables(seed)
    expected = describe(read(folder, clean, **settings))
    assert {shortcut.column for shortcut in expected["shortcuts"]} == {"site", "age"}
    assert name_key(UNKNOWN) in expected["sites"]
    assert describe(read(folder, messy, **settings)) == expected


@pytest.mark.slow
def test_a_run_on_a_messy_table_has_the_results_baselines_and_warnings_of_the_clean_one(medvid, folder, tmp_path):
    brief = (
        "preset=tiny",
        "clip.frames=2",
        "train.max_steps=1",
        "evaluate.overlays=0",
        "dataset.label_column=diagnosis",
    )
    records = []
    for name, columns in zip(("clean", "messy"), make_tables(2)[:2], strict=True):
        table = write_table(folder / f"{name}.csv", columns)
        medvid("--model", "cnn", "--data", table, *brief, "--out", tmp_path / name)
        record = json.loads((tmp_path / name / "run.json").read_text("utf-8"))
        scores = {which: values["balanced-accuracy"] for which, values in record["baselines"].items()}
        records.append((record["results"]["balanced-accuracy"], scores, record["shortcuts"], record["warnings"]))
    assert records[0] == records[1]
    assert {name for name in records[0][1] if name.endswith(" alone")} == {"site alone", "age alone"}
    baselines = records[0][1]
    assert max(baselines, key=baselines.get).endswith(" alone")
    summary = load_model(tmp_path / "clean").medvid.training_summary
    assert summary["score"]["baseline"] == pytest.approx(max(baselines.values()), abs=1e-3)
