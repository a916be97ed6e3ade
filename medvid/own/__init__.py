"""Networks, losses, metrics and callbacks that a program brings as Python objects, in place of a plugin.

``specs.py`` gives each object a name that begins with ``own-``, and a spec that the registry finds under it. From there
on, it is a component like any other. Files hold only that name, so whoever loads them must bring the object again.

``derivation.py`` makes the spec of an installed model with a changed network or recipe, and ``changes.py`` applies
the change.

``fingerprints.py`` recognises edits of these objects, and of plugins, by what they compute in ``probes.py`` and
``preprocessor_probes.py``.
"""
