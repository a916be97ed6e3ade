"""``predictions.html``: what it says, and how it behaves in Chromium. The latter needs the group dev."""

import base64
import io
import re
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import medvid
from medvid import Prediction
from medvid.cli.main import main
from medvid.reports.about_model import describe_training
from medvid.reports.assessment import write_assessment
from medvid.reports.card import CARD, ResultCard
from medvid.reports.card.building import make_card
from medvid.reports.gallery import write_gallery
from medvid.runs.training_summary import Score, TrainingSummary
from medvid.testing.parity import load_module
from medvid_core import Measurements, OutputSpec, Value, load_model
from medvid_core.data.cases import Assessment, Case
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.io.tables import read_rows
from medvid_core.remarks import Remark

made = load_module(Path(__file__).parents[3] / "plugins/deploy/tests/test_serve.py")
OF_MODEL = Remark("caution", "The model was trained on synthetic clips.", of_model=True)
BEAT = (16, 16, 15, 13, 12, 14, 15)


def write_page(folder: Path, cards: dict[str, ResultCard], **options) -> Path:
    for name, card in cards.items():
        (folder / name).mkdir(exist_ok=True)
        card.write(folder / name)
    return write_gallery(folder, [{"case_id": name, "folder": name} for name in cards], {}, **options)


def measured(*remarks: Remark, **value) -> ResultCard:
    values = [Value("ef", unit="%", title="Ejection fraction", decimals=0, **value)]
    return ResultCard(values=[*values, Value("edv", title="Volume", withheld="no scale")], remarks=[OF_MODEL, *remarks])


@pytest.mark.slow
def test_doubt_shows_in_the_table_and_no_cautioned_case_counts_as_without(page, tmp_path):
    doubtful = Remark("caution", "The masks are doubtful.")
    cards = {
        "sound": measured(value=60),
        "shaky": measured(doubtful, value=75),
        "odd": measured(Remark("caution", "Few hearts have such a value."), doubtful, value=97),
        "cut": measured(withheld="the ventricle is cut off"),
    }
    page.goto(write_page(tmp_path, cards).as_uri())

    lines = page.locator("section", has_text="All cases").locator("tbody tr")
    shown = [" ".join(text.split()) for text in lines.all_inner_texts()]
    assert shown == ["sound 60 %", "shaky caution 75 % *", "odd caution 97 % *", "cut –"]
    plain, doubted = (lines.get_by_text(text).evaluate("e => getComputedStyle(e).color") for text in ("60 %", "75 %"))
    assert plain != doubted

    def list_cases(title):
        return page.locator("section", has=page.get_by_role("heading", name=title)).locator("h3").all_inner_texts()

    assert list_cases("2 cases with a caution") == ["shaky", "odd"]
    assert list_cases("2 cases without a further caution") == ["sound", "cut"]
    lines.get_by_role("link", name="odd").click()
    assert "Few hearts have such a value." in page.locator(":target").inner_text()
    page.locator(":target").get_by_role("link", name="caution").click()
    assert page.locator(":target").inner_text() == "The masks are doubtful (2 cases: shaky, odd)."


def test_no_column_is_empty_for_all_cases_unless_there_is_no_other(tmp_path):
    html = write_page(tmp_path, {"a": measured(value=60), "b": measured(withheld="cut off")}).read_text("utf-8")
    assert re.findall(r'scope="col">([^<]*)', html) == ["Case", "Ejection fraction"]
    html = write_page(tmp_path, dict.fromkeys("ab", measured(withheld="cut off"))).read_text("utf-8")
    assert re.findall(r'scope="col">([^<]*)', html) == ["Case", "Ejection fraction", "Volume"]


def read_table(page) -> list[str]:
    return [
        " ".join(text.split()) for text in page.locator("section", has_text="All cases").locator("tr").all_inner_texts()
    ]


@pytest.mark.slow
def test_the_table_stays_if_all_cases_are_doubtful(page, tmp_path):
    (videos := tmp_path / "videos").mkdir()
    for frame, name in enumerate("ab"):
        (videos / f"{name}.mkv").write_bytes(made.as_video(frames=made.cine()[[frame] * 4]))
    medvid.predict(made.finder(), videos, tmp_path / "out", settings={"clip.adapt": True}, video=False)
    page.goto((tmp_path / "out/predictions.html").as_uri())
    head = "Case Ejection fraction End-diastolic volume End-systolic volume"
    assert read_table(page) == [head, "a caution – – –", "b caution – – –"]
    page.get_by_role("link", name="b", exact=True).click()
    assert page.locator(":target h3").inner_text() == "b"

    output = OutputSpec(name="label", task="classification", classes=("benign", "malignant"))
    case = Case(case_id="a", group_id="a", frames=2, streams={})
    scored = make_scored_case(case, [output], {"label": torch.tensor([0.2, 0.8])})
    card = make_card(Prediction(case=case, outputs=[output], scored=scored, withheld={"label": "it is frozen"}))
    frozen = [Remark("caution", "It is frozen.")]
    page.goto(write_page(tmp_path, dict.fromkeys("ab", replace(card, remarks=frozen))).as_uri())
    assert read_table(page) == ["Case Predicted label", "a caution –", "b caution –"]
    page.goto(write_page(tmp_path, {"a": ResultCard(), "b": ResultCard(remarks=frozen)}).as_uri())
    assert read_table(page) == ["Case", "a", "b caution"]


