"""The decoder of whole recordings, on features that are drawn around one point for each class."""

import itertools

import pytest
import torch

from medvid.fitting.decoder import AnalysedRecording, fit_decoder
from medvid.fitting.decoder_trials import Trial, compute_patient_jaccard
from medvid.fitting.layers.decoding.chain import MarkovChain, list_segments
from medvid.fitting.layers.decoding.decoder import Blend
from medvid.prediction.capabilities import LIVE_SUFFIX, SINGLE_FRAMES_SUFFIX
from medvid_core.specs import OutputSpec
from medvid_standard.layers import Decoders, MambaStack

CLASSES, WIDTH = 5, 12
PHASE = OutputSpec(name="phase", task="frame_classification", classes=tuple("abcde"))
USUAL = (0, 1, 2, 3, 4)


def record(order, seed, looks=USUAL, length=30, **more):
    """Return a recording whose single frames are often mistaken. Class k looks like ``looks[k]``."""
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(length, 2 * length, (len(order),), generator=generator)
    labels = torch.tensor(order).repeat_interleave(lengths)
    features = 2 * torch.eye(WIDTH)[torch.tensor(looks)[labels]] + torch.randn(len(labels), WIDTH, generator=generator)
    features += 0.2 * torch.randn(WIDTH, generator=generator)
    return AnalysedRecording(f"patient{seed}", labels, torch.zeros(len(labels), CLASSES), features, **more)


def fit(recordings, **how):
    torch.manual_seed(0)
    decoders = Decoders([PHASE], WIDTH, network_sees_time=False, build_stack=MambaStack).eval()
    return decoders, fit_decoder(decoders.each[0], recordings, **{"has_network": False, "steps": 0, **how})


def answer(decoders, recording, piece=10_000):
    state, steps = decoders.initial_state(1), []
    for logits, features in zip(recording.logits.split(piece), recording.features.split(piece), strict=True):
        found, state = decoders.step({"phase": logits[None]}, features[None], state)
        steps.append(found | {"phase": found["phase"].softmax(2)})
    return decoders.revise_answers({name: torch.cat([each[name][0] for each in steps]) for name in steps[0]})


def accuracy(probabilities, recording):
    return float((probabilities.argmax(1) == recording.labels).float().mean())


@pytest.fixture(scope="module")
def usual():
    return fit([record(USUAL, seed) for seed in range(4)])[0]


@pytest.mark.parametrize(
    "order",
    [USUAL, (0, 1, 3, 4), (0, 1, 2, 1, 2, 3, 4), USUAL * 3, (2, 3, 4), (0, 1), (3,)],
    ids=["usual", "skipped", "repeated", "cycle", "begins in the middle", "ends early", "one phase"],
)
def test_an_order_is_found_whether_or_not_training_showed_it(usual, order):
    for seed in range(10, 13):
        found = answer(usual, recording := record(order, seed))
        inner = found["phase"].argmax(1)[4:-4]  # at either end, a few misleading frames have none to outvote them
        assert list_segments(inner)[0] == list(order)
        assert accuracy(found["phase"], recording) > 0.93 > accuracy(found["phase" + SINGLE_FRAMES_SUFFIX], recording)
        assert accuracy(found["phase" + LIVE_SUFFIX], recording) > 0.75


def test_the_live_answer_recovers_from_frames_that_look_like_the_last_phase(usual):
    recording = record(USUAL, 20, length=100)
    recording.features[20:45] = record((4,), 21).features[:25]
    live = answer(usual, recording)["phase" + LIVE_SUFFIX].argmax(1)
    assert live[44] == 4
    assert (live[75:100] == 0).all()


def test_a_stream_in_pieces_equals_the_whole_and_never_looks_ahead():
    decoders, _ = fit([record(USUAL, seed) for seed in range(2)])
    decoders.each[0].set_blend(Blend(probe=1, relative=1, memory=0.5, strength=0.7))
    recording = record((1, 2, 3), 30, length=10)
    whole = answer(decoders, recording)
    for piece in (1, 7):
        torch.testing.assert_close(answer(decoders, recording, piece), whole, atol=1e-4, rtol=0)
    real = torch.ones(1, len(recording.labels), dtype=torch.bool)
    at_once = decoders({"phase": recording.logits[None]}, recording.features[None], real)["phase"][0].softmax(1)
    torch.testing.assert_close(at_once, whole["phase"], atol=1e-4, rtol=0)


