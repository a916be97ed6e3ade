"""Store small things that the installed medvid writes, with its answers, for later versions to open.

    python tests/compat/make_stored.py tests/compat/stored/VERSION.tar.xz

The archive holds synthetic data, what was made from them, ``checks.json`` (name → a command, the folder it writes, and
the fields of the JSON files there) and ``answers/NAME``: the tables, weights and masks that the command wrote. An
archive is never made again: add another.
"""

import contextlib
import json
import os
import runpy
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import stand_ins
from PIL import Image

from medvid.cli.main import main
from medvid.testing.installed import install
from medvid_annotate.model import Sam2Loader
from medvid_core import plugins
from medvid_core.io import checkpoint
from medvid_core.specs import PLUGIN_API
from medvid_core.training import checkpoint as training_checkpoint

ROOT = Path(__file__).resolve().parents[2]
TINY = "preset=tiny train.workers=0 evaluate.overlays=0 train.batch_size=2 train.epochs=100 train.evaluate_every=100"
# mae reads probabilities, so it changes even where the masks of a barely trained model do not
MASKS = f"--data data/masks {TINY} metrics=[dice,mae] optimizer.lr=3e-3"
SHORT = f"{MASKS} train.max_steps=4 train.save_every_s=0"
GAIT = "dataset.patients=6 dataset.frames=24"
MODELS = {
    "unet": f"{MASKS} train.max_steps=12",
    "vivim": f"{MASKS} train.max_steps=12",
    "medivista-sam": f"{MASKS} train.max_steps=12",
    "cnn-mamba": f"--data data/classes {TINY} train.max_steps=2",
    "two-stream": f"{TINY} {GAIT} train.max_steps=2 cache=cache",
}
CV = f"cv --model unet {SHORT} --folds 3 --resamples 100 --out cv"
COMPARE = f"compare --models unet --seeds 3 {SHORT} --no-cost --resamples 100 --out comparison"
PLANNED = (
    "--model unet --data data/masks preset=auto --weights random metrics=[dice,mae] train.max_steps=4 "
    "train.save_every_s=0 train.workers=0 evaluate.overlays=0 "
    "model.encoder='' model.standardise=false model.channels=[4,8]"  # the planned encoder would fill the archive
)
PLANNED_CV = f"cv {PLANNED} --folds 3 --resamples 100 --out planned-cv"
PHASES_CV = (
    f"cv --model cnn-mamba --data data/phases/manifest.csv {TINY} clip.frames=8 optimizer.lr=3e-3 train.max_steps=4 "
    "model.encoder=none model.motion_size=16 model.motion_width=8 "  # an encoder fills the archive
    "train.save_every_s=0 --folds 3 --resamples 100 --out phases-cv"
)
LESIONS = (
    f"--model unet --data data/lesions.csv {TINY} dataset.classes=[polyp] metrics=[dice-present,auto] "
    "optimizer.lr=1e-2 clip.frames=1 train.lesion_threshold=0.8 train.max_steps=30"
)
PLANNED_GAIT = (
    "--model two-stream --data data/walks --weights random model.inputs=[skeleton] clip.size=[32,32] "
    "train.max_steps=2 train.measure=false train.workers=0 evaluate.overlays=0 cache=cache"
)
METHOD = (
    "--model vivim train.method=paper --data data/masks --weights random model.depths=[1,1,1,1] model.widths=[4,4,8,8] "
    "model.heads=[1,1,2,2] model.decoder_width=8 model.mamba_depths=[1,1,1,1] clip.size=[32,32] train.batch_size=2 "
    "metrics=[dice,mae] train.max_steps=4 train.save_every_s=0 train.measure=false train.workers=0 evaluate.overlays=0 "
    "evaluate.changed_cases=0 evaluate.frames_alone=0"
)
FINDINGS = (
    f"--model cnn-mamba --data data/findings.csv {TINY} model.encoder=none model.motion_size=16 model.motion_width=8 "
    "loss=by-task loss.class_weights=[3,1] optimizer.lr=3e-3 train.max_steps=4 train.save_every_s=0"
)
CONTINUED = (
    "method-interrupted",
    "findings-interrupted",
    "interrupted",
    "cv",
    "comparison",
    "planned-interrupted",
    "planned-cv",
    "phases-cv",
    "lesions-report",
    "annotate",
)
"""The commands that continue a stored folder. They name it last."""