@pytest.mark.slow
def test_each_case_says_where_its_end_diastole_and_end_systole_come_from(page, tmp_path):
    for name, radii in {"named": BEAT, "found": BEAT[1:], "beyond": (*BEAT, 15)}.items():
        (tmp_path / f"{name}.dcm").write_bytes(made.as_dicom(tmp_path, radii, PixelSpacing=[1.5, 1]))
    rows = ["case_id,file,ed_frame,es_frame", "named,named.dcm,0,3", "found,found.dcm,,", "beyond,beyond.dcm,0,99"]
    (tmp_path / "manifest.csv").write_text("\n".join(rows))
    medvid.predict(made.finder(), tmp_path / "manifest.csv", tmp_path / "out", video=False, progress=False)
    page.goto((tmp_path / "out/predictions.html").as_uri())
    said = page.locator("dt:has-text('End diastole, end systole') + dd").all_inner_texts()
    rows = list(read_rows(tmp_path / "out/predictions.csv"))
    origins = {"named": "named by the data", "found": "found where the model's", "beyond": "found where the model's"}
    for text, row in zip(said, rows, strict=True):
        frames = f"frames {row['end_diastole_frame']} and {row['end_systole_frame']}"
        assert text.startswith(f"{frames}, counted from 0; {origins[row['case_id']]}")
    assert sum(text.startswith("frames 0 and 3, counted from 0; named") for text in said) == 1


@pytest.mark.slow
def test_on_a_phone_a_case_begins_with_its_name_and_gives_its_values_once(page, sent):
    page.set_viewport_size({"width": 375, "height": 667})
    page.goto(sent.as_uri())
    case = page.locator("article", has=page.locator(".tiles b"))
    assert case.locator("h3").bounding_box()["y"] < case.locator("video").bounding_box()["y"]
    assert case.inner_text().count(case.locator(".tiles b").first.inner_text()) == 1
    switch = page.locator(".switch")
    assert switch.bounding_box()["y"] > page.locator("table").bounding_box()["y"]  # it covers no remark and no table
    case.evaluate("e => e.scrollIntoView()")
    assert 0 < switch.bounding_box()["y"] < 667


def test_a_reason_that_withholds_several_values_is_said_once(tmp_path):
    values = [Value(name, title=name, withheld="the steps are merged") for name in ("Cadence", "Step time")]
    findings = tuple(Measurements(values).sentences)
    write_assessment(Assessment(None, {}, findings, (), "", "", (*values, Value("lean", 4, title="Lean"))), tmp_path)
    html = write_gallery(tmp_path, [{"case_id": "a", "folder": "."}], {}).read_text("utf-8")
    assert [html.count(words) for words in ("steps are merged", "Cadence", "Step time", "Lean")] == [1, 1, 1, 1]


def test_a_doubt_is_said_once_on_the_page_and_on_the_console(tmp_path, capsys):
    (videos := tmp_path / "videos").mkdir()
    for frame, name in enumerate("abc"):
        (videos / f"{name}.mkv").write_bytes(made.as_video(frames=made.cine()[[frame] * 4]))
    options = {"settings": {"clip.adapt": True}, "video": False}
    for path, cases in ((videos / "a.mkv", ""), (videos, " (All 3 cases.)")):
        medvid.predict(made.finder(), path, out := tmp_path / f"out-{path.stem}", **options)
        html = (out / "predictions.html").read_text("utf-8")
        assert html.count("the video is frozen") == html.count(f"because the video is frozen.{cases}") == 1
        assert "Withheld because of the caution Ejection fraction, End-diastolic volume" in made.words(html)
        assert html.count("possibly biased") == capsys.readouterr().err.count("the video is frozen") == 1


