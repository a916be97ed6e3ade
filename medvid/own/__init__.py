"""Custom components: networks, losses, metrics, optimisers, transforms and callbacks passed as Python objects.

``specs.py`` registers each object for the duration of a call, under a name that begins with ``own-``. The registry then
treats it like any plugin's component. Stored files hold only that name, so the user must pass the object again to load
them.

An optimiser or a transform needs no spec: ``training_components.py`` writes its name into the settings.

``derivation.py`` derives a model from an installed one by modifying its network or recipe, and ``changes.py`` applies
the modification.

``fingerprints/`` detects edits to these objects, and to plugins. It runs them on fixed synthetic inputs ("probes",
in ``probes/`` and ``preprocessor_probes.py``) and compares the results with those that were stored.
"""
