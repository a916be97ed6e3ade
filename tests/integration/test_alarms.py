"""Alarms: their threshold, their metrics, and their way from training to predictions and streams."""

import copy
import json
from dataclasses import asdict, replace

import numpy as np
import pytest
import torch
from PIL import Image

import medvid as api
from medvid.components import build_metric
from medvid.fitting.thresholds import AlarmCurve, fit_alarm_curve
from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.ensemble import Ensemble
from medvid.prediction.segments import Timeline
from medvid.prediction.timelines import make_timelines
from medvid.settings.training import TrainConfig
from medvid_core.errors import CheckpointError, ConfigError
from medvid_core.io.tables import read_rows
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import TrainingStatistics
from medvid_core.plugins import registry
from medvid_core.specs import MetricSpec, OutputSpec
from medvid_core.tasks.scored_case import ScoredCase
from medvid_deploy.export.about import build_metadata
from medvid_standard.metrics.alarms import compute_alarm_curve
from medvid_standard.tools.stream.stream import predict_stream

OUTPUT = OutputSpec(name="stall", task="anomaly", classes=("stall",))
RULE = AlarmRule(0.5, 10, 12)
QUICK = {"preset": "tiny", "train.max_steps": 1, "train.workers": 0, "evaluate.overlays": 1, "clip.size": [32, 32]}
QUICK |= {"dataset.question": "stall", "dataset.patients": 8, "dataset.frames": 16, "dataset.size": [32, 32]}
QUICK |= {"dataset.beats": 2, "split.val": 0.3, "split.test": 0.3}


def scored(scores, labels=None, patient=0, fps=2.0):
    return ScoredCase(
        case_id=str(patient),
        group_id=str(patient),
        predicted={"stall": np.array(scores, float)},
        true={} if labels else {"stall": np.array(0.0)},
        true_frames={"stall": np.array(labels, float)} if labels else {},
        fps=fps,
        alarms={"stall": asdict(RULE)},
    )


def measure(name, *cases):
    metric = build_metric(registry().get(MetricSpec, name), (OUTPUT,))
    return metric.summarise(cases)[name]


def fit_alarm_rule(cases, output, wanted):
    curve = fit_alarm_curve(cases, output)
    return curve and curve.choose_by_rate(wanted)


@pytest.mark.parametrize(("videos", "seconds"), [(8, 8), (30, 8), (1, 600)])
def test_one_odd_moment_does_not_set_the_threshold(videos, seconds):
    scores = np.random.default_rng(0).random((videos, 2 * seconds))
    scores[0, 3:11] = [3, 9, 20, 30, 4, 30, 9, 3]
    rule = fit_alarm_rule([scored(own, patient=n) for n, own in enumerate(scores)], "stall", 1)
    assert 0.9 < rule.threshold < 1


def test_a_point_between_two_others_states_the_higher_rate():
    curve = AlarmCurve(((3, 10), (2, 40), (1, 90)), 12)
    assert [curve.choose_by_rate(rate).threshold for rate in (1, 40, 89, 500)] == [3, 2, 2, 1]
    assert [curve.choose_by_threshold(score).false_alarms_per_hour for score in (9, 2.5, 2, 0)] == [10, 40, 40, 3600]


def test_the_curve_gives_the_price_of_each_further_event():
    events = [scored([height] * 4, [1] * 4) for height in (9, 3)]
    first, second = compute_alarm_curve([*events, scored([5] + [0] * 119)], OUTPUT)
    assert 5 <= first[0] < 9
    assert first[1:].tolist() == [0.5, 0, 0]
    assert second[1:] == pytest.approx([1, 60, 1 / 60])


def test_a_minute_cannot_prove_one_alarm_an_hour():
    assert fit_alarm_rule([scored(range(120))], "stall", 1) == AlarmRule(119, 180, 1, is_armed=False)
    assert fit_alarm_rule([scored(range(120))], "stall", 180).is_armed
    assert "up to 180 an hour. It may be far higher" in AlarmRule(119, 180, 1).describe()
    assert "Too little" in fit_alarm_rule([scored([0, 1])], "stall", 1).describe()


def test_events_their_borders_and_unknown_frames_do_not_choose_the_threshold():
    assert fit_alarm_rule([scored([1, 8, 9, 8, 2, 7], [0, 0, 1, 0, 0, np.nan])], "stall", 1).threshold == 2
    assert fit_alarm_rule([scored([1, 2], [1, 1]), scored([np.nan])], "stall", 1) is None


