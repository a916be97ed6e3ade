"""The encoders' published checkpoints: location, licence, and the keys that identify each. Does not import torch.

A file is identified by ``keys``: each maps a regular expression for the name of a tensor to the leading dimensions of
its shape. ``{"head.1.weight": (512, 768)}`` requires that tensor in that shape; ``()`` accepts any shape.

A checksum is listed only where we have computed it from the file.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from medvid_core.specs import Weights
from medvid_encoders.catalogue import ENCODERS, ENCODERS_WITHOUT_WEIGHTS, VIT_SIZES
from medvid_standard.pretrained import BACKBONES, Backbone

_HUB = "https://huggingface.co"
_GITHUB = "https://github.com"
_META = "https://dl.fbaipublicfiles.com"
_ACADEMIC = "Cedars-Sinai's academic licence: academic and non-profit research only; do not pass the weights on"
_SHARE_ALIKE = "CC BY-NC-SA: no commercial use; name the authors; share under the same terms"
_NON_COMMERCIAL = "CC BY-NC 4.0: no commercial use; name the authors"
_NO_LICENCE = "no licence found: ask the authors"
_PERMISSIVE_LICENCES = ("Apache-2.0", "MIT")
_VIDEOMAE_PAGE = f"{_GITHUB}/MCG-NJU/VideoMAE"
_WRAPPER_PREFIXES = "(_orig_mod.|module.)*"
"""A regular expression for the prefixes that torch.compile and DistributedDataParallel add to keys."""


def _describe_weights(name: str, terms: str, trained_on: str, encoder: str = "", **weights_fields: Any) -> Weights:
    """Describe a checkpoint. Its ``encoder`` has the same name by default, and its file is named as in the URL."""
    file_in_url = weights_fields.get("url", "").rpartition("/")[2]
    weights_fields.setdefault("file", file_in_url or f"{name}.pth")
    return Weights(
        name=name,
        source="encoder",
        terms=terms,
        restricted=not terms.startswith(_PERMISSIVE_LICENCES),
        trained_on=trained_on,
        settings={"model.encoder": encoder or name},
        **weights_fields,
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
    """Yield VideoMAE's checkpoints in every size, those of VideoMAE V2, and those that users pretrain themselves."""
    for size in VIT_SIZES:
        yield _describe_pretrained_videomae(size)
        finetuned_name = f"videomae-{size}-finetuned"
        finetuned_keys = _make_finetuned_keys(finetuned_name)
        yield _describe_weights(
            finetuned_name, _NON_COMMERCIAL, "videos of human actions", page=_VIDEOMAE_PAGE, keys=finetuned_keys
        )
        if size in ("s", "b"):  # V2 distilled its giant model into these two sizes
            yield _describe_weights(
                f"videomae2-{size}",
                terms="MIT",
                trained_on="Kinetics-710",
                encoder=finetuned_name,
                url=f"{_HUB}/OpenGVLab/VideoMAE2/resolve/main/distill/vit_{size}_k710_dl_from_giant.pth",
                keys={**finetuned_keys, ".*head.weight": (710,)},
            )
    for name in ENCODERS_WITHOUT_WEIGHTS:
        yield _describe_weights(
            name,
            terms="your own",
            trained_on="your videos",
            page="medvid-run pretrain",
            file=f"{name}.safetensors",
            keys=_make_pretrained_keys(name),
        )
    yield _describe_weights(
        "videomae2-g",
        terms="on request: see the authors' form",
        trained_on="videos of human actions",
        encoder="videomae-g-finetuned",
        page=f"{_GITHUB}/OpenGVLab/VideoMAEv2",
        keys=_make_finetuned_keys("videomae-g-finetuned"),
    )


def _describe_pretrained_videomae(size: str) -> Weights:
    """Describe a VideoMAE as it was pretrained, with its decoder. Only the base size has a download URL."""
    name = f"videomae-{size}"
    url = f"{_HUB}/MCG-NJU/videomae-base/resolve/main/model.safetensors" if size == "b" else ""
    file = f"{name}.safetensors" if url else f"{name}.pth"
    keys = _make_pretrained_keys(name)
    return _describe_weights(
        name, _NON_COMMERCIAL, "videos without labels", url=url, page=_VIDEOMAE_PAGE, file=file, keys=keys
    )


def _make_pretrained_keys(encoder: str) -> dict[str, tuple[int, ...]]:
    """Return the key that identifies a pretrained VideoMAE: the projection from its encoder to its decoder."""
    sizes = ENCODERS[encoder].sizes
    return {f"{_WRAPPER_PREFIXES}encoder_to_decoder.weight": (sizes["decoder_hidden_size"], sizes["hidden_size"])}


def _make_finetuned_keys(encoder: str) -> dict[str, tuple[int, ...]]:
    """Return the keys that identify a fine-tuned VideoMAE: its patch embedding, and the norm after its pooling."""
    patch_embedding = f"{_WRAPPER_PREFIXES}(patch_embed.proj|videomae.embeddings.patch_embeddings.projection).weight"
    width = ENCODERS[encoder].sizes["hidden_size"]
    return {patch_embedding: (width, 3, 2), ".*fc_norm.weight": ()}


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
