"""The configuration: who wins, where each value came from, and what is refused with which words."""

import dataclasses
import math
import os
from pathlib import Path

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from omegaconf import OmegaConf

from medvid.media.augmenting.settings import AugmentConfig
from medvid.settings.composition import resolve_config
from medvid.settings.config_file import read_config_file
from medvid.settings.explanation import explain_settings
from medvid.settings.parsing import parse_overrides
from medvid.settings.stored import format_config
from medvid_core.config.values import flatten
from medvid_core.errors import ConfigError, PluginError
from medvid_core.plugins import Registry, RegistryEntry, load_registry, registry
from medvid_core.specs import DatasetSpec, LossSpec, MetricSpec, ModelSpec
from medvid_standard.catalogue.datasets import medvid_datasets
from medvid_standard.catalogue.losses import medvid_losses
from medvid_standard.catalogue.metrics import medvid_metrics
from medvid_standard.catalogue.models import medvid_models


def refusal(*overrides, model="unet", data=None, file=None, error=ConfigError) -> str:
    with pytest.raises(error) as info:
        resolve_config(registry(), model, data, overrides, file)
    return str(info.value)


def composed(*overrides, model="unet", data=None, file=None):
    return resolve_config(registry(), model, data, overrides, file)


@pytest.fixture
def layered() -> Registry:
    """Core's components, and a model and a data set whose settings overlap."""
    loaded = load_registry([])
    for kind, specs in (
        ("dataset", medvid_datasets()),
        ("loss", medvid_losses()),
        ("metric", medvid_metrics()),
        ("model", medvid_models()),
    ):
        loaded.provided[kind] += [RegistryEntry("core", "1", spec) for spec in specs]
    settings = {"train.epochs": 11, "train.batch_size": 11, "train.accumulate": 1, "optimizer.lr": 0.11, "seed": 11}
    loaded.provided["model"].append(
        RegistryEntry(
            "other",
            "1",
            ModelSpec(
                name="layered",
                tasks=("segmentation",),
                build="unused:unused",
                config="medvid_standard.unet.config:UNetConfig",
                recipe={**settings, "clip.sampling": "dense", "loss": "dice", "loss.smooth": 0.5},
                presets={"small": {"train.batch_size": 22, "train.ema": 0.22, "clip.frames": 22}, "full": {}},
            ),
        )
    )
    loaded.provided["dataset"].append(
        RegistryEntry(
            "other",
            "1",
            DatasetSpec(
                name="suggesting",
                tasks=("segmentation",),
                index="unused:unused",
                config="medvid_standard.phantoms.echo:EchoPhantomConfig",
                defaults={"train.epochs": 33, "train.batch_size": 33, "clip.frames": 33, "clip.stride": 33},
            ),
        )
    )
    return loaded


def test_later_layers_win_and_each_value_knows_its_origin(layered, tmp_path):
    """core < clip and recipe of the model < preset < data set < the preset's size of clips < file < command line."""
    file = tmp_path / "mine.yaml"
    file.write_text("optimizer: {lr: 0.44}\naugment: {noise: 0.44}\npreset: small\n")
    overrides = ["augment.noise=0.55"]
    result = resolve_config(layered, "layered", "suggesting", overrides, file)
    config = result.config
    origins = {key: str(origin) for key, origin in result.origins.items()}
    assert (config.train.patience, origins["train.patience"]) == (0, "default")
    assert (config.clip.size, origins["clip.size"]) == ((256, 256), "model layered")
    assert (config.clip.sampling, origins["clip.sampling"]) == ("dense", "recipe of layered")
    assert (config.train.ema, origins["train.ema"]) == (0.22, "preset small")
    assert (config.train.epochs, origins["train.epochs"]) == (33, "data set suggesting")
    assert (config.train.batch_size, origins["train.batch_size"]) == (33, "data set suggesting")
    assert (config.clip.stride, origins["clip.stride"]) == (33, "data set suggesting")
    assert (config.clip.frames, origins["clip.frames"]) == (22, "preset small")
    assert (config.optimizer.lr, origins["optimizer.lr"]) == (0.44, str(file))
    assert (config.augment.noise, origins["augment.noise"]) == (0.55, "command line")
    assert origins["preset"] == str(file)
    assert origins["model.name"] == "--model"
    assert origins["dataset.name"] == "--data"
    assert set(origins) == set(flatten(config.to_dict()))