@pytest.mark.parametrize("wanted", [1, 60])
def test_the_stated_rate_holds_for_other_patients_who_differ(wanted):
    random = np.random.default_rng(0)

    def draw(count):
        return [scored(random.normal(random.normal(0, 0.5), 1, 600), patient=n) for n in range(count)]

    ratios = []
    for _ in range(20):
        rule = fit_alarm_rule(draw(15), "stall", wanted)
        others = [replace(case, alarms={"stall": asdict(rule)}) for case in draw(100)]
        ratios.append(measure("false-alarms", *others) / rule.false_alarms_per_hour)
    assert 0.1 < np.mean(ratios) < 1.2
    assert np.quantile(ratios, 0.9) < 2


def test_segments_and_metrics_by_hand():
    case = scored([1, 0, 1, 0, 0, 0, 0, 1, 0, 0, 0, 0], [0, 0, 0, 0, 0, 0, 1, 1, 0, 0, 0, 1])
    (timeline,) = make_timelines(case, [OUTPUT], {})
    assert [each.span for each in timeline.segments if each.label == "abnormal"] == [(0, 2), (3.5, 4.5)]
    assert Timeline.from_dict(asdict(timeline)) == timeline
    expected = {"events-found": 0.5, "false-alarms": 1200, "false-alarm-time": 4 / 6, "alarm-delay": (0.5 + 0.5) / 2}
    assert {name: measure(name, case) for name in expected} == pytest.approx(expected)
    assert np.isnan(measure("false-alarms", replace(case, alarms={})))
    assert measure("events-found", replace(scored([0, 1]), true={"stall": np.array(1.0)})) == 1
    assert make_timelines(scored([np.nan]), [OUTPUT], {})[0].segments[0].doubtful


def test_a_rule_that_is_not_armed_lists_the_highest_peaks_and_is_still_scored():
    scores = np.zeros(60)
    scores[[10, 13, 40]] = 3, 2, 7
    case = replace(scored(scores), alarms={"stall": asdict(replace(RULE, is_armed=False))})
    (timeline,) = make_timelines(case, [OUTPUT], {})
    assert [(each.span, each.score) for each in timeline.segments[:2]] == [((20, 20.5), 7), ((5, 5.5), 3)]
    assert {each.label for each in timeline.segments} == {"unusual"}
    assert 2 not in [each.score for each in timeline.segments]  # it belongs to the moment before it
    assert (timeline.alarm_columns | timeline.totals).keys() == {"highest_score/stall", "withheld/alarm/stall"}
    assert Timeline.from_dict(asdict(timeline)) == timeline
    assert measure("false-alarms", case) == pytest.approx(3 * 120)


def test_a_stored_rule_stays_armed():
    assert AlarmRule.find({"stall": {"threshold": 1, "false_alarms_per_hour": 500, "patients": 3}}, "stall").is_armed


def test_videos_without_a_frame_rate_give_nothing_in_hours_or_seconds():
    untimed = scored([0] * 50 + [1] + [0] * 49 + [1] * 50, [0] * 100 + [1] * 50, fps=np.nan)
    assert np.isnan([measure(name, untimed) for name in ("false-alarms", "alarm-delay")]).all()
    assert measure("events-found", untimed) == 1
    assert measure("false-alarms", untimed, scored([1] + [0] * 119)) == pytest.approx(60)
    long = scored(range(9000), fps=np.nan)
    assert not fit_alarm_rule([long], "stall", 1000).is_armed
    assert fit_alarm_rule([long, scored(range(120))], "stall", 180) == AlarmRule(117, 180, 1)


@pytest.mark.parametrize("rate", [0, -1, np.nan, np.inf])
def test_an_impossible_rate_is_refused(rate):
    with pytest.raises(ConfigError, match="false_alarms_per_hour"):
        TrainConfig(false_alarms_per_hour=rate)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("alarms") / "run"
    api.train("cnn-mamba", None, QUICK, out=folder)
    return folder


def with_rule(model, rule):
    model = copy.copy(model)
    model.medvid = replace(model.medvid, alarms={"stall": asdict(rule)} if rule else {})
    return model


@pytest.mark.slow
def test_the_model_file_the_export_and_the_report_have_the_alarms(run):
    predictor = api.Predictor.load(run)
    assert predictor.info.alarms == json.loads((run / "run.json").read_text("utf-8"))["alarm_thresholds"]
    assert not AlarmRule.find(predictor.info.alarms, "stall").is_armed
    assert build_metadata(predictor.model, None)["outputs"][0]["alarm"] is None
    assert build_metadata(with_rule(predictor.model, RULE), None)["outputs"][0]["alarm"] == asdict(RULE)
    page = (run / "report.html").read_text("utf-8")
    assert all(words in page for words in ("False alarms an hour", "within videos", "Timeline of stall"))
    with pytest.raises(CheckpointError):
        ModelInfo.from_header(replace(predictor.info, alarms={"stall": {"threshold": "high"}}).to_header())


