"""Masked video modelling as a task like any other, so that the usual loop trains, resumes and reports it."""