def medvid(command):
    main(command.split())


def stopped(command, run):
    """Give a command, and stop it as Ctrl-C does when ``run`` has saved its second step."""
    save = training_checkpoint.save_training

    def stopping(path, model, optimizer, average, state, loss):
        save(path, model, optimizer, average, state, loss)
        if path.parents[1].resolve() == Path(run).resolve() and state["step"] == 2:
            raise KeyboardInterrupt

    with mock.patch.object(training_checkpoint, "save_training", stopping), contextlib.suppress(SystemExit):
        medvid(command)
    assert json.loads(Path(run, "run.json").read_text("utf-8"))["status"] == "stopped"


def write_data():
    """Draw bright squares that slide down or up: six videos with masks, and eight in folders by class."""
    for number in range(8):
        rng = np.random.default_rng(number)
        top, left = rng.integers(4, 10, 2)
        way = ("down", "up")[number % 2]
        for frame in range(4):
            mask = np.zeros((32, 32), np.uint8)
            row = top + 2 * (frame if way == "down" else 3 - frame)
            mask[row : row + 13, left : left + 13] = 1
            image = (16 * rng.integers(0, 4, mask.shape) + 160 * mask).astype(np.uint8)
            files = {f"classes/{way}/clip{number}": image}
            if number < 6:
                files |= {f"masks/JPEGImages/case{number}": image, f"masks/Annotations/case{number}": 255 * mask}
            for folder, picture in files.items():
                Path("data", folder).mkdir(parents=True, exist_ok=True)
                Image.fromarray(picture).save(Path("data", folder, f"{frame}.png"))


def write_coarse(source, target):
    """Copy a model file with its large tensors rounded to a few values, so that the archive stays small."""
    tensors, header = checkpoint.read(source)
    for name, tensor in tensors.items():
        if tensor.numel() > 4096 and tensor.is_floating_point() and (step := 1.5 * tensor.std()) > 0:
            tensors[name] = (tensor / step).round() * step + 0.0  # no negative zeros
    checkpoint.write(target, tensors, header)


def write_plugin():
    """Install the template's plugin into ``site``, declaring today's plugin API."""
    medvid("plugins new pulse")
    package = Path("medvid-pulse")
    sources = {str(path.relative_to(package)): path.read_text("utf-8") for path in package.glob("medvid_pulse/*.py")}
    sources["medvid_pulse/plugin.py"] = sources["medvid_pulse/plugin.py"].replace("= (2, 3)", f"= {PLUGIN_API}")
    install(Path("site"), "medvid-pulse", sources, {"pulse": "medvid_pulse.plugin"})
    shutil.rmtree(package)
    sys.path.insert(0, str(Path("site").resolve()))
    plugins.registry.cache_clear()


def write_plans():
    """Write a finished run, a stopped run and a stopped cross-validation of ``preset=auto``."""
    medvid(f"{PLANNED} --out planned")
    Path("planned/report.html").unlink()  # it is large, and no command reads it
    stopped(f"{PLANNED} --out planned-interrupted", "planned-interrupted")
    stopped(PLANNED_CV, "planned-cv/fold1")
    return {
        "planned": "evaluate planned --data data/masks evaluate.overlays=0",
        "planned-again": "train --config planned/config.yaml --data data/masks",
        "planned-interrupted": "train --data data/masks --resume planned-interrupted",
        "planned-cv": PLANNED_CV,
    }