@pytest.mark.parametrize(("preset", "size"), [("tiny", (4, (32, 32))), ("full", (32, (112, 112)))])
def test_a_preset_keeps_its_clips_whatever_the_data_set_suggests(tmp_path, preset, size):
    """EchoNet-Dynamic suggests 32 frames of 112: not to who asks for tiny; all else it suggests holds."""
    (tmp_path / "FileList.csv").touch()
    (tmp_path / "Videos").mkdir()
    config = composed(f"preset={preset}", model="cnn-mamba", data=str(tmp_path)).config
    assert config.dataset.name == "echonet-dynamic"
    assert (config.clip.frames, config.clip.size) == size
    assert (config.clip.stride, config.clip.padding, config.augment.pad) == (2, "zero", 12)
    mine = composed(f"preset={preset}", "clip.frames=7", model="cnn-mamba", data=str(tmp_path)).config
    assert (mine.clip.frames, mine.clip.size) == (7, size[1])


def test_factors_of_the_learning_rate_are_one_setting(tmp_path):
    """Names hold dots, and are no keys: the mapping is set as a whole, shown as it is typed, and read back."""
    word = 'optimizer.lr_scale={frames.encoder: 0.5, "*.bias": 2}'
    result = composed(word)
    assert result.config.optimizer.lr_scale == {"frames.encoder": 0.5, "*.bias": 2.0}
    assert str(result.origins["optimizer.lr_scale"]) == "command line"
    line = next(line for line in explain_settings(result).splitlines() if "lr_scale" in line).partition("#")[0].strip()
    assert line == "optimizer.lr_scale={'frames.encoder': 0.5, '*.bias': 2.0}"
    assert composed(line).config == result.config
    file = tmp_path / "config.yaml"
    file.write_text(format_config(result.config))
    assert composed(file=file).config == result.config
    other = composed("optimizer={lr: 1e-3, lr_scale: {heads: 3}}", file=file).config.optimizer
    assert (other.lr, other.lr_scale) == (1e-3, {"heads": 3.0})
    assert composed("optimizer.lr_scale={}", file=file).config.optimizer.lr_scale == {}
    assert "Did you mean 'optimizer.lr_scale'?" in refusal("optimizer.lr_scale.heads=3")


def test_omegaconf_would_mix_the_factors_of_two_sources(tmp_path):
    earlier, later = ({"optimizer": {"lr_scale": {name: 0.5}}} for name in ("encoder", "heads"))
    assert OmegaConf.merge(earlier, later).optimizer.lr_scale == {"encoder": 0.5, "heads": 0.5}
    (tmp_path / "mine.yaml").write_text(OmegaConf.to_yaml(earlier))
    found = composed("optimizer.lr_scale={heads: 0.5}", file=tmp_path / "mine.yaml")
    assert (found.config.optimizer.lr_scale, str(found.origins["optimizer.lr_scale"])) == (
        {"heads": 0.5},
        "command line",
    )


def test_two_lengths_of_the_warm_up_are_refused(assert_mentions):
    assert_mentions(
        refusal("schedule.warmup=0.1", "schedule.warmup_steps=5"),
        "schedule.warmup=0.1",
        "schedule.warmup_steps=5",
        "both",
    )


def test_loss_settings_of_the_recipe_belong_to_the_loss_of_the_recipe(layered):
    """Another loss starts from its own defaults."""
    own = resolve_config(layered, "layered", "suggesting").config.loss
    assert (own.name, own.config.smooth) == ("dice", 0.5)
    other = resolve_config(layered, "layered", "suggesting", ["loss=dice-ce"])
    assert (other.config.loss.name, other.config.loss.config.smooth) == ("dice-ce", 1e-5)
    assert (str(other.origins["loss.name"]), str(other.origins["loss.smooth"])) == ("command line", "default")
    mine = resolve_config(layered, "layered", "suggesting", ["loss=dice-ce", "loss.smooth=2"]).config.loss
    assert mine.config.smooth == 2.0
    same = resolve_config(layered, "layered", "suggesting", ["loss=dice"]).config.loss
    assert same.config.smooth == 0.5


def test_loss_equals_loss_name():
    """``loss=dice`` is short for ``loss.name=dice``; names ignore case and ``_``."""
    assert composed("loss=dice").config.loss == composed("loss.name=dice").config.loss
    assert composed("loss=Dice_CE").config.loss.name == "dice-ce"


