"""An image network on each frame and an LSTM over the sequence."""

from collections.abc import Mapping
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.specs import OutputSpec
from medvid_two_stream.config import TORCHVISION_IMAGE, CNNLSTMConfig, count_channels
from medvid_two_stream.network.decision import pool_log_probabilities, require_single_output
from medvid_two_stream.network.inputs import build_input, flatten_to_images
from medvid_two_stream.network.trunks import TimmTrunk, build_image_network


class CNNLSTM(nn.Module):
    """An image network, an LSTM, ReLU and a linear layer. Each frame's prediction is based on the frames so far.

    Trained on every frame (``NAME/frames`` [B,T',K]); the decision is the mean probability over real frames.
    """

    def __init__(self, config: CNNLSTMConfig, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        self.config = config
        self.output = require_single_output(outputs)
        if config.trunk in TORCHVISION_IMAGE:
            self.cnn = build_image_network(config.trunk, count_channels(config.input))
            width = self.cnn.fc.in_features
        else:
            self.cnn = nn.ModuleDict({"body": TimmTrunk(config.trunk, count_channels(config.input))})
            width = self.cnn.body.width
        self.cnn.fc = nn.Linear(width, config.features)
        self.out = nn.Identity()
        self.lstm = nn.LSTM(config.features, config.hidden, config.layers, batch_first=True)
        self.fc = nn.Linear(config.hidden, len(self.output.classes))

    @property
    def attribution_layer(self) -> dict[str, str]:
        """The module whose output [B,D,T',H',W'] is explained."""
        return {self.config.input: "out"}

    def maps(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,D,T,H/32,W/32]."""
        maps = flatten_to_images(x)
        for name, layer in self.cnn.named_children():
            if name not in ("avgpool", "fc"):
                maps = layer(maps)
        return cast(Tensor, self.out(torch.unflatten(maps, 0, (x.shape[0], x.shape[2])).transpose(1, 2)))

    def classify_frames(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> logits [B,T,K]."""
        features = self.cnn.fc(self.maps(x).mean((3, 4)).transpose(1, 2))
        if not torch.is_autocast_enabled("cuda"):
            return cast(Tensor, self.fc(F.relu(self.lstm(features)[0])))
        with torch.autocast("cuda", enabled=False):  # cuDNN would take float16 even for bf16, and underflow
            return cast(Tensor, self.fc(F.relu(self.lstm(features.float())[0])))

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the decision [B,K] and the logits of every frame [B,T',K]."""
        logits = self.classify_frames(build_input(batch, self.config.input))
        name = self.output.name
        return {name: pool_log_probabilities(logits, batch["frame_real"]), f"{name}/frames": logits}
