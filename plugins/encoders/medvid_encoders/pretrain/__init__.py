"""Self-supervised pretraining by masked video modelling.

It is registered as an ordinary task, so that the usual loop trains, resumes and reports it.
"""
