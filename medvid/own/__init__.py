"""Networks, losses, metrics, optimisers, transforms and callbacks that a program brings as Python objects.

``specs.py`` gives each object a name that begins with ``own-``, and a spec that the registry finds under it. From there
on, it is a component like any other. Files hold only that name, so whoever loads them must bring the object again.

An optimiser or a transform needs no spec: ``training_parts.py`` puts its name into the settings.

``derivation.py`` makes the spec of an installed model with a changed network or recipe, and ``changes.py`` applies
the change.

``fingerprints.py`` recognises edits of these objects, and of plugins, by what they compute in ``probes.py`` and
``preprocessor_probes.py``.
"""