@pytest.fixture(scope="module")
def sent(tmp_path_factory) -> Path:
    """Two cines with identifiers, and their page as a single file, far from its folders."""
    folder = tmp_path_factory.mktemp("DOE")
    (folder / "cines").mkdir()
    for number in (1, 2):
        tags = {"PatientName": "DOE^JO", "PatientID": f"DOE{number}", "PixelSpacing": [1.5, number]}
        (folder / f"cines/DOE JO {number}.dcm").write_bytes(made.as_dicom(folder, BEAT[number - 1 :], **tags))
    medvid.predict(model := made.finder(), folder / "cines", folder / "out", progress=False)
    (folder / "linked.html").write_bytes((folder / "out/predictions.html").read_bytes())
    medvid.predict(model, folder / "cines", folder / "out", single_file=True, progress=False)
    return Path(shutil.copy(folder / "out/predictions.html", folder / "sent.html"))


def test_a_single_file_holds_its_media_and_no_further_identifier(sent):
    html = sent.read_text("utf-8")
    media = re.findall(r'"data:([\w/+]+);base64,([^"]+)"', html)
    assert sorted(kind for kind, _ in media) == ["image/jpeg"] * 4 + ["image/svg+xml"] * 2 + ["video/webm"] * 4
    assert not re.findall(r'(?:src|href|poster)="(?!data:|#)', html)
    assert not any(b"DOE" in base64.b64decode(content) for kind, content in media if kind == "image/svg+xml")
    text, linked = (
        re.sub(r"base64,[^\"]+", "", page) for page in (html, sent.with_name("linked.html").read_text("utf-8"))
    )
    assert "DOE" not in text
    body, linked_body = (made.words(page.partition("<main>")[2]) for page in (text, linked))
    assert set(body.split()) <= set(linked_body.split())
    assert "This model outlines Left ventricle (lv)." in body
    assert "does not say what it was trained on" in body


def test_a_single_file_leaves_out_the_cases_of_earlier_commands(tmp_path):
    model, out = made.finder(), tmp_path / "out"
    for number, name in enumerate(("Abernathy", "Brzezinski")):
        (tmp_path / name).mkdir()
        for frame, image in enumerate(np.random.default_rng(number).integers(0, 255, (3, 64, 64), np.uint8)):
            Image.fromarray(image).save(tmp_path / name / f"{frame}.png")
        medvid.predict(model, tmp_path / name, out, video=False, single_file=True, progress=False)
    html = (out / "predictions.html").read_text("utf-8")
    assert ("Abernathy" in html, "Brzezinski" in html) == (False, True)
    assert [row["case_id"] for row in read_rows(out / "predictions.csv")] == ["Abernathy", "Brzezinski"]
    (tmp_path / "Brzezinski").rename(tmp_path / "Castellano")
    (tmp_path / "Castellano/1.png").write_bytes(b"damaged")
    with pytest.raises(medvid.MedvidError, match="could not be read"):
        medvid.predict(model, tmp_path / "Castellano", out, video=False, single_file=True, progress=False)
    assert not re.search("Abernathy|Brzezinski|Castellano", (out / "predictions.html").read_text("utf-8"))


def test_a_file_that_cannot_be_read_is_only_counted_on_a_page_that_is_sent(tmp_path):
    unread = {f"DOE JO {n}": f"/scans/DOE/{n}.dcm is damaged." for n in (1, 2)}
    cards = {"a": measured(value=60)}
    linked = write_gallery(write_page(tmp_path, cards).parent, [{"case_id": "a", "folder": "a"}], unread)
    assert linked.read_text("utf-8").count("is damaged") == 1
    html = write_gallery(tmp_path, [{"case_id": "a", "folder": "a"}], unread, single_file=True).read_text("utf-8")
    assert ("DOE" in html, "No prediction for 2 further cases" in html) == (False, True)


def test_a_video_is_left_out_if_its_twin_without_outlines_has_no_room(sent, monkeypatch):
    out = sent.with_name("out")
    rows = list(read_rows(out / "predictions.csv"))[:1]
    room = (out / rows[0]["folder"] / "overlay.webm").stat().st_size
    monkeypatch.setattr("medvid.reports.gallery.MAX_VIDEO_BYTES", room)
    html = write_gallery(out, rows, {}, single_file=True).read_text("utf-8")
    assert (html.count("<video"), html.count('data-other-src="data:image/jpeg')) == (0, 1)


def test_a_learnt_number_has_the_unit_that_serve_gives():
    output = OutputSpec(name="ef", task="regression", classes=("ef",), center=(55.0,), scale=(10.0,))
    case = Case(case_id="a", group_id="a", frames=2, streams={})
    scored = make_scored_case(case, [output], {"ef": torch.tensor([52.5])})
    assert make_card(Prediction(case=case, outputs=[output], scored=scored)).numbers == {"Predicted ef": "52.5 %"}


