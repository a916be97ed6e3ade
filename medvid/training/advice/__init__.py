"""Warnings and notes before a run starts. They are printed below its header, and stored in its record.

- `on_training`: the weights, the loss and the training cases, for a new or a resumed run;
- `on_leakage`: test patients that an earlier run has seen;
- `on_data`: the preset, the splits and the skipped cases, only when the run's record is first written.
"""
