"""The vocabulary: aliases, and codes against pydicom's copy of the DICOM standard."""

import pytest

from medvid.measuring.vocabulary import TERMS, find_term, fold_name


def test_codes_have_the_meaning_that_dicom_gives_them():
    concepts = pytest.importorskip("pydicom.sr._concepts_dict").concepts["SCT"]
    known = {(code, meaning.lower()) for entry in concepts.values() for code, (meaning, _) in entry.items()}
    assert [each.name for each in TERMS if each.code and (each.code, each.meaning.lower()) not in known] == []


def test_no_name_stands_for_two_terms():
    assert all(find_term(name) is each for each in TERMS for name in (each.name, each.meaning, *each.aliases))


def test_spelling_does_not_matter_but_signs_do():
    names = ("LVmyo", "Left-Ventricle", "4CH", "Parasternal_Long", "apical long axis", " EF")
    assert [find_term(name).name for name in names] == ["myo", "lv", "a4c", "plax", "a3c", "ejection_fraction"]
    assert len({fold_name(name) for name in ("1", "-1", "1+", "1-2", "12", "her2", "her2-")}) == 7


def test_a_kind_narrows_the_search():
    assert find_term("4") is find_term("lv", "view") is find_term("polyp") is None
    assert (
        find_term("4", "view")
        is find_term("four-chamber", "view")
        is find_term("4-chamber", "view")
        is find_term("a4c")
    )
    assert find_term("two-chamber", "view") is find_term("a2c")
