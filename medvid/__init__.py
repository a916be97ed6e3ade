"""medvid: publish, train, compare and use medical video models.

This package is the program: the command ``medvid-run``, and `train`, `evaluate` and `Predictor` for Python. It builds
on the contract and the loops of `medvid_core`. Data sets, models, losses and metrics come from plugins. Everything that
a user imports comes from here, and is loaded when it is first used, so that ``import medvid`` is quick.

Start with ``run.py``, which is a whole training run, and ``apply/``, which is a whole prediction. Each step of the
pipeline has a folder:

1. ``cohort/`` indexes a data set's cases, groups them by patient, and splits them into training, validation and test.
2. ``planning/`` chooses the network, the clips and the schedule for ``preset=auto``.
3. ``training/`` builds the network and its optimiser, and sets up the core's training loop.
4. ``fitting/`` fits the components that this loop does not train, such as probes, decoders and thresholds.
5. ``prediction/`` runs inference on a video. Start with ``prediction/pipeline.py``.
6. ``measuring/`` turns masks into clinical measurements.
7. ``evaluation/`` scores a trained model, and analyses the scores.
8. ``reports/`` writes the HTML reports and the overlay videos.

Built on these steps:

- ``cli/`` parses commands. ``api.py`` and ``studies.py`` are the Python API.
- ``experiments/`` repeats runs, for cross-validation and comparison.
- ``template/`` is the plugin that ``medvid-run plugins new`` writes, and ``testing/`` checks any plugin.

Used by them:

- ``settings/`` merges the user's settings with presets and defaults. ``runs/`` reads what a run has recorded.
- ``media/`` decodes videos, finds the ultrasound sector, and augments clips. ``builtin.py`` registers its readers.
- ``hub/`` downloads published weights, and ``system/`` chooses devices and reserves the folder of a run.
- ``audience.py`` removes command-line advice from messages that are shown on a web page.
- ``statistics/`` computes on plain arrays, independently of any run.
- ``components.py`` creates a loss, a metric or a data set by name. ``own/`` registers user-defined ones.

To add to the program, edit these places:

- For a rule of the plan, add it to ``planning/rules.py``, and call it from ``build_plan`` in ``planning/choices.py``.
- For a component that is fitted after training, add a step to ``STEPS`` in ``fitting/steps.py``.
- For a measurement in masks, call its function from ``measure_builtin`` in ``prediction/measures.py``.
- For a section of the report, extend its template, and give that values in ``_write_page`` in ``reports/html.py``.
- For another name of a structure or a view, add it to ``_TABLE`` in ``measuring/vocabulary.py``.
"""

import lazy_loader

import medvid_core

__version__ = medvid_core.__version__
THREAD_SAFE = True  # its readers and metrics may run beside the network

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
