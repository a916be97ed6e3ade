"""The encoders' published checkpoints: location, licence, and the keys that identify each. Does not import torch.

A file is identified by ``keys``: each maps a regular expression for the name of a tensor to the leading dimensions of
its shape. ``{"head.1.weight": (512, 768)}`` requires that tensor in that shape; ``()`` accepts any shape. The patch
embedding of a video transformer is recognised by ``(width, 3, 2)``: 3 colours, and 2 frames per token.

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


def _describe_weights(name: str, *, terms: str, trained_on: str, encoder: str = "", **weights_fields: Any) -> Weights:
    """Describe a checkpoint.

    Args:
        name: what the user gives to ``--weights``.
        terms: the licence.
        trained_on: the training data, in words.
        encoder: its architecture in the catalogue; by default, the one of the same name.
        **weights_fields: further fields of `Weights`. By default, ``file`` is named as in the ``url``.
    """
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


def _list_echo_weights() -> Iterator[Weights]:
    yield _describe_weights(
        "echoprime",
        terms=_ACADEMIC,
        trained_on="echocardiograms with their reports",
        url=f"{_GITHUB}/echonet/EchoPrime/releases/download/v1.0.0/model_data.zip",
        file="echo_prime_encoder.pt",
        keys={"blocks.15.attn.rel_pos_t": (), "head.1.weight": (512, 768)},
    )
    yield _describe_weights(
        "panecho",
        terms=_SHARE_ALIKE,
        trained_on="echocardiograms with 39 findings and measurements",
        url=f"{_GITHUB}/CarDS-Yale/PanEcho/releases/download/v1.0/panecho.pt",
        keys={"encoder.transformer.layers.3.linear1.weight": (768, 768)},
    )
    yield _describe_weights(
        "echonet",
        terms="the stricter of two licence files: research only, no redistribution",
        trained_on="EchoNet-Dynamic's training videos with their ejection fractions",
        url=f"{_GITHUB}/douyang/EchoNetDynamic/releases/download/v1.0.0/r2plus1d_18_32_2_pretrained.pt",
        keys={"(module.)?stem.0.weight": (45, 3, 1), "(module.)?fc.weight": (1, 512)},
        datasets=("echonet-dynamic",),
    )
    yield _describe_weights(
        "echoclip",
        terms=_ACADEMIC,
        trained_on="frames of echocardiograms with their reports",
        page=f"{_HUB}/mkaichristensen/echo-clip",
        keys={"visual.head.proj.weight": (512, 1024)},
    )


def _list_vjepa2_weights() -> Iterator[Weights]:
    large = _describe_vjepa2("l")
    yield large
    yield _describe_weights(
        "echojepa-l",
        terms=_NO_LICENCE,
        trained_on="echocardiograms",
        page=f"{_GITHUB}/bowang-lab/EchoJEPA",
        keys=large.keys,
    )
    # The large model as its authors converted it for transformers.
    yield replace(
        large,
        name="vjepa2-l-hub",
        file="vjepa2-l-hub.safetensors",
        url="",
        repository="facebook/vjepa2-vitl-fpc64-256",
        revision="b3c1679b7c34d3255ef3547f27c7b226aefab26f",
        megabytes=1304,
        sha256="25466aef85727d16546c6cf8c99f12fcfad9cbca8225d45f23685e2e025b786b",
        keys={"encoder.embeddings.patch_embeddings.proj.weight": _get_patch_embedding_shape("vjepa2-l")},
        settings={**large.settings, "model.target_encoder": False},
    )
    for size in ("h", "g", "g-384"):
        yield _describe_vjepa2(size)


def _describe_vjepa2(size: str) -> Weights:
    name = f"vjepa2-{size}"
    return _describe_weights(
        name,
        terms="MIT (of the code; the weights have no separate terms)",
        trained_on="everyday videos",
        url=f"{_META}/vjepa2/vit{size}.pt",
        keys={"(target_)?encoder.(module.)?backbone.patch_embed.proj.weight": _get_patch_embedding_shape(name)},
    )


def _get_patch_embedding_shape(encoder: str) -> tuple[int, int, int]:
    return ENCODERS[encoder].sizes["hidden_size"], 3, 2


def _list_videomae_weights() -> Iterator[Weights]:
    """Yield VideoMAE's checkpoints in every size, those of VideoMAE V2, and those that users pretrain themselves."""
    for size in VIT_SIZES:
        yield _describe_pretrained_videomae(size)
        yield _describe_finetuned_videomae(size)
        if size in ("s", "b"):
            yield _describe_distilled_videomae2(size)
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
        name,
        terms=_NON_COMMERCIAL,
        trained_on="videos without labels",
        url=url,
        page=_VIDEOMAE_PAGE,
        file=file,
        keys=keys,
    )


