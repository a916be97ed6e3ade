"""medvid: publish, train, compare and use medical video models.

This package is the program: the command ``medvid-run``, and `train`, `evaluate` and `Predictor` for Python. It builds
on the contract and the loops of `medvid_core`. Data sets, models, losses and metrics come from plugins. Everything that
a user imports comes from here, and is loaded when it is first used, so that ``import medvid`` is quick.

Start with ``run.py``, which is a whole run, and ``apply.py``, which is a whole prediction. Each stage has a folder:

1. ``cohort/`` asks a data set for its cases, recognises patients, and splits them into training, validation and test.
2. ``planning/`` chooses the network, the clips and the schedule for ``preset=auto``.
3. ``training/`` builds the network and its optimiser, and equips the core's training loop.
4. ``fitting/`` fits what that loop does not, such as probes, decoders and thresholds.
5. ``prediction/`` takes a video through a trained model. ``prediction/pipeline.py`` shows the way.
6. ``measuring/`` turns masks into clinical values.
7. ``evaluation/`` scores a trained model, and analyses the scores.
8. ``reports/`` writes the pages and the videos.

Above the stages:

- ``cli/`` parses commands. ``api.py`` and ``studies.py`` have the functions for Python.
- ``experiments/`` repeats runs, for cross-validation and comparison.
- ``template/`` is the plugin that ``medvid-run plugins new`` writes, and ``testing/`` checks any plugin.

Below them:

- ``settings/`` merges the user's settings with presets and defaults. ``runs/`` reads what a run has recorded.
- ``media/`` decodes videos, finds the ultrasound sector, and augments clips. ``builtin.py`` registers its readers.
- ``hub/`` downloads published weights, and ``system/`` chooses devices and reserves the folder of a run.
- ``audience.py`` keeps advice for commands out of the messages that the visitor of a page reads.
- ``statistics/`` computes on arrays, and knows of no run.
- ``components.py`` creates a loss, a metric or a data set by name. ``own/`` takes in those that a program brings.

To add to the program, edit these places:

- For a rule of the plan, add it to ``planning/rules.py``, and call it from ``write_down`` in ``planning/choices.py``.
- For a part that is fitted after training, add a step to ``STEPS`` in ``fitting/steps.py``.
- For a measurement in masks, call its function from ``measure_all`` in ``prediction/measures.py``.
- For a section of the report, extend its template, and give that values in ``_write_page`` in ``reports/html.py``.
- For another name of a structure or a view, add it to ``_TABLE`` in ``measuring/vocabulary.py``.
"""

import lazy_loader

import medvid_core

__version__ = medvid_core.__version__
THREAD_SAFE = True  # its readers and metrics may run beside the network

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
