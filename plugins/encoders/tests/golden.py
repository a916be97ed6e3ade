"""The encoders against what their authors' code computed. Run this file for the table."""

import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path

import cv2
import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

from medvid.settings.composition import resolve_config
from medvid.testing.parity import compare, fixture_file, part, print_table, read_tensors, read_values, stream
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import get_window_indices
from medvid_core.plugins import registry
from medvid_core.weights import read_state
from medvid_encoders import answers
from medvid_encoders.attentive import AttentivePooler, ViewClipEmbedding
from medvid_encoders.backbones import build_encoder
from medvid_encoders.catalogue import ENCODERS, make_videomae_design, make_vjepa2_design
from medvid_encoders.clip_sampling import spread_clip_indices
from medvid_encoders.framing import build_probe_framing, crop_and_resize
from medvid_encoders.importer import translate
from medvid_encoders.sector import find_sector

read, values = partial(read_tensors, __file__, "encoders"), partial(read_values, __file__, "encoders")
TINY, FULL = 5e-5, 2e-4


def published(name):
    return read_state(fixture_file(__file__, f"encoders/{name}"))


def drawn(name):
    """A state dict of full size, from its list of keys and the number stream."""
    listing, state = values(f"{name}_keys"), {}
    for key, shape, _, rule in listing["entries"]:
        state[key] = (
            stream(listing["stream_prefix"] + key, shape, *rule) if isinstance(rule, list) else torch.full(shape, 7)
        )
    return state


def saved(container):
    with tempfile.TemporaryDirectory() as folder:
        torch.save(container, Path(folder) / "file.pt")
        return read_state(Path(folder) / "file.pt")


def clip(name, *shape):
    """An input of the originals, [B,3,T,H,W] or [B,3,H,W], as [B,T,3,H,W]."""
    x = stream(name, shape, 1.5)
    return x.transpose(1, 2) if x.ndim == 5 else x[:, None]


def sized(name, **sizes):
    return replace(ENCODERS[name], sizes={**ENCODERS[name].sizes, **sizes})


def loaded(design, state, x, target=True):
    encoder = build_encoder(design, x.shape[1], tuple(x.shape[3:]))
    encoder.load_state_dict(translate(state, encoder, target)[0])
    return encoder.eval().requires_grad_(False)


def vjepa_rows():
    want, state, design = read("vjepa2_tiny"), published("vjepa2_tiny.pt"), make_vjepa2_design((32, 3, 2), 64)
    for name, shape in {
        "larger": (1, 3, 8, 96, 96),
        "nonsquare": (1, 3, 4, 48, 80),
        "native": (2, 3, 8, 64, 64),
    }.items():
        x = clip(f"vjepa.a.{name}", *shape)
        for which in ("encoder", "target_encoder"):
            encoder = loaded(design, state, x, which != "encoder")
            yield compare(f"{name} {which}", encoder(x).tokens.flatten(1, 2), want[f"{name}.{which}"], TINY)
    for layer in (2, 1):
        del encoder.network.layer[layer + 1 :]
        yield compare(
            f"layer {layer}", encoder(x).tokens.flatten(1, 2), want[f"native.{which}.layer{layer}_normed"], TINY
        )


def pooled_by(state, tokens, depth, real=None):
    pooler = AttentivePooler(32, 4, depth)
    pooler.load_state_dict(part(state, "pooler."))
    return pooler(tokens, torch.ones(tokens.shape[:2], dtype=torch.bool) if real is None else real)[1]


def probe_rows():
    want, both = read("vjepa2_tiny"), published("vjepa2_probe_tiny.pt")
    tokens = want["native.target_encoder"][:, None]
    for number in (1, 0):
        state = part(both, f"classifiers.{number}.module.")
        pooled = pooled_by(state, tokens, 4)
        yield compare("pooled", pooled, want[f"probe{number}.pooled"], TINY)
        yield compare("logits", F.linear(pooled, **part(state, "linear.")), want[f"probe{number}.logits"], TINY)
    joined = F.linear(pooled_by(state, tokens.transpose(0, 1), 4), **part(state, "linear."))
    yield compare("two clips", joined, want["probe0.logits_two_clips_concatenated"], TINY)
    shallow = {}
    for key, value in state.items():
        if ".blocks." not in key:
            rule = (
                (0.1, 0) if key.endswith("bias") else (0.2, 1) if value.ndim == 1 else ((3 / value.shape[-1]) ** 0.5, 0)
            )
            shallow[key] = stream(f"vjepa.a.probe_d1.{key}", value.shape, *((1, 0) if "query" in key else rule))
    logits = F.linear(pooled_by(shallow, tokens, 1), **part(shallow, "linear."))
    yield compare("depth 1", logits, want["probe_depth1.logits"], TINY)


