"""What push lets leave, and what pull takes."""

import base64
import dataclasses
import getpass
import json
import os
import platform
import re
import shlex
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from huggingface_hub import ModelCard
from PIL import Image

import medvid_core
from medvid.cli.main import main
from medvid.evaluation.findings import Finding
from medvid_core.errors import ConfigError
from medvid_core.io import checkpoint
from medvid_core.io.files import sha256
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.models.build import get_model_spec, make_model_info
from medvid_core.models.info import ModelInfo, describe_weights
from medvid_core.models.saving import FrozenWeightsFile
from medvid_deploy.publish import header, results
from medvid_deploy.publish.bundle import create_folder_atomically
from medvid_deploy.serve.page import SYNTHETIC_WARNING, render_heading
from medvid_deploy.serve.server import read_intended_use

ROOT = Path(__file__).parents[3]
FILES = ["README.md", "medvid.json", "model.safetensors"]
MASK = medvid_core.OutputSpec(name="mask", task="segmentation", classes=("lv",))
TINY = "preset=tiny train.max_steps=2 evaluate.overlays=0 clip.frames=1 clip.size=[32,32]"


def run(line: str) -> None:
    main(shlex.split(line))


@pytest.fixture
def refused(capsys):
    def refused(line: str) -> str:
        with pytest.raises(SystemExit, match="2"):
            run(line)
        return capsys.readouterr().err.rpartition("medvid-run: error: ")[2]

    return refused


@pytest.fixture(scope="module")
def trained(tmp_path_factory) -> Path:
    """A calibrated classifier and its data, in which everything is named after a Mrs Zyxwell."""
    home, rng, rows = tmp_path_factory.mktemp("Zyxwell"), np.random.default_rng(0), []
    for number, split in enumerate(["train"] * 4 + ["val"] * 6 + ["test"] * 6):
        name = f"Zyxwell-{number}"
        Image.fromarray(rng.integers(0, 100 + number % 2 * 99, (32, 32), np.uint8)).save(home / f"{name}.png")
        rows.append({"file": f"{name}.png", "group_id": f"MRN77{number}", "label": "ab"[number % 2], "split": split})
    write_rows(home / "data.csv", rows)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        patch.setattr(Finding, "has_enough_patients", True)
        run(f"--model cnn --data data.csv {TINY} --out run")
        run("calibrate run --name calibrated")
    return home


