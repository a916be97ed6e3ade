"""The comparison table of the second MediViSTA paper, one row per trained model. Does not import torch."""

from medvid_core.specs import Row, Table

TABLES = {
    "hospitals": Table(
        summary="both papers' methods, medvid's variant and a U-Net; --test-data names another hospital",
        settings={"metrics": ("dice", "jaccard", "hausdorff", "asd", "temporal-consistency")},
        rows=(
            Row("first paper", {"train.method": "paper"}),
            Row("second paper", {"train.method": "fusion"}),
            Row("medvid's variant", {"train.method": ""}),
            Row("U-Net", model="unet"),
        ),
    ),
}