def study_probe_rows():
    want, state = read("multiview_probe_tiny"), part(published("multiview_probe_tiny.pt"), "classifiers.0.module.")
    slots = ViewClipEmbedding(32, 3, 2, 0.1).eval()
    slots.load_state_dict({key: value for key, value in state.items() if "_embed" in key})
    for name, present in {"all_present": torch.ones(2, 3), "masked": want["present"]}.items():
        tokens, real = slots(stream("multiview.a.tokens", (2, 6, 5, 32), 1.5), present.bool().repeat_interleave(2, 1))
        found = F.linear(pooled_by(state, tokens, 2, real), **part(state, "regressor."))
        yield compare(name, found, want[f"answer_{name}"], TINY)


def videomae_rows():
    want = read("videomae_tiny")

    def run(design, state, x):
        return loaded(replace(design, window=x.shape[1], size=x.shape[-1]), state, x)(x)

    for name, file, design, x in (
        (
            "v2",
            "videomaev2",
            make_videomae_design((44, 4, 4), patch_size=14, intermediate_size=192),
            clip("videomae.a.v2.input", 2, 3, 4, 56, 56),
        ),
        (
            "finetuned",
            "videomae_finetuned",
            make_videomae_design((48, 4, 3)),
            clip("videomae.a.ft.input", 2, 3, 8, 64, 64),
        ),
    ):
        state = published(f"{file}_tiny.pth")
        design.sizes["num_hidden_layers"] = sum(key.endswith("q_bias") for key in state)
        tokens, pooled = run(design, state, x)
        yield compare(f"{name} features", pooled, want[f"{name}.features"], TINY)
        yield compare(f"{name} logits", F.linear(pooled, **part(state, "head.")), want[f"{name}.logits"], TINY)
    yield compare("finetuned tokens", tokens.flatten(1, 2), want["finetuned.tokens_before_norm"], TINY)
    state, x = published("videomae_pretrained_tiny.pth"), clip("videomae.a.pt.input", 2, 3, 16, 32, 32)
    depth, decoder = (sum(key.endswith("q_bias") for key in part(state, side)) for side in ("encoder.", "decoder."))
    design = replace(make_videomae_design((48, depth, 3), (24, decoder, 3)), size=32)
    yield compare("pretrained", run(design, state, x).tokens.flatten(1, 2), want["pretrained.tokens_normed"], TINY)
    whole = loaded(replace(design, backbone="video:VideoMAEWithDecoder"), state, x).network
    yield compare("with decoder", whole.videomae(x).last_hidden_state, want["pretrained.tokens_normed"], TINY)


def dino_rows(encoder, file, prefix, **inputs):
    version = encoder[:6]
    want, design = part(read(f"{version}_tiny"), prefix), sized(encoder, embed_dim=48, depth=2, num_heads=3)
    for name, size in inputs.items():
        x = clip(f"{version}.a.{name}", 2, 3, *size)
        built = loaded(design, published(file), x)
        yield compare(f"{name} class", built(x).pooled, want[f"{name}.cls"], TINY)
        yield compare(f"{name} patches", built(x).tokens[:, 0], want[f"{name}.patch"], TINY)
        if f"{name}.registers" in want:
            yield compare("registers", built.network.forward_features(x[:, 0])[:, 1:5], want[f"{name}.registers"], TINY)


SURGENET = {
    "caformer_relu": sized("surgenet-xl", depths=(1, 1, 2, 1), dims=(16, 24, 32, 64)),
    "convnextv2": sized("surgenet-convnextv2", depths=(1, 1, 2, 1), dims=(8, 16, 24, 32)),
    "pvtv2": sized("surgenet-pvtv2", depths=(1, 1, 2, 1), embed_dims=(8, 16, 20, 32)),
}


def surgenet_rows():
    want, x = read("surgenet_tiny"), clip("surgenet.a.input", 2, 3, 64, 96)
    for name, design in SURGENET.items():
        encoder = loaded(design, published(f"surgenet_{name}_tiny.pth"), x)
        yield compare(f"{name} pooled", encoder(x).pooled, want[f"{name}.pooled"], TINY)
        yield compare(f"{name} tokens", encoder(x).tokens[:, 0], want[f"{name}.stage3"].flatten(2).mT, TINY)
        for stage, maps in enumerate(encoder.network.forward_intermediates(x[:, 0], intermediates_only=True)):
            yield compare(f"{name} stage {stage}", maps, want[f"{name}.stage{stage}"], TINY)


