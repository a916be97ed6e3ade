"""Shortcut detection: metadata columns, such as the site, that predict a label without the video.

A model may learn to recognise such a confounder instead of the finding.

Of 500 simulated data sets with six random columns and 10 to 59 patients, 18 raised a false alarm (``random_data`` in
``tests/program/evaluation/analysis/test_shortcuts.py``).
"""