@pytest.mark.slow
def test_an_ensemble_has_alarms_if_all_its_models_do(run):
    model = api.Predictor.load(run).model
    first, second, without = (with_rule(model, rule) for rule in (RULE, AlarmRule(1.5, 20, 12), None))
    assert AlarmRule.find(Ensemble([first, second]).medvid.alarms, "stall") == AlarmRule(1, 30, 12)
    unarmed = with_rule(model, replace(RULE, is_armed=False))
    assert not AlarmRule.find(Ensemble([first, unarmed]).medvid.alarms, "stall").is_armed
    assert "no alarms" in " ".join(api.Predictor.load(Ensemble([first, without])).notes())


@pytest.mark.slow
def test_a_stream_raises_the_alarms_of_a_prediction(run, tmp_path):
    (video := tmp_path / "video").mkdir()
    for number, frame in enumerate(np.random.default_rng(0).integers(0, 255, (70, 32, 32), np.uint8)):
        Image.fromarray(frame).save(video / f"{number:03}.png")
    model = api.Predictor.load(run).model
    model.medvid = replace(model.medvid, form=TrainingStatistics())
    scores = np.sort(api.Predictor.load(model)(video).per_frame["stall"])
    model = with_rule(model, replace(RULE, threshold=scores[-3:-1].mean()))
    api.predict(model, video, tmp_path / "out")
    predict_stream(model, str(video), tmp_path / "live", idle_s=0.2)
    alarms = [row for row in read_rows(tmp_path / "out/video/segments.csv") if row["class"] == "abnormal"]
    frames = [frame for row in alarms for frame in range(int(row["start_frame"]), int(row["end_frame"]) + 1)]
    assert frames
    assert frames == [int(row["frame"]) for row in read_rows(tmp_path / "live/stream.csv") if row["alarm/stall"] == "1"]


@pytest.mark.slow
def test_no_output_has_an_alarm_until_a_threshold_is_chosen(run, tmp_path):
    (video := tmp_path / "video").mkdir()
    for number, frame in enumerate(np.random.default_rng(0).integers(0, 255, (20, 32, 32), np.uint8)):
        Image.fromarray(frame).save(video / f"{number:03}.png")
    model = with_rule(api.Predictor.load(run).model, AlarmRule(-1e9, 500, 12, is_armed=False))
    api.predict(model, video, tmp_path / "out")
    predict_stream(model, str(video), tmp_path / "live", idle_s=0.2)
    for table in ("out/predictions.csv", "live/stream.csv"):
        assert all("alarm/stall" not in row for row in read_rows(tmp_path / table))
    (moment,) = read_rows(tmp_path / "out/video/segments.csv")
    highest = max(float(row["score/stall"]) for row in read_rows(tmp_path / "out/video/frames.csv"))
    assert (moment["class"], float(moment["score"])) == ("unusual", pytest.approx(highest, rel=1e-3))
    page = (tmp_path / "out/predictions.html").read_text("utf-8")
    assert all(words in page for words in ("1 moment", "No alarm is raised", f"score {float(moment['score']):g}"))


@pytest.mark.slow
def test_another_threshold_needs_no_training_and_a_deaf_one_gets_a_caution(run, medvid, refused, tmp_path):
    medvid("calibrate", run, "--threshold", 50, "--name", "deaf")
    found = api.evaluate(run / "deaf.safetensors", split="all", out=tmp_path / "deaf")
    assert found.record["results"]["events-found"] == 0
    page = found.report.read_text("utf-8")
    assert "fewer than half" in found.printed
    assert all(words in page for words in ("fewer than half", "normal time under alarm"))
    medvid("calibrate", run, "--false-alarms", 3600, "--name", "keen")
    keen = api.Predictor.load(run / "keen.safetensors").info
    assert keen.alarms["stall"]["threshold"] == keen.alarm_curves["stall"][-1][0]
    assert AlarmRule.find(keen.alarms, "stall").is_armed
    assert AlarmRule.find(api.Predictor.load(run / "deaf.safetensors").info.alarms, "stall").is_armed
    assert "cannot support" in refused("calibrate", run, "--false-alarms", 1)
    assert "finite" in refused("calibrate", run, "--threshold", "nan")
    assert "give --threshold" in refused("calibrate", run)


class Remembering(torch.nn.Linear):
    def __init__(self, outputs):
        super().__init__(1, 1)

    def forward(self, video):
        return video.mean((2, 3, 4)) * self.weight + self.bias

    def after_training(self, session):
        self.left_out_scores = {"stall": [scored(range(120))]}


@pytest.mark.slow
def test_left_out_scores_need_no_validation_cases(tmp_path):
    api.train(Remembering, None, {"dataset": "motion-phantom", **QUICK, "split.val": 0}, out=tmp_path / "run")
    record = json.loads((tmp_path / "run/run.json").read_text("utf-8"))
    assert record["alarm_thresholds"] == {"stall": asdict(AlarmRule(119, 180, 1, is_armed=False))}
