"""Verify near-duplicate candidates: tell copies of one recording from two subjects in front of the same camera.

`medvid.cohort.near_duplicates` finds *candidates*: pairs of cases with nearly the same thumbnails. The differences
within a pair decide what it is::

    difference                                       verdict
    slight, and everywhere                           copies (compression, resizing)
    static and thin, like a caliper or a letter      copies (an overlay), unless many cases share the scene
    static, and wider than such a stroke             two subjects
    something moves in only one of the videos        two subjects

- `cases` compares the cases of one data set, and reads their frames.
- `sketches` compares new cases with a stored run, which has only thumbnails.
- `differences` compares the images, for both.
"""