def test_print_config_shows_every_value_with_its_origin(medvid, capsys):
    """With --verbose, one line per value, and nothing on stderr; what is shown can be typed back."""
    medvid("--model", "unet", "optimizer.lr=1e-4", "--print-config")
    out, err = capsys.readouterr()
    assert err == ""
    lines = dict(line.split("#") for line in out.splitlines() if not line.startswith("#"))
    shown = {key.strip(): origin.strip() for key, origin in lines.items()}
    assert shown["optimizer.lr=0.0001"] == "command line"
    assert shown["clip.frames=4"] == "preset small"
    assert shown["loss.name=dice-ce"] == "recipe of unet"
    assert shown["preset=small"] == "default"
    assert shown["train.max_steps=null"] == "default"
    assert len(shown) == len(composed().origins)
    back = [key for key in shown if not key.startswith("dataset.root")]
    assert resolve_config(registry(), None, None, back).config == composed("optimizer.lr=1e-4").config


@pytest.mark.parametrize("verbosity", [[], ["--verbose"]])
@pytest.mark.parametrize("model", ["unet", "cnn-mamba", "vivim"])
def test_print_config_works_as_a_file(medvid, capsys, monkeypatch, tmp_path, model, verbosity):
    monkeypatch.delenv("MEDVID_VERBOSE")
    words = ["optimizer.name=sgd", r"cache=C:\new #1", "study.views=[no,007]", "split.file=a  seed=3"]
    medvid("--model", model, *words, "--print-config", *verbosity)
    (tmp_path / "shown.txt").write_text(capsys.readouterr().out, "utf-8")
    repeated = resolve_config(registry(), config_file=tmp_path / "shown.txt").config
    assert repeated == resolve_config(registry(), model, overrides=words).config


@pytest.mark.parametrize("model", ["unet", "cnn-mamba", "vivim"])
def test_print_config_fits_a_screen_and_begins_with_the_users_settings(medvid, capsys, monkeypatch, model):
    monkeypatch.delenv("MEDVID_VERBOSE")
    medvid("--model", model, "optimizer.name=sgd", "--print-config")
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split() == [f"model.name={model}", "optimizer.name=sgd"]
    assert len(lines) <= 45
    assert max(map(len, lines)) <= 120


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["preset=auto", "train.method=paper"])
def test_the_summary_of_a_plan_repeats_its_run(medvid, capsys, monkeypatch, tmp_path, setting):
    def print_all_settings(*words):
        medvid(*words, "--weights", "random", "--print-config", "--verbose")
        lines = capsys.readouterr().out.splitlines()
        return {line.partition("  #")[0].strip() for line in lines if not line.startswith("#")}

    monkeypatch.delenv("MEDVID_VERBOSE")
    medvid("--model", "vivim", setting, "--weights", "random", "--print-config")
    (tmp_path / "shown.txt").write_text(capsys.readouterr().out, "utf-8")
    assert print_all_settings("--config", tmp_path / "shown.txt") == print_all_settings("--model", "vivim", setting)


def test_settings_may_share_a_line_of_a_file(tmp_path):
    file = tmp_path / "settings.txt"
    file.write_text("seed=1  train.epochs=3\ntrain.batch_size=2  # once with  train.epochs=4\n")
    assert composed(file=file).config == composed("seed=1", "train.epochs=3", "train.batch_size=2").config
    file.write_text("seed=1  train.epochs=3\nclip.size=[64\n")
    with pytest.raises(ConfigError, match="Line 2 of"):
        composed(file=file)


def test_without_data_the_phantom_runs_small_and_with_data_full(vtus):
    """Neither --data nor preset: echo-phantom, preset small. Any data named: preset full."""
    assert (composed().config.dataset.name, composed().config.preset) == ("echo-phantom", "small")
    assert str(composed().origins["preset"]) == "default"
    assert composed(data="echo-phantom").config.preset == "full"
    assert composed("dataset=echo-phantom").config.preset == "full"
    assert composed(data=str(vtus())).config.preset == "full"
    assert composed("preset=tiny").config.preset == "tiny"


def test_data_sets_are_recognised_by_their_layout(vtus, tmp_path, monkeypatch):
    """--data PATH finds its adapter; the path is stored absolute; a name wins where no such path exists."""
    root = vtus()
    result = composed(data=str(root))
    assert (result.config.dataset.name, result.config.data_root) == ("vtus", str(root.resolve()))
    monkeypatch.chdir(tmp_path)
    assert composed(data="vtus").config.data_root == str(root.resolve())  # a folder of that name is here
    assert composed(f"dataset.root={root}").config.dataset.name == "vtus"
    assert composed("dataset=vtus", data=str(root)).config.dataset.name == "vtus"


