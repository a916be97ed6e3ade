"""Behavioural fingerprints, which detect edits to a user's or a plugin's code by what it computes.

medvid's files hold no code. If a user edits a network or a loss, and then resumes a run or loads its weights, the
results would silently belong to other code. So each such component is run on fixed synthetic inputs (a *probe*), and a
short numeric summary of each result (a *sketch*) is stored. A *fingerprint* is all sketches of one component. An edit
is thus detected wherever it was made, and reformatting is not mistaken for one.

A run's record and a model file each store fingerprints. Built-in components have none, because tests keep their
results fixed.

- ``recording.py``: takes the fingerprints for a run's record
- ``checking.py``: compares those of a run's record with the current code
- ``model_files.py``: takes and checks the fingerprints in a model file
- ``preprocessors.py``: takes and compares those of preprocessors, which both runs and model files store
- ``single.py``: takes or compares one fingerprint, and defines how strictly
- ``component_probes.py``: builds a component from its name, and probes it
- ``initial_losses.py``: keeps a custom loss as it was before training

In `medvid.own`, ``probes/`` runs the code on synthetic inputs, ``sketches.py`` summarises the results, and
``stored_fingerprints.py`` defines the stored form.
"""