def write_unlike_video() -> dict[str, str]:
    """Write a video unlike those of the training: it is longer, wider and tinted, and shows a sector on black."""
    rng = np.random.default_rng(0)
    rows, columns = np.mgrid[-6:66, -48:64]
    sector = (abs(columns) < 0.8 * rows) & (np.hypot(rows, columns) < 60)
    folder = Path("data/unlike/sector")
    folder.mkdir(parents=True)
    for frame in range(10):
        square = (abs(rows - 30 - frame) < 12) & (abs(columns - 2) < 12)
        grey = sector * (16 * rng.integers(1, 5, sector.shape) + 160 * square)
        Image.fromarray((grey[..., None] * (1, 0.9, 0.7)).astype(np.uint8)).save(folder / f"{frame}.png")
    models = {"unet": "models/unet.safetensors", "vivim": "models/vivim.safetensors", "planned": "planned"}
    return {f"unlike-{name}": f"predict {model} data/unlike --no-video" for name, model in models.items()}


def write_temporal_stage() -> dict[str, str]:
    """Write a model of masks whose temporal stage follows whole videos."""
    stage = "model.encoder=test_resnet model.temporal_stage=true clip.frames=1 train.temporal_steps=20"
    medvid(f"--model vivim {MODELS['vivim']} {stage} --out scratch/stage")
    tensors, header = checkpoint.read(Path("scratch/stage/model.safetensors"))
    tensors["temporal_stage.strength"].fill_(1)  # training may turn off a stage that has learnt so little
    checkpoint.write(Path("scratch/stage.safetensors"), tensors, header)
    write_coarse(Path("scratch/stage.safetensors"), Path("models/stage.safetensors"))
    score = "evaluate models/stage.safetensors --data data/masks metrics=[dice,mae] evaluate.overlays=0 --split all"
    return {"stage": score, "stage-prediction": "predict models/stage.safetensors data/masks --no-video"}


def write_phases() -> dict[str, str]:
    """Write videos in which a bright bar shows each frame's phase, and a stopped cross-validation on them."""
    rows = ["file,fps,frame_labels"]
    for number in range(6):
        rng = np.random.default_rng(number)
        second, third = 4 + number, 16 - number % 3
        folder = Path(f"data/phases/operation{number}")
        folder.mkdir(parents=True)
        for frame, phase in enumerate(np.repeat([0, 1, 2], [second, third - second, 20 - third])):
            image = 32 * rng.integers(0, 2, (32, 32), np.uint8)
            image[8 * phase : 8 * phase + 8, 4 : 12 + 8 * phase] = 220
            Image.fromarray(image).save(folder / f"{frame}.png")
        rows.append(f"{folder.name},2,0-{second - 1}:access;{second}-{third - 1}:dissection;{third}-19:closure")
    Path("data/phases/manifest.csv").write_text("\n".join(rows) + "\n")
    stopped(PHASES_CV, "phases-cv/fold1")
    return {
        "phases": "evaluate phases-cv/fold0 --data data/phases/manifest.csv evaluate.overlays=0",
        "phases-prediction": "predict phases-cv/fold0 data/phases/operation0 --no-video",
        "phases-cv": PHASES_CV,
    }


def write_lesions() -> dict[str, str]:
    """Write a run of lesions with a threshold, and its export."""
    rows = ["file,mask,fps,spacing_mm"]
    for number in range(6):
        rows.append(f"masks/JPEGImages/case{number},masks/Annotations/case{number},5,0.5")
    rng = np.random.default_rng(0)
    for number in range(3):
        Image.fromarray(16 * rng.integers(0, 4, (32, 32), np.uint8)).save(f"data/healthy{number}.png")
        rows.append(f"healthy{number}.png,none,,0.5")
    Path("data/lesions.csv").write_text("\n".join(rows) + "\n")
    medvid(f"{LESIONS} --out lesions")
    Path("lesions/report.html").unlink()
    medvid("export lesions --out lesions-onnx")
    return {
        "lesions": "evaluate lesions --data data/lesions.csv evaluate.overlays=0 --split all",
        "lesions-prediction": "predict lesions data/lesions.csv --no-video",
        "lesions-stream": "stream lesions data/masks/JPEGImages/case0 --frames 4",
        "lesions-report": "report lesions",
    }