def test_data_that_cannot_be_used_is_refused_with_what_can(assert_mentions, tmp_path):
    """Missing, empty, unknown layout, empty word: each its own text."""
    absent = tmp_path / "absent"
    assert_mentions(refusal(data=str(absent)), "no folder", absent, "medvid-run plugins")
    assert "Did you mean 'echo-phantom'?" in refusal(data="echo-phanton")
    (tmp_path / "empty").mkdir()
    assert_mentions(refusal(data=str(tmp_path / "empty")), tmp_path / "empty", "is empty")
    (tmp_path / "odd").mkdir()
    (tmp_path / "odd" / "notes.docx").write_bytes(b"")
    assert "No data set knows the layout" in refusal(data=str(tmp_path / "odd"))
    (tmp_path / "odd" / "labels.csv").write_text("FileName;class\na.avi;1\n")
    _, hint = refusal(data=str(tmp_path / "odd")).splitlines()
    assert_mentions(hint, "manifest.csv", f"--data {tmp_path / 'odd' / 'labels.csv'}", "column file", "FileName, class")
    for content in (b"site;colour\n", b"", b"\xff\xfe"):  # of other things, empty, no table
        (tmp_path / "odd" / "labels.csv").write_bytes(content)
        assert len(refusal(data=str(tmp_path / "odd")).splitlines()) == 1
    for name in ("labels.csv", "more.CSV"):  # which of the two?
        (tmp_path / "odd" / name).write_text("file,label\n")
    assert len(refusal(data=str(tmp_path / "odd")).splitlines()) == 1
    for empty in ("", " "):
        assert_mentions(refusal(data=empty), "--data is empty")


def test_a_folder_two_data_sets_can_read_is_not_guessed_at(assert_mentions, layered, vtus):
    """The text names both and what to type."""
    root = vtus()
    vtus_spec = next(spec for spec in layered.specs(DatasetSpec) if spec.name == "vtus")
    import dataclasses

    layered.provided["dataset"].append(RegistryEntry("other", "1", dataclasses.replace(vtus_spec, name="twin")))
    with pytest.raises(ConfigError) as info:
        resolve_config(layered, "unet", str(root))
    assert_mentions(info.value, f"--data {root}", "vtus, twin", "dataset=vtus")
    assert resolve_config(layered, "unet", str(root), ["dataset=twin"]).config.dataset.name == "twin"


def test_unknown_keys_are_refused_with_the_close_one(tmp_path):
    """Wherever they stand."""
    text = refusal("optimizer.lrr=1")
    assert text == "Unknown key 'optimizer.lrr' (value 1, command line). Did you mean 'optimizer.lr'?"
    file = tmp_path / "mine.yaml"
    file.write_text("train:\n  epoch: 3\n")
    text = refusal(file=file)
    assert text == f"Unknown key 'train.epoch' (value 3, {file}). Did you mean 'train.epochs'?"
    assert refusal("lr=1").endswith(" Did you mean 'optimizer.lr'?")
    assert "Unknown key 'loss.class_weights'" in refusal("loss=dice", "loss.class_weights=[1]")
    assert refusal("dataset.caeses=3").endswith(" with dataset=echo-phantom. Did you mean 'dataset.cases'?")


@pytest.mark.parametrize(
    ("word", "facts"),
    [
        ("clip.frames=many", ("clip.frames='many' (command line)", "cannot be used")),
        ("clip.frames=3.5", ("clip.frames=3.5 (command line)", "cannot be used")),
        ("clip.frames=true", ("clip.frames=True (command line)", "cannot be used")),
        ("clip.frames=null", ("clip.frames=None (command line)", "cannot be used")),
        ("clip.size=96", ("clip.size=96 (command line)", "cannot be used")),
        ("clip.size=[96]", ("clip.size=[96] (command line)", "cannot be used")),
        ("clip.size=[96,96,3]", ("clip.size=[96, 96, 3] (command line)", "cannot be used")),
        ("optimizer.lr=[1]", ("optimizer.lr=[1] (command line)", "cannot be used")),
        (
            "optimizer.lr=???",
            ("optimizer.lr='???' (command line)", "missing value"),
        ),
        ("optimizer.lr_scale=3", ("optimizer.lr_scale=3 (command line)", "cannot be used")),
        ("optimizer.lr_scale={a: x}", ("optimizer.lr_scale={'a': 'x'} (command line)", "cannot be used")),
        ("optimizer.lr_scale={a: .nan}", ("optimizer.lr_scale={'a': nan} (command line)", "cannot be used")),
        ("model.channels=3", ("model.channels=3 (command line)", "cannot be used")),
        ("seed=one", ("seed='one' (command line)", "integer")),
        ("seed=true", ("seed=True (command line)", "integer")),
        ("seed=1.5", ("seed=1.5 (command line)", "integer")),
        ("metrics=null", ("metrics=None", "name of a metric")),
        ("metrics=3", ("metrics=3", "name of a metric")),
        ("metrics=[]", ("metrics=[]", "name of a metric")),
        ("dataset.root=[a]", ("dataset.root=['a']", "path")),
    ],
)
def test_values_of_the_wrong_type_are_named_with_key_and_origin(assert_mentions, word, facts):
    assert_mentions(refusal(word), *facts)


