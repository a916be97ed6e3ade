"""Train, validation and test splits, grouped by patient: all cases of a patient are in the same split.

- `assignment` keeps the splits that the data set or a file of folds predefines, and samples the others.
- `usable` does that for a run in which some cases are unreadable, or failed in preprocessing.
- `overlap` finds patients who would be both trained on and scored.
- `missing_classes` reports which classes a split lacks.
"""