def panecho_rows(full):
    if full:
        want, state, sizes = read("panecho_full"), saved({"weights": drawn("panecho"), "optimizer": {}}), {}
        x = clip("panecho.full.input", 1, 3, 16, 224, 224)
    else:
        want, state, x = read("panecho_tiny"), published("panecho_tiny.pt"), clip("panecho.a.input", 2, 3, 16, 64, 64)
        sizes = {"widths": (8, 16, 24, 32), "depths": (1, 1, 2, 1)}
        short = loaded(sized("panecho", **sizes), state, x[:, :8])(x[:, :8])
        yield compare("8 frames", short.pooled, want["embedding_8_frames"], TINY)
    limit, frames = (FULL, x.transpose(0, 1)) if full else (TINY, x[:, :1])
    pooled = loaded(sized("panecho", **sizes), state, x)(x).pooled
    yield compare("embedding", pooled, want["embedding"], limit)
    found = answers.panecho_answers(state, pooled)
    for task, value in part(want, "answer.").items():
        yield compare(task.replace("|", "\\|"), found[task], value, limit)
    alone = loaded(sized("panecho-frames", **sizes), state, frames)(frames)
    yield compare("frames", alone.pooled, want["frame_features"], limit)


def echoprime_rows():
    want, x = read("echoprime_encoder"), clip("echoprime.input", 2, 3, 16, 224, 224)
    tokens, pooled = loaded(ENCODERS["echoprime"], saved(drawn("echoprime_encoder")), x)(x)
    yield compare("embedding", pooled, want["embedding"], FULL)
    yield compare("mean token", tokens.mean((1, 2)), want["mean_token_normed"], FULL)
    yield compare("first tokens", tokens[:, 0, :8], want["tokens_first8"], FULL)


def view_rows():
    logits = answers.echoprime_view_classifier(drawn("echoprime_view"))(
        clip("echoprime.input", 2, 3, 16, 224, 224)[:, 0]
    )
    yield compare("logits", logits, read("echoprime_view")["logits_of_first_frame"], FULL)


def echoprime_study_rows():
    want, about = read("echoprime_study"), values("echoprime_study")
    sections = dict(zip(about["sections_in_row_order"], want["section_weights"], strict=True))
    found = answers.echoprime_similarities(
        want["clip_embeddings"], about["views"], sections, want["candidate_embeddings"]
    )
    yield compare("similarities", torch.stack([*found.values()]), want["similarities"], 1e-6)
    for section, names in about["section_to_phenotypes"].items():
        for name in names:
            labels = torch.tensor(np.array([about["labels"][name].get(s) for s in about["candidate_studies"]], float))
            right = about["metrics_by_section_name (intended)"][name]
            yield compare(name, answers.echoprime_answer(found[section], labels), right, 1e-6)


def echonet_rows():
    want, state, x = read("echonet"), drawn("echonet"), clip("echonet.input", 2, 3, 16, 112, 112)
    file = saved({"state_dict": {f"module.{key}": value for key, value in state.items()}, "r2": np.float64(0.8)})
    pooled = loaded(ENCODERS["echonet"], file, x)(x).pooled
    yield compare("pooled", pooled, want["pooled"], FULL)
    yield compare("ejection fraction", F.linear(pooled, **part(state, "fc.")), want["ef"], FULL)


def as_in_a_run(images, *words):
    """What the encoder gets of a video's first clip, [3,T,H,W], and the same in 8 bits, [T,H,W,3]."""
    composed = resolve_config(registry(), "probe", overrides=words)
    config, design = composed.config, composed.config.model.config.design
    with tempfile.TemporaryDirectory() as folder:
        paths = tuple(f"{folder}/{number}.png" for number in range(len(images)))
        for image, path in zip(images, paths, strict=True):
            Image.fromarray(image).save(path)
        case = Case(
            case_id="a", group_id="a", frames=len(images), streams={"video": Source(reader="frames", paths=paths)}
        )
        plan = ClipPlan(config.clip, composed.input_spec, framing=build_probe_framing(config.model.config))
        video = load_sample(case, *get_window_indices(0, len(images), config.clip), plan)["video"]
    video = video.flip(1) if design.bgr else video
    return video.transpose(0, 1), (
        255 * (video.movedim(1, 3) * torch.tensor(design.std) + torch.tensor(design.mean))
    ).round()