@pytest.mark.parametrize(
    ("word", "facts"),
    [
        ("clip.frames=0", ("clip.frames=0", "at least 1")),
        ("clip.size=[0,96]", ("clip.size=(0, 96)", "two positive integers")),
        ("clip.overlap=4", ("clip.overlap=4", "0 to clip.frames - 1")),
        (
            "clip.sampling=randm",
            ("clip.sampling='randm'", "random, equispaced, dense, all", "'random'"),
        ),
        ("augment.noise=-1", ("augment.noise=-1.0", "0 or more")),
        ("augment.scale=1", ("augment.scale=1.0", "0 to below 1")),
        ("augment.translate=2", ("augment.translate=2.0", "0 to 1")),
        ("augment.rotation_deg=181", ("augment.rotation_deg=181.0", "0 to 180")),
        ("split.val=1", ("split.val=1.0", "0 to below 1")),
        ("split.seed=-1", ("split.seed=-1", "0 or more")),
        ("optimizer.lr=0", ("optimizer.lr=0.0", "above 0")),
        ("optimizer.lr=.nan", ("optimizer.lr=nan (command line)", "not a number")),
        ("loss.smooth=nan", ("loss.smooth='nan' (command line)", "not a number")),
        ("optimizer.lr=.inf", ("optimizer.lr=inf", "above 0")),
        ("optimizer.betas=[0.9,1]", ("optimizer.betas=(0.9, 1.0)", "0 to below 1")),
        (
            "optimizer.lr_scale={a: 0}",
            ("optimizer.lr_scale={'a': 0.0}", "factors above 0"),
        ),
        (
            "optimizer.lr_scale={a: {b: 1}}",
            ("optimizer.lr_scale={'a': {'b': 1}}", "factors above 0"),
        ),
        (
            "optimizer.decay=weight",
            ("optimizer.decay='weight'", "all, weights", "'weights'"),
        ),
        ("schedule.warmup=1", ("schedule.warmup=1.0", "0 to below 1")),
        ("train.batch_size=0", ("train.batch_size=0", "at least 1, or auto")),
        ("train.max_steps=-1", ("train.max_steps=-1", "0 or more")),
        ("train.ema=1", ("train.ema=1.0", "0 to below 1")),
        ("train.save_every_s=-1", ("train.save_every_s=-1.0", "0 or more")),
        ("evaluate.at=pixel", ("evaluate.at='pixel'", "source, model")),
        ("seed=-1", ("seed=-1", "0 to 2**63 - 1")),
        ("dataset.cases=0", ("cases=0", "1 to 1000000")),
    ],
)
def test_values_out_of_range_are_refused_with_what_is_allowed(assert_mentions, word, facts):
    assert_mentions(refusal(word), *facts)


def test_val_and_test_must_leave_something_to_train_on(assert_mentions):
    assert_mentions(refusal("split.val=0.5", "split.test=0.5"), "split.val + split.test=1.0", "below 1")


@pytest.mark.parametrize(
    "word",
    [
        "optimizer.lr=${train.epochs}",
        "dataset.vendor=${oc.env:HOME}",
        "metrics=[dice,'${x}']",
        'train.precision="\\x24{oc.env:HOME}"',  # YAML's escape of the dollar sign
        'train.epochs="\\u0024{oc.env:HOME}"',
        "model={channels: ['${x}']}",
    ],
)
def test_interpolations_are_refused_on_the_command_line(assert_mentions, word):
    """However they are written: nothing in a configuration is ever executed."""
    text = refusal(word)
    assert_mentions(text, "(command line)", "'${'", "not expressions")


def test_interpolations_are_refused_in_files(assert_mentions, tmp_path):
    file = tmp_path / "mine.yaml"
    for content in (
        "optimizer: {lr: '${oc.env:HOME}'}",
        "metrics: ['${a}']",
        'dataset: {vendor: "\\x24{oc.env:HOME}"}',
        "seed: ${seed}",
        "train: {nested: [{deep: ['x${y}']}]}",
    ):
        file.write_text(content)
        assert_mentions(refusal(file=file), file, "'${'", "not expressions")