@pytest.fixture(autouse=True)
def here(trained, tmp_path, monkeypatch):
    shutil.copytree(trained, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


def card(folder: str = "shared") -> str:
    return Path(folder, "README.md").read_text("utf-8")


def licence(folder: str = "shared") -> str:
    return ModelCard(card(folder)).data.license


def rewrite(file: str, more: dict | None = None, **changes) -> None:
    """Change the description in a model file."""
    tensors, written = checkpoint.read(Path(file))
    checkpoint.write(Path(file), tensors, {**written, **(more or {}), "model": {**written["model"], **changes}})


def amend(file: str, **changes) -> None:
    Path(file).write_text(json.dumps(json.loads(Path(file).read_text("utf-8")) | changes))


@pytest.mark.slow
def test_a_pulled_model_predicts_evaluates_and_trains_on(capsys):
    run("push run/calibrated.safetensors shared --intended-use 'Teaching.'")
    Path("shared/setup.py").write_text("raise SystemExit")
    run("pull shared")
    assert "for      Teaching." in capsys.readouterr().out
    assert sorted(os.listdir("runs/shared")) == FILES
    for model, out in (("run/calibrated.safetensors", "before"), ("runs/shared", "after")):
        run(f"predict {model} data.csv --no-video --out {out}")
    before, after = (
        [row["p/label/a"] for row in read_rows(Path(out, "predictions.csv"))] for out in ("before", "after")
    )
    assert before == after
    assert len(set(after)) > 1
    run("evaluate runs/shared --data data.csv --out scored")
    run(f"--model cnn --data data.csv {TINY} --weights runs/shared/model.safetensors --out further")
    run("push further again --license mit")
    assert "| initial weights: weights that no plugin lists | unknown |" in card("again")
    assert licence("again") == "other"


def test_the_card_holds_the_recorded_numbers_and_invents_nothing(capsys):
    run("push run shared")
    record, text = json.loads(Path("run/run.json").read_text("utf-8")), card()
    values = [each["accuracy"] for each in (record["results"], *record["baselines"].values())]
    assert f"| Accuracy | {' | '.join(f'{value:.3f}' for value in values)} |" in text
    assert "### manifest, test: 6 videos" in text
    assert "files in the manifest layout; videos: 4 train, 6 val, 6 test" in text
    assert "clips of 1 frame," in text
    indexed = {each.metric_type: each.metric_value for each in ModelCard(text).data.eval_results}
    assert indexed == pytest.approx({name: record["results"][name] for name in indexed}, rel=1e-3)
    for words in (
        "Not stated by the publisher",
        "training data | unknown",
        "code | Apache-2.0",
        "not a medical device",
    ):
        assert words in text
    assert "`medvid-cnn-mamba>=0.10.0`" in text
    assert licence() == "unknown"
    assert "--intended-use" in capsys.readouterr().out
    run("push run stated --license MIT --data-license 'internal use' --intended-use 'Teaching only.'")
    assert licence("stated") == "mit"
    assert "Teaching only." in card("stated")
    assert "according to the publisher: internal use" in card("stated")


@pytest.mark.slow
def test_numbers_belong_to_these_weights_and_to_enough_cases(refused):
    run("evaluate run --data data.csv --split all --out scored")
    run("push run shared --evaluation scored")
    assert "### manifest, all: 16 videos\n\nThe model was trained or validated on some" in card()
    assert "another calibration" in refused("push run/calibrated.safetensors other --evaluation scored")
    assert "no finished evaluation" in refused("push run other --evaluation run")
    run("push run/calibrated.safetensors calibrated")
    assert "Measured before the probabilities were calibrated" in card("calibrated")
    tensors, written = checkpoint.read(Path("run/model.safetensors"))
    checkpoint.write(Path("run/stray.safetensors"), {name: x * 2 for name, x in tensors.items()}, written)
    assert "of other weights" in refused("push run/stray.safetensors other --evaluation scored")
    run("push run/stray.safetensors stray")
    assert "No result is recorded" in card("stray")
    assert "initial weights | unknown" in card("stray")


def test_only_scored_cases_count_and_enough_patients():
    run("evaluate run --data data.csv --out five")
    rows = list(read_rows(Path("five/cases.csv")))
    shutil.copytree("five", "one")
    shutil.copytree("five", "whole")
    for folder, scored in (("run", 5), ("five", 5), ("one", 1)):
        write_rows(Path(folder, "cases.csv"), [*rows[:scored], *(row | {"scored_frames": 0} for row in rows[scored:])])
    write_rows(Path("whole/cases.csv"), [row | {"group_id": "a"} for row in rows])
    run("push run shared --evaluation five --evaluation one --evaluation whole")
    assert card().count("test: 5 videos\n\n1 more could not be scored.") == card().count("| Accuracy") == 2
    assert "test: 1 video\n\nOmitted" in card()
    assert "test: 6 videos\n\nOmitted" in card()
    assert ModelCard(card()).data.eval_results is None


def test_results_need_the_weights_that_the_run_scored(capsys):
    tensors, written = checkpoint.read(Path("run/model.safetensors"))
    checkpoint.write(Path("run/model.safetensors"), {name: x * 0 for name, x in tensors.items()}, written)
    run("push run swapped")
    shutil.rmtree("run/checkpoints")
    run("push run unchecked")
    assert capsys.readouterr().out.count("see --evaluation") == 2
    assert "ccuracy" not in card("swapped") + card("unchecked")
    assert "videos: 4 train" in card("unchecked")


def test_results_say_how_they_were_measured():
    info, record = described(), json.loads(Path("run/run.json").read_text("utf-8"))
    top = {"pool": "top", "top": 3, "views": ["a4c"]}
    usual = {"evaluate": {"prompt": "none", "at": "source"}, "overlap": 0, "blend": info.blend, "weights_hash": ""}
    usual |= {"dataset": {"name": "x", "split": "test", "cases": 6}, "results": {}}

    def evaluated(pooling=top, **changes):
        summary = usual | {"model": replace(info, pooling=pooling).to_dict()} | changes
        Path("run/summary.json").write_text(json.dumps(summary))
        return " ".join(results.read_evaluation_result(Path("run"), Path(), replace(info, pooling=top), "").caveats)

    def trained(settings):
        Path("run/config.yaml").write_text(json.dumps(settings))
        return " ".join(results.read_training_results(Path("run"), record, info)[0].caveats)

    assert evaluated() == trained({}) == ""
    for how, words in (({"prompt": "box"}, "got a box"), ({"at": "model"}, "model's resolution")):
        assert words in evaluated(evaluate=how)
        assert words in trained({"evaluate": how})
    assert evaluated(overlap=2) == trained({"clip": {"overlap": 2}}) == "Measured with clip.overlap=2."
    assert "clip.blend=centre" in evaluated(blend="centre")
    assert "study.top=1" in evaluated(top | {"top": 1})
    assert "study.pool=none" in evaluated({})
    assert "choice of views" in evaluated(top | {"views": []})


@pytest.mark.parametrize(
    ("recorded", "synthetic"),
    [({"root": ""}, True), ({"root": "", "synthetic": False}, False), ({"root": "packed", "synthetic": True}, True)],
)
def test_card_and_page_say_if_the_training_data_were_synthetic(recorded, synthetic):
    """Model files of 0.1.0 do not tell, and its records only by the lack of a folder."""
    tensors, written = checkpoint.read(Path("run/model.safetensors"))
    checkpoint.write(Path("run/model.safetensors"), tensors, {"kind": "model", "model": written["model"]})
    dataset = json.loads(Path("run/run.json").read_text("utf-8"))["dataset"]
    del dataset["synthetic"]
    amend("run/run.json", dataset=dataset | recorded)
    run("push run shared")
    assert ("synthetic, no patients" in card()) == synthetic
    for folder in ("run", "shared"):
        assert (SYNTHETIC_WARNING in render_heading(described(), *read_intended_use(Path(folder)))) == synthetic
    amend("run/run.json", begun_from={"source": None})
    run("push run further")
    assert "no patients" not in card("further")


def leaks(files, secrets: set[str]) -> set[str]:
    """Return the secrets in some files, and anything that looks like a hash or a date."""
    found = set()
    for file in files:
        content = file.read_bytes()
        if file.suffix == ".safetensors":
            content = content[8 : 8 + int.from_bytes(content[:8], "little")]
        text = content.decode().replace(sha256(file.with_name("model.safetensors")), "")
        found |= {secret for secret in secrets if re.search(rf"(?<![a-z]){re.escape(secret)}(?![a-z])", text)}
        found |= {*re.findall(r"(?<![\w.])[0-9a-f]{16,}|20\d\d-\d\d-\d\d", text)}
    return found


def test_nothing_that_identifies_anyone_leaves(trained):
    file = "run/calibrated.safetensors"
    origin = {"name": "Zyxwell.pth", "terms": "", "trained_on": "", "datasets": ""}
    more = {"imported": {"file": "Zyxwell.pth", "source": "timm"}, "note": "MRN770"}
    rewrite(file, more, weights=origin, fps=[29.8734, 51.3377], version="0.1.0+g1.19530417")
    record = json.loads(Path("run/run.json").read_text("utf-8"))
    amend("run/run.json", notes=["seen by Dr Quill"], hardware={"host": platform.node()}, user=getpass.getuser())
    hashes = {record["dataset"]["fingerprint"][:8], record["dataset"]["recordings"], record["key_fingerprint"]}
    secrets = {"Zyxwell", "MRN77", "Quill", "data.csv", "29.8734", "19530417", record["started"][:10], *hashes}
    secrets |= {
        name for name in (platform.node(), getpass.getuser()) if name not in ("test", "user", "medvid", "model")
    }
    run(f"evaluate {file} --data data.csv --out scored")
    run(f"push {file} shared --evaluation scored")
    assert sorted(os.listdir("shared")) == FILES
    assert leaks(Path("shared").iterdir(), secrets) == set()
    assert "6 validation cases (6 patients)" in card()
    assert leaks([Path(file), *Path("run").glob("*.json")], secrets) >= secrets  # the control
    assert leaks([Path(file)], secrets) >= {record["dataset"]["fingerprint"][:8], "Zyxwell", "29.8734", "MRN77"}


def test_a_dry_run_shows_what_a_push_writes(capsys):
    before = sorted(Path().rglob("*"))
    run("push run/calibrated.safetensors shared --dry-run")
    shown = capsys.readouterr().out
    assert sorted(Path().rglob("*")) == before
    run("push run/calibrated.safetensors shared")
    assert card() in shown
    assert sha256(Path("shared/model.safetensors")) in shown
    for key, value in checkpoint.read_header(Path("shared/model.safetensors"))["model"].items():
        assert f"\n{key}: {json.dumps(value)}\n" in shown


def described(name: str = "unet", **changes) -> ModelInfo:
    return replace(make_model_info(name, [MASK], "tiny", {}), **changes)


@pytest.mark.parametrize("path", ["C:\\Zyxwell", "~Zyxwell", "models/Zyxwell", "Zyxwell.pth", "run"])
def test_a_path_in_a_setting_is_refused_until_it_is_replaced(path):
    info = described("sam3-video", config={"weights": path})
    with pytest.raises(ConfigError, match=r"add model\.weights=NAME"):
        header.sanitise_model_info(info, {}, {})
    assert header.sanitise_model_info(info, {"model.weights": "theirs"}, {}).config == {"weights": "theirs"}
    with pytest.raises(ConfigError, match=r"Did you mean 'model\.weights'"):
        header.sanitise_model_info(info, {"model.weigts": "theirs"}, {})
    gait = described(preprocess={"name": "medvid-two-stream/gait", "person": path})
    with pytest.raises(ConfigError, match=r"add preprocess\.person=NAME"):
        header.sanitise_model_info(gait, {}, {})
    with pytest.raises(ConfigError, match="cannot be used"):
        header.sanitise_model_info(gait, {"preprocess.person": "people.pth"}, {})


def test_no_other_setting_can_be_changed(refused):
    assert "model.pooling=mean is not a path" in refused("push run shared model.pooling=max")
    with pytest.raises(ConfigError, match="is not a path"):
        header.sanitise_model_info(
            described(preprocess={"name": "medvid-two-stream/gait", "size": 48}), {"preprocess.size": 64}, {}
        )


@pytest.mark.slow
def test_the_advice_for_a_path_works(refused):
    medvid_core.create_model("sam2-video", outputs=[MASK], preset="tiny").net.save_pretrained("Zyxwell")
    model = medvid_core.create_model("sam2-video", outputs=[MASK], preset="tiny", weights="Zyxwell")
    medvid_core.save_model(model, "tracker.safetensors")
    advice = re.search(r"add (\S+)NAME", refused("push tracker.safetensors shared"))[1]
    assert not list(Path().glob("*shared*"))
    run(f"push tracker.safetensors shared {advice}sam2")
    assert "your own copy of sam2" in card()
    assert leaks(Path("shared").iterdir(), {"Zyxwell"}) == set()
    Path("Zyxwell").rename("sam2")
    run("pull shared")
    torch.testing.assert_close(medvid_core.load_model("runs/shared").state_dict(), model.state_dict(), rtol=0, atol=0)


def test_the_plugin_of_a_preprocessor_is_required():
    rewrite("run/model.safetensors", preprocess={"name": "medvid-two-stream/gait"})
    run("push run shared")
    assert '"medvid-two-stream"' in Path("shared/medvid.json").read_text("utf-8")


@pytest.mark.parametrize("name", ["0123456789abcdef", "seen 2024-03-01", "1.3.2024", "1.2.840.113619.2.55"])
def test_names_that_look_like_identifiers_are_refused(name):
    def fitted(view):
        return {"pool": "views", "fitted": base64.b64encode(safetensors.torch.save({view: torch.ones(1)})).decode()}

    for changes in ({"outputs": (replace(MASK, classes=(name,)),)}, {"pooling": fitted(name)}):
        with pytest.raises(ConfigError, match="Rename that class, column or view"):
            header.sanitise_model_info(described(**changes), {}, {})
    assert header.sanitise_model_info(described(pooling=fitted("a4c")), {}, {}).pooling == fitted("a4c")


def test_a_new_field_of_the_core_does_not_leave_unseen():
    later = dataclasses.make_dataclass("Later", [("site", str, "St Zyxwell's")], bases=(ModelInfo,), frozen=True)
    with pytest.raises(ConfigError, match="'site'"):
        header.sanitise_model_info(later(**vars(described())), {}, {})


@pytest.fixture
def listed(monkeypatch):
    """Let the plugin of the run's model list restricted weights, and let the run have started from them."""
    weights = medvid_core.Weights(
        name="heart", source="timm", file="heart.pth", page="example.org", terms="research only", restricted=True
    )
    spec = get_model_spec("cnn")
    monkeypatch.setattr(ModelInfo, "spec", replace(spec, card=replace(spec.card, weights=(weights,))))
    rewrite("run/model.safetensors", weights=describe_weights(weights))
    amend("run/run.json", begun_from={"file": "Zyxwell.pth", "source": "timm"})


def test_inherited_terms_carry_over(listed, refused, capsys):
    run("push run shared --license mit --pretrained-license 'free for all'")
    assert "| initial weights: heart | research only; according to the publisher: free for all |" in card()
    assert licence() == "other"
    assert "research only" in medvid_core.load_model("shared").medvid.weights["terms"]
    assert "add --yes" in refused("push shared hf://lab/heart")
    run("pull shared")
    assert "terms    of heart: research only" in capsys.readouterr().out
    record = json.loads(Path("run/run.json").read_text("utf-8"))
    amend("run/run.json", begun_from={"source": None}, dataset=record["dataset"] | {"name": "camus"})
    run("push run later")
    assert "unknown. They build on heart: research only" in card("later")
    assert "| training data | CC BY-NC-SA 4.0 |" in card("later")


def test_a_model_without_its_run_has_unknown_terms_even_with_free_weights(listed, monkeypatch, refused):
    spec = ModelInfo.spec
    free = replace(spec.card, weights=(replace(spec.card.weights[0], restricted=False),))
    monkeypatch.setattr(ModelInfo, "spec", replace(spec, card=free))
    shutil.copy("run/model.safetensors", "lone.safetensors")
    run("push run known --license mit")
    run("push lone.safetensors shared --license mit")
    assert (licence("known"), licence()) == ("mit", "other")
    assert "add --yes" in refused("push shared hf://lab/heart")


def test_frozen_weights_stay_out_only_if_the_receiver_can_get_them(listed, monkeypatch):
    model = medvid_core.load_model("run")
    whole = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    torch.save(whole, "run/Zyxwell.pth")
    monkeypatch.setattr(
        "medvid_core.models.loading.import_weights", lambda to, file, _: to.load_state_dict(torch.load(file))
    )
    base = FrozenWeightsFile("Zyxwell.pth", sha256(Path("run/Zyxwell.pth")), "timm", tuple(whole)[:3])
    medvid_core.save_model(model, "run/model.safetensors", base=base)
    run("push run shared")
    assert len(checkpoint.read(Path("shared/model.safetensors"))[0]) == len(whole) - 3
    assert "Put heart.pth from example.org beside it" in card()
    shutil.copy("run/Zyxwell.pth", "shared/heart.pth")
    rewrite("run/model.safetensors", weights={})
    run("push run own")
    for folder in ("shared", "own"):
        torch.testing.assert_close(medvid_core.load_model(folder).state_dict(), whole, rtol=0, atol=0)
        assert leaks([Path(folder, name) for name in FILES], {"Zyxwell"}) <= {base.sha256}


def with_checksum(content: bytes) -> None:
    Path("shared/model.safetensors").write_bytes(content)
    amend("shared/medvid.json", sha256=sha256(Path("shared/model.safetensors")))


DAMAGES = {
    "checksum is wrong": lambda: rewrite("shared/model.safetensors", stride=2),
    "no model file of medvid": lambda: with_checksum(b"cos\nmkdir\n(S'executed'\ntR."),
    "cannot be used": lambda: (
        rewrite("shared/model.safetensors", frames="many"),
        with_checksum(Path("shared/model.safetensors").read_bytes()),
    ),
    "holds no README.md": lambda: Path("shared/README.md").unlink(),
    "far too long": lambda: Path("shared/README.md").write_bytes(bytes(2**21)),
    "is damaged": lambda: amend("shared/medvid.json", requires={"x; rm -rf ~": "1"}),
    "its format is 2": lambda: amend("shared/medvid.json", format=2),
}


@pytest.mark.parametrize("sentence", DAMAGES)
def test_pull_refuses_damage_and_leaves_nothing(refused, sentence):
    run("push run shared")
    DAMAGES[sentence]()
    assert sentence in refused("pull shared --out new/model")
    assert os.listdir("new") == []
    assert not Path("executed").exists()


def test_pull_names_a_missing_plugin(capsys):
    run("push run shared")
    amend("shared/medvid.json", requires={"medvid-standard": "0.1.0", "medvid-acme": "2.1"})
    run("pull shared")
    assert re.search(r'pip install .*"medvid-acme>=2.1"\n', capsys.readouterr().out)


def test_push_and_pull_fill_an_empty_folder_that_cannot_be_replaced(monkeypatch):
    Path("empty").mkdir()
    Path("link").symlink_to("empty", target_is_directory=True)
    run("push run link")
    assert sorted(path.name for path in Path("empty").iterdir()) == FILES
    Path("here").mkdir()
    monkeypatch.chdir("here")
    run("pull ../link --out .")
    assert sorted(path.name for path in Path().iterdir()) == FILES


def test_a_folder_that_was_filled_meanwhile_stays_as_it_is():
    def write_twice():
        with create_folder_atomically(Path("out"), "") as slow:
            (slow / "README.md").write_text("slow", "utf-8")
            with create_folder_atomically(Path("out"), "") as quick:
                (quick / "README.md").write_text("quick", "utf-8")

    with pytest.raises(ConfigError, match="exists already"):
        write_twice()
    assert Path("out/README.md").read_text("utf-8") == "quick"


def test_mistakes_get_a_sentence(refused):
    assert "exists already" in refused("push run run")
    assert "Write hf://OWNER/NAME" in refused("push run https://example.org/a/b")
    assert "--public is for the hub" in refused("push run lab/heart --public")
    assert "write hf://OWNER/NAME" in refused("pull lab/heart")
    assert "A run needs no pull" in refused("pull run")
    run("push run shared")
    assert "sent as it is" in refused("push shared again --license mit")
    assert "choose another --out" in refused("pull shared --out run")
    Path("cv").mkdir()
    shutil.copytree("run", "cv/fold")
    Path("cv/cv.json").write_text('{"runs": ["fold"]}')
    run(f"push {re.search(r'such as (.+)[.]', refused('push cv folds'))[1].replace(os.sep, '/')} folds")


def test_a_layer_that_is_fitted_after_the_best_checkpoint_keeps_the_results_of_its_run(capsys):
    run(f"--model cnn --data data.csv {TINY} model.frozen=true model.linear_probe=true --out probed")
    final, best = (checkpoint.read(Path(f"probed/{name}.safetensors"))[0] for name in ("model", "checkpoints/best"))
    assert not all(torch.equal(final[name], best[name]) for name in final)
    run("push probed shared --license mit")
    assert "No result is known" not in "".join(capsys.readouterr())
    assert ModelCard.load("shared/README.md").data.license == "mit"