def echoprime_preprocess_rows():
    want, video = read("echoprime_preprocess"), read("video")
    rgb = video["echo_rgb"].numpy()
    dicom = np.stack([cv2.cvtColor(image, cv2.COLOR_YUV2RGB) for image in video["echo_ybr"].numpy()])  # as the original
    dicom = dicom * find_sector(dicom)[..., None]
    for name, frame in (("frame0", 0), ("frame_last", -1)):
        yield compare(f"sector, {name}", dicom[frame, ..., ::-1].copy(), want[f"dicom_short.masked_{name}_bgr"], 0)
    for name, images, colours in (
        ("mp4_long", rgb, "rgb"),
        ("mp4_short", rgb[:21], "rgb"),
        ("dicom_short", dicom, "published"),
    ):
        x, pixels = as_in_a_run(images, "encoder=echoprime", f"model.colours={colours}")
        every = want[f"{name}.resized_every4"]
        yield compare(f"{name} normalised", x[..., ::16, ::16], want[f"{name}.normalised_every16"], 1e-3)
        yield compare(f"{name} frame 0", pixels[0], want[f"{name}.resized_frame0"], 1)
        yield compare(f"{name} frames", pixels[: len(every), ::4, ::4], every, 1)


def panecho_preprocess_rows():
    want, rgb = read("panecho_preprocess"), read("video")["echo_rgb"].numpy()
    for name, frames in (("exact16", 16), ("short11", 11)):
        x, pixels = as_in_a_run(rgb[:frames], "encoder=panecho")
        yield compare(f"{name} normalised", x[..., ::16, ::16], want[f"{name}.normalised_every16"], 1e-3)
        yield compare(f"{name} frame 0", pixels[0], want[f"{name}.frame0_bgr"], 1)
        yield compare(f"{name} frames", pixels[:, ::4, ::4], want[f"{name}.every4_bgr"], 1)


def vjepa_preprocess_rows():
    want, rgb = read("vjepa2_preprocess"), read("video")["echo_rgb"].numpy()[:8]
    x, pixels = as_in_a_run(rgb, "encoder=vjepa2-l", "clip.size=[64,64]", "clip.stride=1", "model.window=8")
    yield compare("centre", pixels, want["eval_crop64"], 1)
    yield compare("normalised", x[:, 0], want["eval_crop64.normalised_frame0"], 1e-3)
    for view in range(3):
        found, _ = crop_and_resize(rgb, (64, 64), replace(ENCODERS["vjepa2-l"], margin=1), view / 2)
        yield compare(f"view {view}", found, want[f"eval_3views_{view}"], 1)


def videomae_preprocess_rows():
    want, rgb, design = read("videomae_preprocess"), read("video")["echo_rgb"].numpy(), ENCODERS["videomae-b"]
    for segment, frames in enumerate(([0, 14], [18, 32])):
        for crop in range(3):
            name = f"test.segment{segment}.crop{crop}"
            yield compare(name, crop_and_resize(rgb[frames], (64, 64), design, crop / 2)[0], want[name], 1)
    found, _ = crop_and_resize(rgb[[0, 2, 4, 6, 9, 11, 13, 15]], (64, 64), replace(design, margin=80 / 64))
    yield compare("validation", found, want["validation_16frames"], 1)


def segment_rows():
    for case in values("vjepa2_clip_indices")["cases"]:
        asked = [case[key] for key in ("frames", "frames_per_clip", "frame_step", "num_clips")]
        yield compare(str(asked), spread_clip_indices(*asked), case["indices"], 0)


_DINOV2 = {"native": (70, 70), "small": (42, 42), "wide": (56, 98)}
FIXTURES = {
    "EchoPrime, full size": echoprime_rows,
    "EchoPrime's views, full size": view_rows,
    "EchoPrime's study": echoprime_study_rows,
    "EchoPrime's preprocessing": echoprime_preprocess_rows,
    "PanEcho": partial(panecho_rows, False),
    "PanEcho, full size": partial(panecho_rows, True),
    "PanEcho's preprocessing": panecho_preprocess_rows,
    "EchoNet-Dynamic, full size": echonet_rows,
    "V-JEPA 2": vjepa_rows,
    "V-JEPA 2's preprocessing": vjepa_preprocess_rows,
    "V-JEPA 2's clips": segment_rows,
    "attentive probe": probe_rows,
    "study probe": study_probe_rows,
    "VideoMAE 1 and 2": videomae_rows,
    "VideoMAE's preprocessing": videomae_preprocess_rows,
    "DINOv2": partial(dino_rows, "dinov2-s", "dinov2_plain_tiny.pth", "plain.", **_DINOV2),
    "DINOv2 with registers": partial(dino_rows, "dinov2-s-reg", "dinov2_reg4_tiny.pth", "reg4.", **_DINOV2),
    "DINOv3": partial(dino_rows, "dinov3-s", "dinov3_tiny.pth", "", native=(64, 64), wide=(48, 96)),
    "SurgeNet, three networks": surgenet_rows,
}

if __name__ == "__main__":
    about = "The authors' code computed the fixtures with random weights, saved as the published files are."
    print_table("Encoders against their originals", about, FIXTURES)
