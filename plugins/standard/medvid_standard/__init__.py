"""The components that most runs need: data sets, formats, tasks, losses, metrics, a U-Net and further commands.

This package is a plugin like any other. Start with ``plugin.py``, which implements medvid's hooks and refers to the
code behind each. Its long lists of data sets, models, losses and metrics are in ``catalogue/``. The rest falls into
three groups.

Components:

- ``tasks/``, ``losses/`` and ``metrics/`` define what a model predicts, how it is trained, and how it is scored.
- ``unet/`` and ``baselines/`` are the baselines for video models. ``pretrained.py`` lists published image encoders.
- ``layers/`` has building blocks of networks; ``layers/fitted_pooling/`` pools the videos of a study.
- ``prepare/`` preprocesses whole videos once, and caches them and the features of frozen encoders. ``prompts/``
  propagates a user's points, boxes and masks through a video.
- ``trackers.py`` logs a run to experiment trackers. ``render/`` gives plugin authors helpers for text and plots.

Data:

- ``datasets/`` lists the cases in a user's files. ``datasets/layouts/`` reads folder layouts,
  ``datasets/manifest_parts/`` reads a table of clips, and ``datasets/manifest_parts/events/`` reads temporal
  annotations. ``datasets/masks/`` matches masks to frames.
- ``annotations/`` reads and writes the files of annotation tools, such as ``annotations/coco/``, ``annotations/cvat/``
  and ``annotations/label_studio/``; ``annotations/names/`` matches them to videos. ``annotated/`` reads the folder of
  ``annotate``.
- ``formats/`` reads DICOM, NIfTI and NRRD, ``tables/`` reads CSV and Excel, and ``shards/`` reads and writes tar files.
  ``formats/dicom/`` and ``formats/nifti/`` read single files, and ``formats/marks/`` detects burned-in annotations.
- ``phantoms/`` generates synthetic videos. ``limits.py`` limits the sizes of inputs.

Commands:

- ``tools/`` has a folder for each command: ``tools/board/``, ``tools/calibrate/``, ``tools/compare/``, ``tools/cv/``,
  ``tools/explain/``, ``tools/preprocess/``, ``tools/report/`` and ``tools/stream/``. ``tools/check/`` is the command
  ``data``, ``tools/pack/`` is ``data pack``, and ``tools/checklist/`` fills in the checklists of ``report``
  with the statements of ``tools/checklist/facts/``.
- ``hosting.py`` serves a page to a browser.

Most additions can be a plugin of their own. To add one to this package, edit these places:

- For a data set, add a module to ``datasets/layouts/``, and its entry to ``catalogue/datasets.py``.
- For a loss, add it to ``losses/``, and its entry to ``catalogue/losses.py``.
- For a metric, add it to ``metrics/``, and its row to ``catalogue/metrics.py``.
- For a task, add its class to ``tasks/``, and its name to ``medvid_tasks`` in ``plugin.py`` and to ``TASKS`` in
  ``catalogue/common.py``.
- For a file format of videos, add a module to ``formats/``, and its row to ``medvid_readers`` in ``plugin.py``.
- For an annotation format, add a module to ``annotations/``, and its row to ``FORMATS`` in ``annotations/files.py``.
  To write the format as well, add a row to ``medvid_writers`` in ``plugin.py``.
- For a command, add a folder with a module ``command`` to ``tools/``, and its row to ``medvid_commands`` in
  ``plugin.py``. Also name it in `medvid.system.packages`, and in the import rules of the repository's pyproject.toml.
"""

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)

__version__ = "0.10.0"
THREAD_SAFE = True  # its readers and metrics may run beside the network
