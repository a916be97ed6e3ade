"""The ``medvid-run`` command line: one small module per sub-command.

Each module has ``add_arguments`` and ``run``, and its docstring is its help text. Heavy libraries are imported lazily.
"""
