"""SAM 2.1 and MedSAM2 in Meta's layout.

``sam2_hiera_tiny.txt`` lists names and shapes in the state dict that Meta's code builds from ``sam2.1_hiera_t.yaml``
(as packaged in sam2 1.1.0 on PyPI). That code loads the published files strictly, without renaming.
"""

from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from medvid.cli.main import main
from medvid.hub.published import find_weights
from medvid.settings.composition import resolve_config
from medvid_core import CheckpointError, ConfigError, OutputSpec, create_model, load_model
from medvid_core.models.build import get_model_spec
from medvid_core.plugins import registry
from medvid_medivista_sam.sam2_config import SAM2Config
from medvid_medivista_sam.sam2_importer import import_hf, import_meta

pytest.importorskip("transformers")

ONE = OutputSpec(name="mask", task="segmentation", classes=("nodule",))


@pytest.fixture(scope="module")
def state():
    """Each tensor is filled with a value of its own, so the file is small."""
    rows = [line.split() for line in Path(__file__).with_name("sam2_hiera_tiny.txt").read_text("utf-8").splitlines()]
    return {key: torch.tensor(n / 1e5).expand(*map(int, shape)) for n, (key, *shape) in enumerate(rows, 1)}


@pytest.fixture(scope="module")
def model():
    return create_model("sam2-video", outputs=(ONE,), variant="tiny", image_size=64).eval()


def test_every_tensor_finds_its_place(state, model):
    report = import_meta(state, model)
    assert (len(report.loaded), report.dropped, report.initialised) == (469, (), ())
    own = model.net.state_dict()
    # these have neighbours of the same shape, so strict loading would miss a swap
    for ours, theirs in {
        "no_memory_embedding": "no_mem_embed",
        "object_pointer_proj.proj_in.weight": "obj_ptr_proj.layers.0.weight",
        "object_pointer_proj.layers.0.weight": "obj_ptr_proj.layers.1.weight",
        "memory_encoder.feature_projection.weight": "memory_encoder.pix_feat_proj.weight",
    }.items():
        assert torch.equal(own[ours], state[theirs]), ours
    for label, row in enumerate(own["prompt_encoder.point_embed.weight"]):
        assert torch.equal(row, state[f"sam_prompt_encoder.point_embeddings.{label}.weight"][0])


@pytest.mark.parametrize("left_out", ["", "shared_image_embedding.positional_embedding"])
def test_the_layout_of_transformers(model, left_out):
    own = model.net.state_dict()
    state = {key: x.clone() for key, x in own.items() if key != left_out}
    state["no_memory_embedding"].fill_(0.25)
    assert len(import_hf(state, model).loaded) == len(own)
    assert (model.net.no_memory_embedding == 0.25).all()


def test_tracks_at_another_image_size(model):
    batch = {"video": torch.rand(1, 2, 3, 20, 30), "prompts": [[{"class": 1, "frame": 0, "box": [2, 2, 9, 9]}]]}
    with torch.inference_mode():
        assert model(batch)["mask"].isfinite().all()


@pytest.mark.parametrize("key", ["no_obj_embed_spatial", "sam_prompt_encoder.point_embeddings.3.weight"])
def test_an_incomplete_file_is_refused(state, model, key):
    with pytest.raises(CheckpointError, match=r"(?s)SAM 2\.1.*missing from the file"):
        import_meta({name: value for name, value in state.items() if name != key}, model)


@pytest.mark.parametrize(
    ("file", "side", "restricted"), [("MedSAM2_latest.pt", 512, True), ("sam2.1_hiera_tiny.pt", 1024, False)]
)
def test_the_file_name_decides_size_and_terms(state, tmp_path, file, side, restricted):
    torch.save({"model": state}, tmp_path / file)
    found = find_weights([get_model_spec("sam2-video"), get_model_spec("medivista-sam")], tmp_path / file).description
    assert (found.settings.get("model.image_size", 1024), found.restricted) == (side, restricted)


def test_a_renamed_file_is_not_guessed(state, tmp_path):
    torch.save({"model": state}, tmp_path / "mine.pt")
    with pytest.raises(ConfigError, match=r"medsam2 or medsam2-us-heart or sam2.1-tiny:"):
        find_weights([get_model_spec("sam2-video")], tmp_path / "mine.pt")


@pytest.mark.parametrize(
    ("variant", "numbers"), [("small", 46_060_610), ("base_plus", 80_850_434), ("large", 224_446_898)]
)
def test_variants_are_as_large_as_metas(variant, numbers):
    with torch.device("meta"):
        own = create_model("sam2-video", outputs=(ONE,), variant=variant).state_dict()
    del own["net.shared_image_embedding.positional_embedding"]
    assert sum(value.numel() for value in own.values()) == numbers


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"variant": "huge"}, "one of tiny, small"),
        ({"variant": "tiny", "image_size": 500}, "multiple of 32"),
        ({"weights": "folder", "variant": "tiny"}, "cannot be combined"),
    ],
)
def test_settings_are_checked(settings, message):
    with pytest.raises(ConfigError, match=message):
        SAM2Config(**settings)


@pytest.mark.parametrize(
    ("words", "command", "sides"),
    [
        (["preset=small"], "train", (512, 512)),
        ([], "train", (512, 512)),
        (["preset=small"], "", (1024, 1024)),
        (["preset=full"], "train", (1024, 1024)),
        (["preset=small", "model.image_size=1024"], "train", (1024, 1024)),
        (["preset=full", "model.image_size=256"], "train", (256, 256)),
    ],
)
def test_the_size_of_network_and_frames(words, command, sides):
    weights = find_weights([get_model_spec("sam2-video")], Path("sam2.1-tiny")).description
    config = resolve_config(registry(), "sam2-video", None, words, weights=weights, command=command).config
    assert (config.model.config.image_size, config.clip.size[0]) == sides


def test_a_file_of_transformers_tells_its_size(tmp_path):
    with torch.device("meta"):
        own = create_model("sam2-video", outputs=(ONE,), variant="base_plus").net.state_dict()
    save_file(
        {key: torch.zeros(x.shape if "pos_embed" in key else 1) for key, x in own.items()},
        tmp_path / "model.safetensors",
    )
    for given in (tmp_path, tmp_path / "model.safetensors"):
        found = find_weights([get_model_spec("sam2-video")], given)
        assert (found.source, found.description.settings["model.variant"]) == ("hf", "base_plus")


@pytest.mark.parametrize(
    ("name", "advice"), [("sam2-video", "keys of no SAM 2.1"), ("sam3-video", "model.weights=FOLDER")]
)
def test_unknown_weights_are_not_called_missing(tmp_path, capsys, name, advice):
    save_file({"other": torch.zeros(1)}, tmp_path / "model.safetensors")
    with pytest.raises(SystemExit):
        main(["--model", name, "--weights", str(tmp_path), "--out", str(tmp_path / "run")])
    assert advice in capsys.readouterr().err


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_run_from_medsam2_needs_the_file_no_more(state, tmp_path):
    file, out = tmp_path / "MedSAM2_latest.pt", tmp_path / "run"
    torch.save({"model": state}, file)
    words = ["preset=tiny", "dataset.cases=5", "dataset.frames=4", "evaluate.overlays=0", "train.max_steps=0"]
    main(["--model", "sam2-video", "--weights", str(file), *words, "--out", str(out)])
    file.unlink()
    net = load_model(out).net
    assert net.image_size == 512
    assert torch.equal(net.no_object_pointer, state["no_obj_ptr"])
