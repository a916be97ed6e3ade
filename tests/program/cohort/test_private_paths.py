"""Paths and phrases are found in messages, and the words around them are not all tried in turn."""

import os

from medvid.cohort.pseudonymisation.private_paths import find_paths, hide_paths
from medvid.cohort.pseudonymisation.text_spans import list_last_words, replace_phrases

ADVICE = " It may be damaged, so convert it." * 6


def test_paths_with_spaces_and_signs_are_hidden(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    labels = {str(tmp_path / "Jo Doe" / "a b.mp4"): "<file>", str(tmp_path / "Al Roe (2)"): "<folder>"}
    text = f"my tables/../Jo Doe/a b.mp4, {tmp_path / 'Al Roe (2)'}/0.png and other/a b.mp4."
    assert hide_paths(text, labels) == "<file>, <folder>/0.png and other/a b.mp4."


def test_finding_a_path_looks_at_no_more_files_than_the_message_has_words(tmp_path, monkeypatch):
    file = tmp_path / "Jo Doe" / "a b.mp4"
    file.parent.mkdir()
    file.touch()
    text = f"{ADVICE} The video {file} is empty.{ADVICE}"
    tried = []
    lexists = os.path.lexists
    monkeypatch.setattr(os.path, "lexists", lambda path: tried.append(path) or lexists(path))
    assert find_paths(text) == [str(file)]
    assert len(tried) <= 2 * len(text.split())


def test_only_phrases_that_end_like_a_known_one_are_tried():
    known = {"Jo Doe": "x", "Doe": "y", "Roe (2)": "z"}
    tried = []

    def find_substitute(phrase, is_quoted):
        tried.append(phrase)
        return known.get(phrase) or ("..." if is_quoted else None)

    text = f"Jo Doe, Al Doe, Roe (2) and 'a b'.{ADVICE}"
    assert replace_phrases(text, find_substitute, list_last_words(known)) == f"x, Al y, z and '...'.{ADVICE}"
    assert not any(phrase.endswith("damaged") for phrase in tried)
