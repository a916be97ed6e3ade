"""Train, validation and test splits, grouped by patient: all cases of a patient are in the same split.

- `opening` makes the splits of a run, with the help of the other modules.
- `scanning` finds the classes in each case, by which the splits are balanced.
- `assignment` keeps the splits that the data set or a file of folds predefines, and samples the others.
- `usable` does that for a run in which some cases are unreadable, or failed in preprocessing.
- `overlap` finds patients who would be both trained on and scored.
- `checks` rejects splits that a model cannot be trained or scored on.
- `missing_classes` reports which classes a split lacks.
"""
