"""A network of MONAI, which ``.ci/newest`` puts into the template's plugin."""

from monai.networks.nets import SegResNet
from torch import nn


class Network(nn.Module):
    def __init__(self, config, output):
        super().__init__()
        self.output_name = output.name
        self.net = SegResNet(spatial_dims=2, in_channels=3, out_channels=len(output.classes), init_filters=config.width)

    def forward(self, batch):
        video = batch["video"]
        return {self.output_name: self.net(video.flatten(0, 1)).unflatten(0, video.shape[:2])}


def build(config, outputs):
    return Network(config, outputs[0])