def _describe_finetuned_videomae(size: str) -> Weights:
    name = f"videomae-{size}-finetuned"
    keys = _make_finetuned_keys(name)
    return _describe_weights(
        name, terms=_NON_COMMERCIAL, trained_on="videos of human actions", page=_VIDEOMAE_PAGE, keys=keys
    )


def _describe_distilled_videomae2(size: str) -> Weights:
    """Describe a model that VideoMAE V2 distilled from its giant one. Its head of 710 classes identifies it."""
    encoder = f"videomae-{size}-finetuned"
    return _describe_weights(
        f"videomae2-{size}",
        terms="MIT",
        trained_on="Kinetics-710",
        encoder=encoder,
        url=f"{_HUB}/OpenGVLab/VideoMAE2/resolve/main/distill/vit_{size}_k710_dl_from_giant.pth",
        keys={**_make_finetuned_keys(encoder), ".*head.weight": (710,)},
    )


def _make_pretrained_keys(encoder: str) -> dict[str, tuple[int, ...]]:
    """Return the key that identifies a pretrained VideoMAE: the projection from its encoder to its decoder."""
    sizes = ENCODERS[encoder].sizes
    return {f"{_WRAPPER_PREFIXES}encoder_to_decoder.weight": (sizes["decoder_hidden_size"], sizes["hidden_size"])}


def _make_finetuned_keys(encoder: str) -> dict[str, tuple[int, ...]]:
    """Return the keys that identify a fine-tuned VideoMAE: its patch embedding, and the norm after its pooling."""
    patch_embedding = f"{_WRAPPER_PREFIXES}(patch_embed.proj|videomae.embeddings.patch_embeddings.projection).weight"
    return {patch_embedding: _get_patch_embedding_shape(encoder), ".*fc_norm.weight": ()}


def adapt_backbone(backbone: Backbone) -> Backbone:
    """Return a backbone's weights with the settings that select the timm network of its architecture."""
    return replace(backbone, source="encoder").with_settings({"model.encoder": backbone.architecture})


def _list_backbones() -> Iterator[Weights]:
    """Yield the image networks that medvid's other models use too, each with the setting that selects its encoder."""
    for backbone in BACKBONES:
        same_architecture = [
            name for name, design in ENCODERS.items() if design.sizes.get("model_name") == backbone.architecture
        ]
        if not same_architecture:  # the catalogue does not list it, so it is built as a generic timm network
            yield adapt_backbone(backbone)
            continue
        encoder = backbone.name if backbone.name in same_architecture else same_architecture[0]
        yield replace(backbone, source="encoder", settings={"model.encoder": encoder})


_SURGENET = f"{_HUB}/TimJaspersTue/SurgeNetModels"
_SURGENET_XL = _describe_weights(
    "surgenet-xl",
    terms=_SHARE_ALIKE,
    trained_on="surgery",
    url=f"{_SURGENET}/resolve/main/SurgeNetXL_checkpoint_epoch0050_teacher.pth",
    page=_SURGENET,
    keys={"(teacher.(module.)?backbone.)?stages.0.0.token_mixer.pwconv1.weight": (128, 64)},
)
"""timm has no name for this architecture, so only this plugin's models can use it."""

WEIGHTS = (*_list_echo_weights(), *_list_vjepa2_weights(), *_list_videomae_weights(), *_list_backbones(), _SURGENET_XL)
