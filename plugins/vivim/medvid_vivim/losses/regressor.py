"""InverseForm's pretrained regressor, which estimates the affine transform between two boundary maps."""

from collections.abc import Mapping
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.errors import CheckpointError
from medvid_core.weights import read_state

TILE_SIZE = 224
TILE_GRID = (3, 6)
"""Rows and columns of tiles into which a map is cut."""
WEIGHT_SHAPES: Mapping[str, tuple[int, ...]] = {
    "fc.0.weight": (1000, 2 * TILE_SIZE * TILE_SIZE),
    "fc.0.bias": (1000,),
    "fc.2.weight": (32, 1000),
    "fc.2.bias": (32,),
    "fc.4.weight": (4, 32),
    "fc.4.bias": (4,),
}


class Regressor:
    """A frozen MLP with two hidden ReLU layers. It maps a pair of tiles to four numbers, which are 0 if they align.

    (Borse et al., InverseForm, CVPR 2021; weights ``distance_measures_regressor.pth`` of its release.)

    Args:
        weights: by name, as in `WEIGHT_SHAPES`.
    """

    def __init__(self, weights: Mapping[str, Tensor]) -> None:
        self.weights = {name: value.float() for name, value in weights.items()}

    @classmethod
    def read(cls, path: Path | str) -> Regressor:
        """Read the weights from their own file, or from a checkpoint of Vivim trained with its edge branch.

        Raises:
            CheckpointError: the file cannot be read, or lacks these weights.
        """
        state = read_state(path)
        prefixes = [key.removesuffix("fc.0.weight") for key in state if key.endswith("fc.0.weight")]
        for prefix in prefixes:
            weights = {name: state.get(prefix + name) for name in WEIGHT_SHAPES}
            present_weights = {name: value for name, value in weights.items() if value is not None}
            if {name: tuple(value.shape) for name, value in present_weights.items()} == WEIGHT_SHAPES:
                return cls(present_weights)
        raise CheckpointError(
            f"{path} (loss.regressor) does not hold InverseForm's regressor: fc.0, fc.2 and fc.4 with weights of "
            f"{', '.join(str(WEIGHT_SHAPES[f'fc.{n}.weight']) for n in (0, 2, 4))}. "
            "Give distance_measures_regressor.pth of its release, or leave loss.regressor out."
        )

    def compute_distance(self, predicted: Tensor, target: Tensor) -> Tensor:
        """Return the InverseForm distance [M] between predicted and target boundary maps, both [M,C,H,W].

        Both are resized to 672x1344 and cut into 18 tiles; the result is the mean, over tiles and channels, of the
        Euclidean norm of the regressor's four outputs.
        """
        self.weights = {name: value.to(predicted.device) for name, value in self.weights.items()}  # copies only once
        # Half precision is too coarse here, because the first layer sums 100,352 products.
        with torch.autocast(predicted.device.type, enabled=False):
            tiles = torch.stack(
                [_cut_into_tiles(predicted.float()), _cut_into_tiles(target.float())], 3
            )  # [M,18,C,2,224*224]
            x = tiles.flatten(0, 2).flatten(1)
            for layer in (0, 2, 4):
                weight = self.weights[f"fc.{layer}.weight"]
                bias = self.weights[f"fc.{layer}.bias"]
                x = F.linear(x if layer == 0 else x.relu(), weight, bias)
            lengths = x.norm(dim=1)
        mean: Tensor = lengths.view(len(predicted), TILE_GRID[0] * TILE_GRID[1] * predicted.shape[1]).mean(1)
        return mean


def _cut_into_tiles(maps: Tensor) -> Tensor:
    """Maps [M,C,H,W] -> tiles, row by row, [M,18,C,224*224]."""
    rows, columns = TILE_GRID
    resized = F.interpolate(maps, size=(rows * TILE_SIZE, columns * TILE_SIZE), mode="bilinear", align_corners=False)
    tiles = resized.view(*maps.shape[:2], rows, TILE_SIZE, columns, TILE_SIZE).permute(0, 2, 4, 1, 3, 5)
    return tiles.reshape(len(maps), rows * columns, maps.shape[1], TILE_SIZE * TILE_SIZE)