def test_files_that_are_no_configuration_are_refused(assert_mentions, tmp_path):
    file = tmp_path / "mine.yaml"
    assert_mentions(refusal(file=file), "no configuration file", file)
    for content in (b"a: [", b"\xff\xfe\x00", b"a: !!python/object/apply:os.system ['true']"):
        file.write_bytes(content)
        assert_mentions(refusal(file=file), file, "as YAML")
    file.write_text("- a\n- b\n")
    assert_mentions(refusal(file=file), file, "keys and values")
    assert refusal(file=tmp_path).startswith(f"{tmp_path} is a folder.")
    file.write_text("")
    assert composed(file=file).config == composed().config


def test_words_that_are_no_setting_are_refused(assert_mentions):
    assert_mentions(refusal("fast"), "'fast'", "not a setting", "key=value")
    assert refusal("=3").startswith("'=3' is not a setting. ")
    assert_mentions(refusal("metrics=[dice"), "'metrics=[dice'", "as YAML")


def test_names_that_do_not_exist():
    assert refusal(model=None).startswith("No model is named. Choose one with --model NAME; ")
    text = refusal("preset=smal")
    assert text == "Model 'unet' has no preset 'smal'. Did you mean 'small'?"
    assert refusal(model="unnet", error=PluginError).startswith("No model is called 'unnet'. Did you mean 'unet'? ")
    assert refusal("loss=dise", error=PluginError).startswith("No loss is called 'dise'. Did you mean 'dice'?")


def test_yaml_words_and_numbers():
    """1e-4 is a number; no and yes stay words where a word is wanted; lists, null and ``=`` in a value work."""
    assert composed("optimizer.lr=1e-4").config.optimizer.lr == 1e-4
    assert composed("optimizer.lr=1").config.optimizer.lr == 1.0
    assert composed("train.precision=no").config.train.precision == "no"
    assert composed("train.max_steps=null").config.train.max_steps is None
    assert composed("train.max_steps=").config.train.max_steps is None
    assert composed("clip.size=[64, 96]").config.clip.size == (64, 96)
    assert composed("metrics=mae").config.metrics == ("mae",)
    assert composed("metrics=[mae,dice]").config.metrics == ("mae", "dice")
    assert composed("dataset={cases: 5, frames: 7}").config.dataset.config.frames == 7
    assert parse_overrides(["dataset.root=/a=b/c"]) == {"dataset.root": "/a=b/c"}


@pytest.mark.parametrize(
    "names", ["no,yes", "off,on", "Off,ON", "false,true", "False,TRUE", "01,-02", "1.0,+1.10", "n,y", "1,2"]
)
def test_class_names_stay_as_typed(tmp_path, names):
    """YAML reads off as false, 01 as 1 and 1.10 as 1.1; on the command line, in a file and in a run's own file."""
    assert list(composed(f"dataset.classes=[{names}]", "dataset=vos").config.dataset.config.classes) == names.split(",")
    file = tmp_path / "config.yaml"
    file.write_text(f"dataset: {{name: vos, classes: [{names}]}}")
    first = composed(file=file)
    assert list(first.config.dataset.config.classes) == names.split(",")
    assert f"dataset.classes=[{names}] " in explain_settings(first)
    file.write_text(format_config(first.config))
    assert composed(file=file).config == first.config


def test_words_and_numbers_where_text_is_not_expected():
    """What is typed as off or 010 still switches and counts."""
    config = composed(
        "dataset.mask_sparse=on", "dataset=manifest", "train.epochs=010", "optimizer.lr=0.10", "seed=07"
    ).config
    assert (config.dataset.config.mask_sparse, config.train.epochs, config.optimizer.lr) == (True, 10, 0.1)
    assert config.seed == 7
    assert composed("dataset.mask_sparse=off", "dataset=manifest").config.dataset.config.mask_sparse is False


def test_config_yaml_reads_back_equal(tmp_path):
    """A run's ``config.yaml`` is the whole configuration: composing it again gives the same one."""
    words = ["train.precision=no", "optimizer.lr=3e-5", "train.max_steps=7", "metrics=[mae,dice]", "loss=dice"]
    first = composed(*words, "dataset.vendor=borea", "dataset.cases=3").config
    file = tmp_path / "config.yaml"
    file.write_text(format_config(first))
    again = resolve_config(registry(), None, None, [], file)
    assert again.config == first
    assert set(map(str, again.origins.values())) == {str(file)}
    assert read_config_file(file) == flatten(first.to_dict())


def test_config_of_one_data_set_serves_another(tmp_path, vtus):
    """--data with a stored configuration: settings of the old data set are left behind, the rest holds."""
    file = tmp_path / "config.yaml"
    file.write_text(format_config(composed("dataset.cases=3", "train.epochs=3").config))
    result = composed(file=file, data=str(vtus()))
    assert (result.config.dataset.name, result.config.train.epochs) == ("vtus", 3)


