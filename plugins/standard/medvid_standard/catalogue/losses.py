"""The losses of this distribution."""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import LossSpec
from medvid_standard.catalogue.common import DENSE_TASKS, TASKS, make_card

CLASS_TASKS = tuple(task for task in TASKS if task not in ("regression", "points"))


@hookimpl
def medvid_losses() -> list[LossSpec]:
    """Losses for masks, and for all other tasks."""
    module = "medvid_standard.losses.segmentation"
    return [
        LossSpec(
            name="cross-entropy",
            tasks=CLASS_TASKS,
            build="medvid_standard.losses.outputs:build_cross_entropy",
            config="medvid_standard.losses.config:CrossEntropyConfig",
            capturable=True,
            card=make_card(summary="Cross-entropy of the classes of pixels, frames or clips."),
        ),
        LossSpec(
            name="dice",
            tasks=DENSE_TASKS,
            build=f"{module}:build_dice",
            config="medvid_standard.losses.config:DiceConfig",
            capturable=True,
            card=make_card(
                summary="One minus the soft Dice coefficient of each clip and class.",
                paper="Milletari et al., 3DV 2016",
            ),
        ),
        LossSpec(
            name="dice-ce",
            tasks=DENSE_TASKS,
            build=f"{module}:build_dice_ce",
            config="medvid_standard.losses.config:DiceCEConfig",
            capturable=True,
            card=make_card(summary="Sum of soft Dice and cross-entropy."),
        ),
        LossSpec(
            name="focal",
            tasks=CLASS_TASKS,
            build="medvid_standard.losses.outputs:build_focal",
            config="medvid_standard.losses.config:FocalConfig",
            capturable=True,
            card=make_card(
                summary="Focal loss: pixels, frames or clips that are already nearly right hardly count.",
                paper="Lin et al., ICCV 2017; for masks, in the form of Vivim's ovarian extension",
            ),
        ),
        LossSpec(
            name="tversky",
            tasks=DENSE_TASKS,
            build="medvid_standard.losses.imbalanced:build_tversky",
            config="medvid_standard.losses.config:TverskyConfig",
            capturable=True,
            card=make_card(
                summary="One minus the Tversky index of each frame and class: by default, false negatives cost more "
                "than false positives.",
                paper="Salehi et al., MLMI 2017",
            ),
        ),
        LossSpec(
            name="focal-tversky",
            tasks=DENSE_TASKS,
            build="medvid_standard.losses.imbalanced:build_focal_tversky",
            config="medvid_standard.losses.config:FocalTverskyConfig",
            capturable=True,
            card=make_card(summary="0.4 focal + 0.6 Tversky: the recall-focused loss of Vivim's ovarian extension."),
        ),
        LossSpec(
            name="recall",
            tasks=DENSE_TASKS,
            build="medvid_standard.losses.imbalanced:build_recall",
            config="medvid_standard.losses.config:RecallConfig",
            capturable=True,
            card=make_card(
                summary="Cross-entropy, each class weighted by the fraction of its pixels that is missed.",
                paper="Tian et al., Striking the Right Balance: Recall Loss for Semantic Segmentation, ICRA 2022",
            ),
        ),
        LossSpec(
            name="boundary-ce",
            tasks=DENSE_TASKS,
            build="medvid_standard.losses.imbalanced:build_boundary_ce",
            config="medvid_standard.losses.config:BoundaryCEConfig",
            capturable=True,
            card=make_card(
                summary="Cross-entropy with more weight on outlines: the boundary-aware loss of Vivim's ovarian "
                "extension."
            ),
        ),
        LossSpec(
            name="by-task",
            tasks=tuple(task for task in TASKS if task != "segmentation"),
            build="medvid_standard.losses.tasks:ByTask",
            config="medvid_standard.losses.config:ByTaskConfig",
            capturable=True,
            card=make_card(
                summary="The usual loss for the task of each output; anomaly scores can also be learnt from labels of "
                "whole videos.",
                paper="Farha & Gall, CVPR 2019 (actions); Cao et al., 2020 (grades); Sultani et al., 2018 (anomaly)",
            ),
        ),
        LossSpec(
            name="auto",
            tasks=tuple(TASKS),
            build="medvid_standard.losses.outputs:build_auto",
            capturable=True,
            card=make_card(summary="dice-ce for masks, and by-task for everything else."),
        ),
        LossSpec(
            name="normal-only",
            tasks=("anomaly",),
            build="medvid_standard.losses.normal_only:build_normal_only",
            config="medvid_standard.losses.config:NormalOnlyConfig",
            capturable=True,
            card=make_card(summary="Mean anomaly score of normal videos, for models whose score is an error."),
        ),
    ]
