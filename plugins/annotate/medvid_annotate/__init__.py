"""From a few drawn frames to masks for whole videos.

``project`` is what the command and the page use. ``drawings`` describes what a person drew, ``sources`` reads it from
the user's files, and ``store`` keeps drawings and masks in the output folder. ``layers`` holds each class of a frame
whole, and ``masks`` derives the frame's picture from the person's layers and the model's. ``plan`` decides what is
followed from where, ``tracking`` does it with SAM 2, ``propagation`` takes a video through both, ``refining`` applies
clicks to a model's mask, ``fusion`` joins both directions, and ``review`` ranks the doubtful frames. ``proposals`` gets
masks from a trained model, ``proposing`` gives them to a video, and ``classes`` changes the classes.
"""

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)

THREAD_SAFE = True  # its readers and metrics may run beside the network
