"""Semi-automatic video annotation: propagates a few manually annotated frames to masks for whole videos with SAM 2.

A *drawing* is the manual annotation of one frame: outlines, boxes or clicks. A frame that has one is a *keyframe*.
The modules are:

- ``project``: the videos and their drawings, for the command and the page. ``indexing`` opens a project.
- ``editing``: changes a drawing. ``final_masks`` derives the masks, and ``staleness`` says whether they are up to date.
- ``drawings``: manual annotations. ``sources`` and ``shapes`` read them from the user's files.
- ``store``: the files of drawings and masks in the output folder.
- ``layers``: overlapping class masks of a frame. ``masks`` merges manual and predicted layers into a label map.
- ``plan``: which objects are tracked from which keyframes. ``planning`` builds it from ``keyframes``.
- ``tracking``: runs SAM 2, with ``sam_prompts`` and ``frame_reader``. ``tracking_results`` caches its output.
- ``propagation``: plans and tracks one video. ``fusion`` blends the forward and the backward pass.
- ``refining``: corrects a predicted mask with clicks.
- ``review`` and ``reviewing``: rank frames by uncertainty, for manual review.
- ``proposals`` and ``proposing``: masks that a trained model proposes.
- ``classes``: adds, renames and deletes classes.
"""

import medvid_core  # noqa: F401  (it sets the environment that PyTorch reads)

THREAD_SAFE = True  # its readers and metrics may run beside the network
