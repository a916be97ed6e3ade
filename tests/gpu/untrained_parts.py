"""Run `on_cuda` with the networks of two-stream's preprocessor untrained and cheap. They always see a person."""

import runpy
from pathlib import Path

import pytest
import torch
import torchvision

from medvid.training.request import TrainingRequest
from medvid_two_stream.preprocess import flow, weights


def build_cheaply(name, build=torchvision.models.get_model, **options):
    torch.manual_seed(0)
    if "rcnn" in name:
        network = build(name, **options, min_size=64, max_size=96, rpn_post_nms_top_n_test=1)
        predictor = network.roi_heads.box_predictor
        for layer in (network.rpn.head.bbox_pred, predictor.bbox_pred):
            torch.nn.init.zeros_(layer.weight)
        predictor.bbox_pred.bias.data.view(-1, 4)[:, 2:] = 20  # every box grows until it fills the frame
        favour_people(predictor.cls_score, name)
        if name.startswith("maskrcnn"):
            favour_people(network.roi_heads.mask_predictor.mask_fcn_logits, name)
    else:
        network = build(name, **options)
    if name.startswith("lraspp"):
        favour_people(network.classifier.low_classifier, name)
    if name.startswith("deeplab"):
        favour_people(network.classifier[-1], name)
    network.load_state_dict = lambda state: None
    return network


def favour_people(classifier, name):
    torch.nn.init.zeros_(classifier.weight)
    classifier.bias.data[weights.TorchvisionModel("person", name, ()).get_class_index("person")] = 20


def replace_networks(patch):
    patch.setattr(torchvision.models, "get_model", build_cheaply)
    patch.setattr(TrainingRequest, "fetch", lambda *_: Path(__file__))
    patch.setattr(weights.TorchvisionModel, "find", lambda *_: Path(__file__))
    patch.setattr(weights, "read_state", lambda path: {})
    patch.setattr(flow, "NUM_RAFT_UPDATES", 1)


if __name__ == "__main__":
    replace_networks(pytest.MonkeyPatch())
    runpy.run_module("on_cuda", run_name="__main__")