def write_gait() -> dict[str, str]:
    """Write grey videos, the joints that are to be found in them, and a planned model that follows the patient."""
    walkers = SimpleNamespace(**runpy.run_path(str(ROOT / "plugins/two_stream/tests/walkers.py")))
    times_s = np.arange(66) / stand_ins.FPS
    people = {f"walks/even/{number}": walkers.stride(times_s, 1 + number / 20) for number in range(3)}
    people |= {f"walks/limping/{number}": walkers.stride(times_s, 1 + number / 20, limp=0.04) for number in range(3)}
    people["new-walks/walks"] = walkers.stride(times_s, 0.9, limp=0.02)
    people["new-walks/stands"] = walkers.stand(len(times_s))
    np.save(stand_ins.JOINTS, np.float32([0.6 * walkers.film(joints) for joints in people.values()]))
    for number, name in enumerate(people):
        path = Path("data", f"{name}.mp4")
        path.parent.mkdir(parents=True, exist_ok=True)
        walkers.write(path, [np.full((200, 320, 3), stand_ins.GREY_STEP * number, np.uint8)] * len(times_s))
    medvid(f"{PLANNED_GAIT} --out scratch/gait")
    write_coarse(Path("scratch/gait/model.safetensors"), Path("models/gait.safetensors"))
    return {
        "gait-measurements": "preprocess --model two-stream --data data/new-walks",
        "gait-prediction": "predict models/gait.safetensors data/new-walks --no-video",
    }


def write_method() -> dict[str, str]:
    """Write a stopped run that follows a paper."""
    stopped(f"{METHOD} --out method-interrupted", "method-interrupted")
    return {"method-interrupted": "train --data data/masks --resume method-interrupted"}


def write_findings() -> dict[str, str]:
    """Write a model with class weights and a stopped run, on a table that names its patients in its own way."""
    rows = ["file,label,patient_id"]
    for number in range(8):
        way, label = (("down", "abnormal"), ("up", "normal"))[number % 2]
        rows.append(f"classes/{way}/clip{number},{label},P{number // 2}")
    Path("data/findings.csv").write_text("\n".join(rows) + "\n")
    medvid(f"{FINDINGS} --out scratch/findings")
    shutil.copy("scratch/findings/model.safetensors", "models/findings.safetensors")
    stopped(f"{FINDINGS} --out findings-interrupted", "findings-interrupted")
    return {
        "findings-prediction": "predict models/findings.safetensors data/findings.csv --no-video",
        "findings-interrupted": "train --data data/findings.csv --resume findings-interrupted",
    }


def write_model_labelled():
    """Write a folder of ``predict`` and one of ``annotate``. Both are data sets of model-labelled masks."""
    medvid("predict models/unet.safetensors data/masks --no-video --out predictions")
    shutil.copytree("data/masks", "data/sparse")
    for mask in Path("data/sparse/Annotations").glob("*/[023].png"):
        mask.unlink()
    stand_in = runpy.run_path(str(ROOT / "plugins/annotate/tests/conftest.py"))["Brightness"]
    with mock.patch.object(Sam2Loader, "load", return_value=stand_in()):
        medvid("annotate data/sparse dataset.mask_sparse=true --out annotated")
    score = "evaluate models/vivim.safetensors metrics=[dice,mae] evaluate.overlays=0 evaluate.model_labelled=true"
    return {
        "predictions": f"{score} --split all --data predictions dataset.videos=data/masks",
        "annotated": f"{score} --split all --data annotated",
        "annotate": "annotate annotated",
    }