def test_the_chain_equals_the_sum_over_all_paths():
    chain, evidence = MarkovChain(2), torch.randn(4, 2, generator=torch.Generator().manual_seed(0))
    chain.fit([torch.tensor([0, 0, 0, 1, 1, 1, 1]), torch.tensor([0, 0, -1, 0, 1, 1, 0, 0])])
    expected, end = torch.zeros(4, 2), 0.9 * chain.last + 0.05
    for path in map(torch.tensor, itertools.product(range(4), repeat=4)):
        prior = chain.begin(1)[0, path[0]] * chain.transitions[path[:-1], path[1:]].prod() * end[path[-1]]
        expected[range(4), path // 2] += prior * evidence.softmax(1)[range(4), path // 2].prod()
    torch.testing.assert_close(chain.smooth(evidence[None])[0].exp(), expected / expected.sum(1, keepdim=True))


def test_without_evidence_a_phase_lasts_as_long_as_in_training():
    chain = MarkovChain(2)
    chain.fit([torch.tensor([0] * 40 + [1] * 4000)])
    logits = chain.filter(torch.zeros(1, 400, 2), chain.begin(1, anywhere=0))[0]
    assert float(logits[0, :, 0].exp().sum()) == pytest.approx(30, abs=1)  # half of all starts lie in mid-phase


def test_until_it_is_fitted_the_network_answers_alone():
    logits = torch.randn(2, 6, CLASSES)
    found = Decoders([PHASE], WIDTH, True, MambaStack)(
        {"phase": logits}, torch.randn(2, 6, WIDTH), torch.ones(2, 6).bool()
    )
    torch.testing.assert_close(found["phase"], logits.log_softmax(2))


def test_a_network_is_trusted_as_far_as_it_is_right_on_validation_patients():
    for is_right in (True, False):
        recordings = [record(USUAL, seed, is_validation=seed > 1) for seed in range(4)]
        for each in recordings:
            shown = each.labels if is_right or not each.is_validation else (each.labels + 1) % CLASSES
            each.logits[range(len(shown)), shown] = 5.0
        factor = Blend(*fit(recordings, has_network=True)[0].each[0].blend.tolist()).network
        assert factor > 1 if is_right else factor < 0.05


def test_one_patient_with_sampled_labels_and_a_missing_class_is_enough():
    recording = record((0, 1, 3), 0, length=90)
    recording.labels[torch.arange(len(recording.labels)) % 3 > 0] = -1
    decoders, said = fit([recording], steps=5)
    assert "two held-out patients" in said
    assert accuracy(answer(decoders, new := record((0, 1, 3), 1, length=90))["phase"], new) > 0.95


@pytest.mark.slow
def test_mamba_is_kept_where_the_class_depends_on_what_happened_long_before():
    orders, looks = [(0, 2, 3), (1, 2, 4)], (0, 1, 2, 3, 3)  # only the first phase tells the last two apart
    training = [record(orders[seed // 2 % 2], seed, looks, length=15) for seed in range(12)]
    (with_mamba, said), (without, _) = fit(training, steps=150), fit(training)
    new = [record(orders[seed % 2], seed, looks, length=15) for seed in range(20, 40)]
    scores = [sum(accuracy(answer(each, one)["phase"], one) for one in new) / 20 for each in (with_mamba, without)]
    assert "Mamba over the whole recording counts" in said
    assert scores[0] > max(0.94, scores[1])


def test_validation_patients_who_lack_a_class_judge_nothing():
    recordings = [record(USUAL, 0), *(record((0, 1), seed, is_validation=True) for seed in (1, 2))]
    decoders, said = fit(recordings, has_network=True, steps=5)
    assert "No such patients have weighed the network" in said
    assert decoders.each[0].blend[:4].tolist() == [0.5, 1, 1, 0]


def test_mamba_forgets_what_an_earlier_run_has_taught_it():
    recording = record(USUAL, 0)
    memory = Decoders([PHASE], WIDTH, False, MambaStack).each[0].memory
    weights = []
    for _ in range(2):
        memory.fit([recording.features[:, :CLASSES]], [recording.labels], steps=1, seed=0)
        weights.append(memory.leave.weight.clone())
    assert torch.equal(*weights)


def test_a_rare_class_is_not_given_up_for_the_sake_of_accuracy():
    recordings = [record((0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0), seed, length=8) for seed in range(4)]
    decoder = fit(recordings)[0].each[0]
    decoder.plain.bias[0] += 100
    assert compute_patient_jaccard(Blend(network=0, probe=1), [Trial(each, decoder) for each in recordings]).max() < 0.5


def test_mamba_does_not_learn_from_the_patients_whose_score_is_reported():
    recordings = [record(USUAL, seed, is_validation=seed > 1) for seed in range(4)]
    assert "on 2 held-out patients" in fit(recordings, steps=1, reports_validation=True)[1]
    assert "stand in for a test" in fit(recordings, has_network=True, steps=1, reports_validation=True)[1]