@pytest.mark.slow
@pytest.mark.parametrize("model", [spec.name for spec in registry().specs(ModelSpec)])
def test_every_preset_of_every_installed_model_is_valid_and_round_trips(model, tmp_path):
    spec = registry().find("model", model).spec
    for preset in spec.presets:
        first = composed(f"preset={preset}", model=model).config
        file = tmp_path / f"{preset}.yaml"
        file.write_text(format_config(first))
        assert resolve_config(registry(), None, None, [], file).config == first
        for name in first.metrics if first.metrics != ("auto",) else ():
            assert isinstance(registry().find("metric", name).spec, MetricSpec)
        assert isinstance(registry().find("loss", first.loss.name).spec, LossSpec)


KEYS = sorted({*composed().origins})
WORDS = st.one_of(
    st.text(max_size=12),
    st.sampled_from(["null", "no", "[]", "{}", "[1,[2]]", "{a: 1}", ".inf", ".nan", "1e400", "-0", "0x1F", "1:30"]),
    st.integers().map(str),
    st.floats().map(str),
)


@pytest.mark.slow
@given(st.sampled_from(KEYS), WORDS)
def test_any_value_of_any_key_is_taken_or_refused_in_words(key, text):
    """Never a traceback: a value either enters the configuration or is a ConfigError or PluginError."""
    assume(key != "dataset.root" or not os.path.isdir(text))  # the whole disk would be searched for videos
    try:
        config = composed(f"{key}={text}").config
    except ConfigError, PluginError:
        return
    for value in flatten(config.to_dict()).values():
        assert "${" not in str(value)
        assert not isinstance(value, float) or not math.isnan(value)
    back = OmegaConf.to_container(OmegaConf.create(format_config(config)))
    assert back == {"format": 1, **config.to_dict()}


def test_paths_with_spaces_and_umlauts(tmp_path, vtus):
    """Clinicians' folders are called so."""
    root = vtus()
    odd = tmp_path / "Prüfung – Dr. O'Neil (2024) # 1"
    root.rename(odd)
    config = composed(data=str(odd)).config
    assert config.data_root == str(odd.resolve())
    file = tmp_path / "config.yaml"
    file.write_text(format_config(config), encoding="utf-8")
    assert Path(resolve_config(registry(), None, None, [], file).config.data_root) == odd.resolve()


def test_a_name_that_two_plugins_offer_stays_qualified(layered):
    """``--model distribution/name`` is kept whole in the configuration where the short name means two models."""
    other = next(entry for entry in layered.provided["model"] if entry.spec.name == "layered")
    layered.provided["model"].append(RegistryEntry("medvid-twin", "2", dataclasses.replace(other.spec)))
    result = resolve_config(layered, "medvid-twin/layered", "suggesting")
    assert result.config.model.name == "medvid-twin/layered"
    assert layered.find("model", result.config.model.name).distribution == "medvid-twin"


def test_a_preset_cannot_be_laid_over_a_file_made_with_another(assert_mentions, tmp_path):
    """The file's values outrank presets: the run would bear the name of a preset it does not have."""
    file = tmp_path / "config.yaml"
    file.write_text(format_config(composed("preset=tiny").config))
    assert_mentions(
        refusal("preset=full", model=None, file=file), "preset=full", "no effect", file, "'tiny'", "--config"
    )
    assert composed("preset=tiny", model=None, file=file).config.preset == "tiny"
    file.write_text("train: {epochs: 3}\n")
    assert composed("preset=full", file=file).config.preset == "full"


@pytest.mark.parametrize(
    ("reference", "cause"),
    [
        ("no_such_library.data:can_read", "PluginError: Cannot import 'no_such_library.data:can_read': "),
        ("os:can_read", "PluginError: Module 'os' has no attribute 'can_read'."),
        ("sys:exit", "SystemExit: "),
        ("json:loads", "TypeError: "),
    ],
)
def test_a_broken_can_read_costs_its_plugin_alone(layered, vtus, tmp_path, reference, cause):
    """It is on record as a problem, once, and shown where nothing else reads the folder."""
    entry = next(entry for entry in layered.provided["dataset"] if entry.spec.name == "vtus")
    broken = dataclasses.replace(entry.spec, name="broken", can_read=reference)
    layered.provided["dataset"].insert(0, RegistryEntry("acme", "1", broken))
    root = vtus()
    for _ in range(2):
        assert resolve_config(layered, "unet", str(root)).config.dataset.name == "vtus"
    (problem,) = layered.problems
    assert (problem.distribution, problem.stage) == ("acme", "can_read")
    assert problem.cause.startswith(cause)
    (tmp_path / "odd").mkdir()
    with pytest.raises(ConfigError) as info:
        resolve_config(layered, "unet", str(tmp_path / "odd"))
    assert str(info.value).splitlines()[1].startswith(f"Plugin acme failed at stage 'can_read': {cause}")