def write_things():
    """Write everything, and return the commands that use it."""
    write_data()
    Path("models").mkdir()
    checks = {}
    for model, words in MODELS.items():
        medvid(f"--model {model} {words} --out scratch/{model}")
        write_coarse(Path("scratch", model, "model.safetensors"), Path("models", f"{model}.safetensors"))
        data = {"cnn-mamba": "data/classes", "two-stream": f"gait-phantom {GAIT} cache=cache"}.get(model)
        scored = data or "data/masks metrics=[dice,mae]"
        checks[model] = f"evaluate models/{model}.safetensors --data {scored} evaluate.overlays=0 --split all"
    checks["prediction"] = "predict models/unet.safetensors data/masks --no-video"
    stopped(f"--model unet {SHORT} --out interrupted", "interrupted")
    checks["interrupted"] = "train --data data/masks --resume interrupted"
    stopped(CV, "cv/fold1")  # one finished run, one stopped, one not begun
    stopped(COMPARE, "comparison/unet/seed1")
    checks |= {"cv": CV, "comparison": COMPARE}
    medvid("data pack data/masks --cases-per-shard 4 --out shards")
    checks["shards"] = checks["unet"].replace("data/masks", "shards")
    medvid("push scratch/unet pushed --license apache-2.0 --yes")
    checks["pushed"] = checks["unet"].replace("models/unet.safetensors", "pushed")
    medvid("export scratch/unet --out onnx")
    checks |= write_plans() | write_unlike_video() | write_model_labelled() | write_temporal_stage() | write_phases()
    checks |= write_lesions() | write_gait() | write_method() | write_findings()
    write_plugin()
    checks["plugin"] = f"--model pulse {TINY} train.max_steps=4 --strict-plugins"  # its data, loss and metric too
    return checks


def list_fields(folder: Path) -> dict[str, list[str]]:
    """Return the top-level fields of each JSON file in a folder. Most of these files have no format version."""
    contents = {path: json.loads(path.read_text("utf-8")) for path in sorted(folder.rglob("[!.]*.json"))}
    return {
        path.relative_to(folder).as_posix(): sorted(content)
        for path, content in contents.items()
        if isinstance(content, dict)
    }


def answer(name, command):
    """Keep the tables, weights and predicted masks that a command writes, and leave everything else as it was."""
    own = command.split()[-1] if name in CONTINUED else None
    check = {"words": command.split() + ([] if own else ["--out", f"found/{name}"]), "writes": own or f"found/{name}"}
    if own:
        shutil.copytree(own, f"scratch/before/{own}")
    main(check["words"])
    check["fields"] = list_fields(Path(check["writes"]))
    for path in Path(check["writes"]).rglob("*"):
        is_mask = command.startswith("predict ") and path.match("masks/*.png")
        if is_mask or path.suffix == ".csv" or path.name == "model.safetensors":
            kept = Path("answers", name, path.relative_to(check["writes"]))
            kept.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, kept)
    shutil.rmtree(check["writes"])
    if own:
        shutil.move(f"scratch/before/{own}", own)
    return check


def anonymous(member):
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def write(archive):
    if archive.exists():
        sys.exit(f"{archive} exists, and is never made again. Name another.")
    sys.dont_write_bytecode = True
    with tempfile.TemporaryDirectory(prefix="medvid-") as folder, contextlib.chdir(folder):
        Path("key").write_text("0b" * 32)  # that of the tests
        os.environ["MEDVID_KEY_FILE"] = str(Path("key").resolve())
        os.environ["XDG_CACHE_HOME"] = str(Path("cache").resolve())
        with stand_ins.replace_pose_network():
            checks = {name: answer(name, command) for name, command in write_things().items()}
        Path("checks.json").write_text(json.dumps(checks, indent=1))
        archive.parent.mkdir(parents=True, exist_ok=True)
        with tarfile.open(archive, "w:xz") as file:
            for name in sorted(set(os.listdir()) - {"scratch", "found", "cache", "key"}):
                file.add(name, filter=anonymous)


if __name__ == "__main__":
    write(Path(sys.argv.pop()).resolve())  # runs record the command line
