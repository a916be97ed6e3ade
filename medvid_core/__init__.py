"""The core of medvid: the contract with plugins, their registry, and the loops that train and score any model.

The program that uses it, with the commands and `medvid.Predictor`, is the package `medvid`. The core never imports it.

To write a plugin, read these files:

- ``specs.py`` describes what a plugin can offer, and ``hookspecs.py`` lists the hooks through which it does so.
- ``cases.py`` describes the cases that a data set lists, and the batches that a model receives.
- ``losses/base.py``, ``metrics/base.py`` and ``tasks/base.py`` define a loss, a metric and a task.
- ``measurements.py`` describes what is measured in a video.

The section "Stable API" of docs/write-a-plugin.md names all that a plugin may import.

To follow one training step, read these in order, with ``training/trainer.py`` at hand:

1. ``training/loop.py`` repeats steps, validations and checkpoints.
2. ``data/training_clips.py`` chooses the frames of each clip, and starts the loader.
3. ``data/loader.py`` decodes, augments and normalises a clip, and attaches its targets.
4. ``training/step.py`` computes the loss and updates the weights.

And where to look for the rest:

- ``inference/`` runs a model over the windows of a whole video, and ``evaluation/`` scores it, one row for each case.
- ``plugins.py`` finds plugins and isolates their failures, and ``contract.py`` checks what they return.
- ``plugin_checks.py`` checks a plugin while it is loaded, and ``observers.py`` notifies plugins of events.
- ``config/`` defines the settings of clips and of the loop. ``plan.py`` has the record in which a model chooses some.
- ``models/`` builds, saves and loads models, and ``weights.py`` imports the weights of others (``weight_files.py``).
- ``runs/`` reads and writes the folder of a run, and ``io/`` has atomic files, JSON, CSV and safetensors.
- ``runtime/`` deals with distributed processes, console output, copies to and from the GPU, and requests to stop.
"""

import getpass
import os
import warnings

import lazy_loader

__version__ = "0.10.0"
THREAD_SAFE = True  # its readers and metrics may run beside the network

try:
    getpass.getuser()
except ImportError, KeyError, OSError:  # `docker run --user` gives a user id without a name, and MONAI needs one
    os.environ["USER"] = f"uid{os.getuid()}" if hasattr(os, "getuid") else "user"
# PyTorch reads this when it is imported: what Apple's GPU cannot compute runs on the CPU
os.environ.setdefault("PYTORCH_ENABLE_MPS_FALLBACK", "1")
# ONNX Runtime and the Hub's client send usage data unless these are set before they are imported
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")
os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
# Accelerate imports tqdm, which in a notebook asks for widgets that medvid never shows
warnings.filterwarnings("ignore", "IProgress not found", module="tqdm")

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