def test_videos_beyond_the_room_in_a_single_file_leave_their_pictures(sent, monkeypatch):
    monkeypatch.setattr("medvid.reports.gallery.MAX_VIDEO_BYTES", 10)
    out = sent.with_name("out")
    html = write_gallery(out, list(read_rows(out / "predictions.csv")), {}, single_file=True).read_text("utf-8")
    assert (html.count("<video"), html.count('src="data:image/jpeg')) == (0, 4)
    assert "Some cases have only still images" in html


def test_a_folder_without_a_card_is_shown_from_its_row(sent, tmp_path):
    out = shutil.copytree(sent.with_name("out"), tmp_path / "out", ignore=shutil.ignore_patterns(CARD, "plain.*"))
    html = write_gallery(out, list(read_rows(out / "predictions.csv")), {}).read_text("utf-8")
    assert (html.count("<video"), html.count("Left ventricle: ejection fraction")) == (2, 1)
    assert "Show outlines" not in html


@pytest.mark.slow
def test_the_switch_hides_the_outlines_and_keeps_the_frame(page, sent):
    def look() -> tuple[float, float]:
        """Return the video's time, and the share of its pixels that have the colour of the first class."""
        assert any(
            page.wait_for_timeout(50) or video.evaluate("v => v.readyState > 1 && !v.seeking") for _ in range(2000)
        )
        picture = np.asarray(Image.open(io.BytesIO(video.screenshot())).convert("RGB")).astype(int)
        return video.evaluate("v => v.currentTime"), (picture[..., 2] - picture[..., 0] > 22).mean()

    problems = []
    page.on("console", lambda message: problems.append(message.text))
    page.goto(sent.as_uri())
    video = page.locator("video").first
    video.evaluate("async v => { await v.play(); v.pause(); v.currentTime = 0.25; }")
    time_s, tinted = look()
    assert (time_s, tinted) == (0.25, pytest.approx(0.06, abs=0.03))
    page.get_by_label("Show outlines").uncheck()
    assert look() == (0.25, 0)
    page.get_by_label("Show outlines").check()
    assert look() == (0.25, pytest.approx(tinted, abs=0.005))
    assert problems == []


def summarised(**changes):
    score = Score(metric="dice", is_higher_better=True, value=0.912, baseline=0.5, may_flatter=False)
    summary = TrainingSummary(videos=80, patients=40, split="test", scored_patients=10, score=score)
    return replace(made.finder().medvid, training_summary=replace(summary, **changes).to_dict())


def test_what_a_model_has_learnt_from_and_scored(assert_mentions):
    training, score, baseline = describe_training([summarised()])[:3]
    assert_mentions(training, "trained", "80 videos", "40 patients")
    assert_mentions(score, "10 other patients", "0.912", "Dice", "higher is better")
    assert_mentions(baseline, "baseline", "0.500")
    (untested,) = describe_training([summarised(split="train")])[1:]
    assert_mentions(untested, "not been tested")
    assert "too few for a score" in describe_training([summarised(scored_patients=2, score=None)])[1]
    assert "used to choose its weights" in " ".join(describe_training([summarised(split="val")]))
    flawed = Score(metric="dice", is_higher_better=True, value=0.8, baseline=None, may_flatter=True)
    of_folds = " ".join(describe_training([summarised(), summarised(videos=78, score=flawed)]))
    assert "mean of 2 models. Each was trained on 78 to 80 videos" in of_folds
    assert ("scored 0.800 to 0.912" in of_folds, "may be optimistic" in of_folds) == (True, True)
    assert "learnt anything" not in of_folds
    for is_higher_better, baseline in ((True, 0.8), (False, 0.7)):
        poor = replace(flawed, is_higher_better=is_higher_better, baseline=baseline)
        assert "does not show that it has learnt anything" in describe_training([summarised(score=poor)])[3]
    damaged = replace(summarised(), training_summary={"videos": "many"})
    assert "does not say" in describe_training([damaged])[0]


@pytest.mark.slow
def test_a_model_file_on_its_own_tells_the_page_of_its_training(tmp_path):
    settings = "preset=tiny dataset.cases=12 dataset.frames=4 split.test=0.5 train.max_steps=1 evaluate.overlays=0"
    run = medvid.train("unet", "echo-phantom", settings.split(), out=tmp_path / "run")
    file = shutil.copy(run.model_file, tmp_path / "alone.safetensors")
    assert load_model(file).medvid.training_summary["scored_patients"] == len(run.splits["test"])
    (tmp_path / "clip.mkv").write_bytes(made.as_video())
    main(["predict", str(file), str(tmp_path / "clip.mkv"), "--single-file", "--out", str(tmp_path / "out")])
    html = (tmp_path / "out/predictions.html").read_text("utf-8")
    assert f"trained on {len(run.splits['train'])} synthetic videos" in html
    assert f"scored {run.record['results']['dice']:.3f} (Dice" in html
    assert "data:video/webm" in html
