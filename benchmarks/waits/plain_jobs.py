"""Do the plain job of a feature: what a short script would do with the same network.

    python benchmarks/waits/plain_jobs.py JOB RUN INPUT OUT

The last line has the CPU seconds of the start (Python, the libraries and the network's first call), and of the work.
medvid is needed to build the network, but the time to import it is not counted.
"""

import argparse
import csv
import itertools
import json
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import av
import cv2
import numpy as np
import timm  # noqa: F401  # the networks are built from it
import torch

FRAMES_AT_ONCE = 8
TIMED_STEPS = 3
REQUESTS = 3
RESAMPLES = 2000


def time_call(call: Callable[[], object]) -> float:
    began = time.process_time()
    call()
    return time.process_time() - began


def list_videos(folder: Path) -> list[Path]:
    return sorted(path for pattern in ("*.mp4", "*.png", "*sequence.nii.gz") for path in folder.rglob(pattern))


def read_volume(path: Path) -> np.ndarray:
    import nibabel

    return np.asarray(nibabel.load(path).dataobj).T


def decode(path: Path, rate: float = 0) -> Iterator[np.ndarray]:
    """Yield frames in RGB. With a rate, only so many a second are converted."""
    if path.suffix == ".png":
        yield cv2.imread(str(path), cv2.IMREAD_COLOR_RGB)
    elif path.suffix == ".gz":
        yield from (cv2.cvtColor(frame, cv2.COLOR_GRAY2RGB) for frame in read_volume(path))
    else:
        with av.open(str(path)) as container:
            step = max(1, round(container.streams.video[0].average_rate / rate)) if rate else 1
            for frame in itertools.islice(container.decode(video=0), 0, None, step):
                yield frame.to_ndarray(format="rgb24")


def compute_flow(clip: np.ndarray) -> np.ndarray:
    """Return the optical flow [T,H,W,2] from each frame to the next."""
    method = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    grey = [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in clip]
    return np.stack([method.calc(*pair, None) for pair in itertools.pairwise([*grey, grey[-1]])])


