"""Analyses of scored cases: confidence intervals, model comparisons, subgroups, calibration and shortcuts."""