def test_a_broken_hint_costs_its_plugin_alone(assert_mentions, layered, tmp_path):
    """The folder is refused as ever, with what the others have to say."""
    (tmp_path / "labels.csv").write_text("file,label\n")
    entry = next(entry for entry in layered.provided["dataset"] if entry.spec.name == "vtus")
    broken = dataclasses.replace(entry.spec, name="broken", hint="sys:exit")
    layered.provided["dataset"].insert(0, RegistryEntry("acme", "1", broken))
    with pytest.raises(ConfigError) as info:
        resolve_config(layered, "unet", str(tmp_path))
    _, hint, problem = str(info.value).splitlines()
    assert_mentions(hint, "labels.csv", "manifest.csv", "--data")
    assert problem.startswith("Plugin acme failed at stage 'hint': SystemExit")


def test_a_preset_of_augmentation_stands_for_all_its_keys():
    """Each value says that it came from there; keys given beside it win, and those it does not name are off."""
    found = composed("augment.preset=medium", "augment.blur=0.9")
    augment = found.config.augment
    assert (augment.rotation_deg, augment.affine, augment.crop, augment.gamma) == (15.0, 0.3, 0.3, 0.2)
    assert (augment.brightness, augment.contrast, augment.saturation, augment.blur) == (0.3, 0.3, 0.3, 0.9)
    assert str(found.origins["augment.crop"]) == "augment.preset=medium"
    assert str(found.origins["augment.blur"]) == str(found.origins["augment.preset"]) == "command line"
    assert composed().config.augment.preset == "custom"


def test_a_preset_of_augmentation_goes_over_what_the_data_set_suggests(vtus):
    """And under what is typed; none switches all off, whatever was suggested."""
    root = str(vtus())
    assert composed(data=root).config.augment.scale == 0.4
    assert composed("augment.preset=light", data=root).config.augment.scale == 0.0
    assert composed("augment.preset=none", data=root).config.augment == AugmentConfig(preset="none")


def test_a_run_with_a_preset_of_augmentation_is_read_back(tmp_path):
    """The file names every value; another preset typed over it replaces them."""
    one = composed("augment.preset=heavy", "augment.gamma=0.7")
    path = tmp_path / "config.yaml"
    path.write_text(format_config(one.config))
    assert resolve_config(registry(), config_file=path).config.augment == one.config.augment
    other = resolve_config(registry(), config_file=path, overrides=["augment.preset=light"]).config.augment
    assert other == composed("augment.preset=light").config.augment


def test_an_unknown_preset_of_augmentation_is_refused(assert_mentions, refused):
    assert_mentions(
        refused("--model", "unet", "augment.preset=havy"),
        "augment.preset='havy'",
        "custom, none, light, medium, heavy",
        "'heavy'",
    )


@pytest.mark.parametrize(
    ("word", "facts"),
    [
        ("clip.fan_crop=yes", ("clip.fan_crop='yes'", "none, mask, estimate, auto")),
        ("clip.max_numerosity=-1", ("clip.max_numerosity=-1", "0 or more")),
        ("clip.numerosity=all", ("clip.numerosity='all'", "equispaced, random")),
        ("augment.crop=2", ("augment.crop=2.0", "0 to 1")),
        (
            "augment.crop_side=[0.9,0.8]",
            ("augment.crop_side=(0.9, 0.8)", "two rising numbers above 0, up to 1"),
        ),
        (
            "augment.blur_sigma=[0,1]",
            ("augment.blur_sigma=(0.0, 1.0)", "two rising numbers above 0"),
        ),
    ],
)
def test_settings_of_crops_and_changes_out_of_range_are_refused(assert_mentions, refused, word, facts):
    assert_mentions(refused("--model", "unet", word), *facts)


def test_the_embedded_data_set_need_not_be_installed(tmp_path, vtus):
    """Whoever brings data of their own needs no phantom."""
    loaded = load_registry([])
    for kind, specs in (("dataset", medvid_datasets()), ("loss", medvid_losses()), ("model", medvid_models())):
        offered = [spec for spec in specs if spec.name != "echo-phantom"]
        loaded.provided[kind] += [RegistryEntry("core", "1", spec) for spec in offered]
    assert resolve_config(loaded, "unet", str(vtus())).config.dataset.name == "vtus"