class Network:
    """The network of a run, with no more around it than resizing and normalising."""

    def __init__(self, run: Path) -> None:
        from medvid import load_model

        self.model = load_model(run)
        self.info = self.model.medvid
        self.output = self.info.outputs[0].name
        self.rate = self.info.rate or self.info.preprocess.get("rate", 0)
        self.finds_masks = self.output == "mask"

    def make_batch(self, clips: np.ndarray) -> dict[str, torch.Tensor]:
        """Turn uint8 [B,T,H,W,3] into the network's input."""
        video = torch.from_numpy(clips).permute(0, 1, 4, 2, 3) / 255
        mean, std = (torch.tensor(values).view(-1, 1, 1) for values in (self.info.clip.mean, self.info.clip.std))
        real = torch.ones(clips.shape[:2], dtype=torch.bool)
        batch = {"video": (video[:, :, : len(mean)] - mean) / std, "frame_real": real}
        if "flow" in self.info.config.get("inputs", ()):
            batch["flow"] = torch.from_numpy(np.stack([compute_flow(clip) for clip in clips])).permute(0, 1, 4, 2, 3)
        return batch

    def make_blank_batch(self, clips: int = 1) -> dict[str, torch.Tensor]:
        return self.make_batch(np.zeros((clips, self.info.frames, *self.info.size, 3), np.uint8))

    @torch.inference_mode()
    def run_blank_clip(self) -> None:
        self.model(self.make_blank_batch())

    @torch.inference_mode()
    def predict(self, frames: Iterable[np.ndarray], at_once: int = FRAMES_AT_ONCE) -> Iterator[np.ndarray]:
        """Yield a mask for each frame, at the frame's size; or else the scores of each batch."""
        length = self.info.frames
        for chunk in itertools.batched(frames, length * max(1, at_once // length), strict=False):
            resized = [cv2.resize(frame, self.info.size[::-1], interpolation=cv2.INTER_AREA) for frame in chunk]
            if self.info.rate:  # such a network takes clips of any length
                clips = np.stack(resized)[None]
            else:
                padded = resized + resized[-1:] * (-len(resized) % length)
                clips = np.stack(padded).reshape(-1, length, *self.info.size, 3)
            scores = self.model(self.make_batch(clips))[self.output].numpy()
            if not self.finds_masks:
                yield scores
                continue
            for frame, maps in zip(chunk, itertools.chain.from_iterable(scores), strict=False):
                enlarged = cv2.resize(maps.transpose(1, 2, 0), frame.shape[1::-1])
                yield enlarged.argmax(axis=2).astype(np.uint8)

    def predict_file(self, path: Path, at_once: int = FRAMES_AT_ONCE) -> Iterator[np.ndarray]:
        return self.predict(decode(path, self.rate), at_once)

    def time_step(self, batch_size: int) -> float:
        """Return the seconds of a step of training."""
        self.model.train()
        optimizer = torch.optim.AdamW(self.model.parameters())
        batch = self.make_blank_batch(batch_size)

        def step() -> None:
            optimizer.zero_grad()
            self.model(batch)[self.output].square().mean().backward()
            optimizer.step()

        batch["video"].normal_()
        step()
        return sum(time_call(step) for _ in range(TIMED_STEPS)) / TIMED_STEPS


def read_data(data: Path) -> None:
    for path in list_videos(data):
        for _ in decode(path):
            pass
    for path in data.rglob("*_gt.nii.gz"):
        read_volume(path)


def predict(run: Path, videos: Path, out: Path, at_once: int = FRAMES_AT_ONCE) -> None:
    network = Network(run)
    for path in list_videos(videos):
        for number, answer in enumerate(network.predict_file(path, at_once)):
            if network.finds_masks:
                cv2.imwrite(str(out / f"{path.stem}-{number}.png"), answer)
            else:
                np.save(out / f"{path.stem}-{number}.npy", answer)


def stream(run: Path, videos: Path, out: Path) -> None:
    predict(run, videos, out, at_once=1)


def serve(run: Path, videos: Path, out: Path) -> None:
    network = Network(run)
    for path in list_videos(videos) * REQUESTS:
        for answer in network.predict_file(path):
            if network.finds_masks:
                cv2.imencode(".png", answer)


def score(network: Network, videos: Iterable[Path]) -> None:
    for path in videos:
        answers = list(network.predict_file(path))
        if network.finds_masks:
            truth = read_volume(path.with_name(path.name.replace(".nii", "_gt.nii")))
            classes = len(network.info.outputs[0].classes)
            np.bincount((classes * truth + np.stack(answers)).ravel())  # the confusion matrix, which gives the Dice


def evaluate(run: Path, data: Path, out: Path) -> None:
    score(Network(run), list_videos(data))


def plot(values: Iterable[float], out: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure()
    figure.subplots().plot(list(values))
    figure.savefig(out / "plot.svg")


def read_log(run: Path) -> list[dict]:
    lines = map(json.loads, (run / "metrics.jsonl").read_text("utf-8").splitlines())
    return [line for line in lines if line["kind"] == "train"]


def report(run: Path, data: Path, out: Path) -> None:
    with (run / "cases.csv").open(encoding="utf-8-sig") as file:
        (out / "cases.json").write_text(json.dumps(list(csv.DictReader(file))), "utf-8")
    plot((line["loss"] for line in read_log(run)), out)


def compare(run: Path, data: Path, out: Path) -> None:
    for _ in range(2):
        report(run, data, out)
        Network(run).run_blank_clip()
    cases = json.loads((out / "cases.json").read_text("utf-8"))
    np.random.default_rng(0).choice(len(cases), (RESAMPLES, len(cases))).mean(axis=1)


def export(run: Path, data: Path, out: Path) -> None:
    from medvid.prediction.capabilities import detect_capabilities

    network = Network(run)
    scans = detect_capabilities(network.model).collect_onnx_translations()
    inputs = (network.make_blank_batch(), {})  # a last dict is taken for keywords
    with torch.no_grad():
        torch.onnx.export(network.model, inputs, out / "model.onnx", custom_translation_table=scans)


def time_training(run: Path, data: Path) -> float:
    """Return the seconds for reading the data, for the run's number of steps, and for its number of test cases."""
    network = Network(run)
    record = json.loads((run / "run.json").read_text("utf-8"))
    videos = list_videos(data)
    if network.info.config.get("frozen"):  # its steps on stored features cost next to nothing
        return time_call(lambda: score(network, videos))
    reading_s = time_call(lambda: read_data(data))
    testing_s = time_call(lambda: score(network, videos[: record["dataset"]["cases"]["test"]]))
    return reading_s + testing_s + read_log(run)[-1]["step"] * network.time_step(record["batch_size"])


JOBS = {job.__name__: job for job in (predict, stream, serve, evaluate, report, compare, export)}


def time_first_call(run: Path) -> float:
    """Return how much longer the network's first call takes than a later one."""
    network = Network(run)
    return max(0, time_call(network.run_blank_clip) - time_call(network.run_blank_clip))


def main() -> None:
    start_s = time.process_time()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("job", choices=[*JOBS, "load", "check", "train"])
    for name in ("run", "input", "out"):
        parser.add_argument(name, type=Path)
    arguments = parser.parse_args()
    arguments.out.mkdir()
    cv2.setNumThreads(1)
    runs = sorted(path.parent for path in arguments.run.glob("fold*/run.json")) or [arguments.run]
    if arguments.job not in ("check", "report"):
        start_s += time_first_call(runs[0])
    match arguments.job:
        case "load":
            work_s = time_call(lambda: Network(arguments.run))
        case "check":
            work_s = time_call(lambda: read_data(arguments.input))
        case "train":
            work_s = sum(time_training(run, arguments.input) for run in runs)
        case job:
            work_s = time_call(lambda: JOBS[job](arguments.run, arguments.input, arguments.out))
    print(json.dumps({"start_s": start_s, "work_s": work_s}))


if __name__ == "__main__":
    main()
