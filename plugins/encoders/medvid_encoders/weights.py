"""The encoders' published checkpoints: location, licence, and the keys that identify each. Does not import torch.

A checksum is listed only where we have computed it from the file.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from medvid_core.specs import Weights
from medvid_encoders.catalogue import ENCODERS, VIT_SIZES
from medvid_standard.pretrained import BACKBONES, Backbone

_HUB = "https://huggingface.co"
_GITHUB = "https://github.com"
_META = "https://dl.fbaipublicfiles.com"
_ACADEMIC = "Cedars-Sinai's academic licence: academic and non-profit research only; do not pass the weights on"
_SHARE_ALIKE = "CC BY-NC-SA: no commercial use; name the authors; share under the same terms"
_NON_COMMERCIAL = "CC BY-NC 4.0: no commercial use; name the authors"
_NO_LICENCE = "no licence found: ask the authors"
_PERMISSIVE_LICENCES = ("Apache-2.0", "MIT")


def _describe_weights(name: str, terms: str, trained_on: str, encoder: str = "", **options: Any) -> Weights:
    """Return the weights of an encoder, by default of the one with the same name."""
    options.setdefault("file", options.get("url", "").rpartition("/")[2] or f"{name}.pth")
    return Weights(
        name=name,
        source="encoder",
        terms=terms,
        restricted=not terms.startswith(_PERMISSIVE_LICENCES),
        trained_on=trained_on,
        settings={"model.encoder": encoder or name},
        **options,
    )


def _describe_hub_copy(original: Weights, repository: str, revision: str, **options: Any) -> Weights:
    """Return the same weights as their authors converted them for transformers."""
    name = f"{original.name}-hub"
    file = f"{name}.safetensors"
    return replace(original, name=name, file=file, url="", repository=repository, revision=revision, **options)


def _list_echo_weights() -> Iterator[Weights]:
    yield _describe_weights(
        "echoprime",
        _ACADEMIC,
        "echocardiograms with their reports",
        url=f"{_GITHUB}/echonet/EchoPrime/releases/download/v1.0.0/model_data.zip",
        file="echo_prime_encoder.pt",
        keys={"blocks.15.attn.rel_pos_t": (), "head.1.weight": (512, 768)},
    )
    yield _describe_weights(
        "panecho",
        _SHARE_ALIKE,
        "echocardiograms with 39 findings and measurements",
        url=f"{_GITHUB}/CarDS-Yale/PanEcho/releases/download/v1.0/panecho.pt",
        keys={"encoder.transformer.layers.3.linear1.weight": (768, 768)},
    )
    yield _describe_weights(
        "echonet",
        "the stricter of two licence files: research only, no redistribution",
        "EchoNet-Dynamic's training videos with their ejection fractions",
        url=f"{_GITHUB}/douyang/EchoNetDynamic/releases/download/v1.0.0/r2plus1d_18_32_2_pretrained.pt",
        keys={"(module.)?stem.0.weight": (45, 3, 1), "(module.)?fc.weight": (1, 512)},
        datasets=("echonet-dynamic",),
    )
    yield _describe_weights(
        "echoclip",
        _ACADEMIC,
        "frames of echocardiograms with their reports",
        page=f"{_HUB}/mkaichristensen/echo-clip",
        keys={"visual.head.proj.weight": (512, 1024)},
    )


def _list_vjepa2_weights() -> Iterator[Weights]:
    terms = "MIT (of the code; the weights have no separate terms)"
    trained_on = "everyday videos"
    for size in ("l", "h", "g", "g-384"):
        width = ENCODERS[f"vjepa2-{size}"].sizes["hidden_size"]
        keys = {"(target_)?encoder.(module.)?backbone.patch_embed.proj.weight": (width, 3, 2)}
        original = _describe_weights(f"vjepa2-{size}", terms, trained_on, url=f"{_META}/vjepa2/vit{size}.pt", keys=keys)
        yield original
        if size == "l":
            yield _describe_weights(
                "echojepa-l", _NO_LICENCE, "echocardiograms", page=f"{_GITHUB}/bowang-lab/EchoJEPA", keys=keys
            )
            yield _describe_hub_copy(
                original,
                "facebook/vjepa2-vitl-fpc64-256",
                "b3c1679b7c34d3255ef3547f27c7b226aefab26f",
                megabytes=1304,
                sha256="25466aef85727d16546c6cf8c99f12fcfad9cbca8225d45f23685e2e025b786b",
                keys={"encoder.embeddings.patch_embeddings.proj.weight": (width, 3, 2)},
                settings={**original.settings, "model.target_encoder": False},
            )


def _list_videomae_weights() -> Iterator[Weights]:
    terms = _NON_COMMERCIAL
    page = f"{_GITHUB}/MCG-NJU/VideoMAE"
    patch_embedding_key = (
        "(_orig_mod.|module.)*(patch_embed.proj|videomae.embeddings.patch_embeddings.projection).weight"
    )
    for size in ("s", "b", "l", "h", "mini", "tiny"):
        name = f"videomae-{size}"
        sizes = ENCODERS[name].sizes
        width = sizes["hidden_size"]
        keys = {"(_orig_mod.|module.)*encoder_to_decoder.weight": (sizes["decoder_hidden_size"], width)}
        if size not in VIT_SIZES:
            yield _describe_weights(
                name, "your own", "your videos", page="medvid-run pretrain", file=f"{name}.safetensors", keys=keys
            )
            continue
        url = f"{_HUB}/MCG-NJU/videomae-base/resolve/main/model.safetensors" if size == "b" else ""
        file = f"{name}.safetensors" if url else f"{name}.pth"
        yield _describe_weights(name, terms, "videos without labels", url=url, page=page, file=file, keys=keys)
        finetuned_keys = {patch_embedding_key: (width, 3, 2), ".*fc_norm.weight": ()}
        yield _describe_weights(f"{name}-finetuned", terms, "videos of human actions", page=page, keys=finetuned_keys)
        if size in ("s", "b"):
            url = f"{_HUB}/OpenGVLab/VideoMAE2/resolve/main/distill/vit_{size}_k710_dl_from_giant.pth"
            distilled_keys = {**finetuned_keys, ".*head.weight": (710,)}
            yield _describe_weights(
                f"videomae2-{size}", "MIT", "Kinetics-710", f"{name}-finetuned", url=url, keys=distilled_keys
            )
    yield _describe_weights(
        "videomae2-g",
        "on request: see the authors' form",
        "videos of human actions",
        "videomae-g-finetuned",
        page=f"{_GITHUB}/OpenGVLab/VideoMAEv2",
        keys={patch_embedding_key: (1408, 3, 2), ".*fc_norm.weight": ()},
    )


def adapt_backbone(backbone: Backbone) -> Backbone:
    """Return a backbone's weights with the settings that select the timm network of its architecture."""
    return replace(backbone, source="encoder").with_settings({"model.encoder": backbone.architecture})


def _list_backbones() -> Iterator[Weights]:
    """Yield the backbones that all models share, each with its design from the catalogue if there is one."""
    for backbone in BACKBONES:
        designs = [name for name, design in ENCODERS.items() if design.sizes.get("model_name") == backbone.architecture]
        if designs:
            encoder = backbone.name if backbone.name in designs else designs[0]
            yield replace(backbone, source="encoder", settings={"model.encoder": encoder})
        else:
            yield adapt_backbone(backbone)


_SURGENET = f"{_HUB}/TimJaspersTue/SurgeNetModels"
_SURGENET_XL = _describe_weights(
    "surgenet-xl",
    _SHARE_ALIKE,
    "surgery",
    url=f"{_SURGENET}/resolve/main/SurgeNetXL_checkpoint_epoch0050_teacher.pth",
    page=_SURGENET,
    keys={"(teacher.(module.)?backbone.)?stages.0.0.token_mixer.pwconv1.weight": (128, 64)},
)
"""timm has no name for this architecture, so only this plugin's models can use it."""

WEIGHTS = (*_list_echo_weights(), *_list_vjepa2_weights(), *_list_videomae_weights(), *_list_backbones(), _SURGENET_XL)
