"""Columns that predict a label without the video, such as the site: a model may learn these instead.

Of 500 simulated data sets with six random columns and 10 to 59 patients, 18 raised a false alarm (``random_data`` in
``tests/program/evaluation/analysis/test_shortcuts.py``).
"""
