"""The items of CLAIM 2024 and TRIPOD+AI, in our own words: their texts are not ours to copy.

The columns are: the key in ``study.yaml``, the topic, the item's number in CLAIM and in TRIPOD+AI, and the keys of
`facts.DESCRIBERS` that fill it in. The rows were not compared with the published checklists: see
docs/how-to/evaluate.md.
"""

from dataclasses import dataclass

from medvid.system.file_names import natural_key

TITLES = {"claim": "CLAIM 2024 (doi 10.1148/ryai.240300)", "tripod": "TRIPOD+AI (doi 10.1136/bmj-2023-078378)"}

_ROWS = """
title               | Title that names the method                      | 1  | 1   |
abstract            | Abstract                                         | 2  | 2   |
background          | The clinical problem, and earlier work           | 3  | 3a  |
intended_use        | What the model is for, and for whom              | 6  | 3b  |
inequalities        | Groups known to be worse served                  |    | 3c  |
aims                | What the study set out to show                   | 4  | 4   |
design              | Data gathered for the study, or before it        | 5  |     |
sources             | Where the data come from                         | 7  | 5a  | sources
dates               | When the data were recorded                      |    | 5b  |
setting             | Sites and kind of care                           |    | 6a  |
eligibility         | Which patients could take part                   |    | 6b  |
exclusions          | Which data were included and excluded            | 8  |     | files skipped
treatment           | How patients were treated                        |    | 6c  |
preprocessing       | How videos were prepared                         | 9  | 7   | preprocessing
subsets             | Which parts of the data were used                | 10 |     | subsets
deidentification    | How identities were removed                      | 11 |     |
missing_data        | What was done about gaps                         | 12 | 11  | missing skipped
acquisition         | How the videos were recorded                     | 13 | 9b  |
ground_truth        | How the ground truth is defined                  | 14 | 8a  |
ground_truth_reason | Why this ground truth                            | 15 |     |
annotators          | Who labelled the data                            | 16 | 8b  |
test_annotation     | How the test cases were labelled                 | 17 |     |
blinding            | What was hidden from those who labelled          |    | 8c  |
agreement           | How far repeated labels agree                    | 18 |     |
inputs              | Why these inputs                                 |    | 9a  |
operators           | Who recorded or judged the inputs                |    | 9c  |
split               | How the data were divided                        | 19 | 12a | split counts
disjoint            | At which level the splits are disjoint           | 20 |     | disjoint
sample_size         | Why this many cases                              | 21 | 10  |
scaling             | How inputs enter the model                       |    | 12b | preprocessing
model               | The model                                        | 22 | 22  | model pooling
software            | Software and hardware                            | 23 |     | software
initial_weights     | Where training started                           | 24 |     | initial_weights
training            | How the model was trained                        | 25 |     | training
selection           | Which weights were kept                          | 26 |     | selection
development         | How the model was built and chosen               |    | 12c | initial_weights training selection
ensemble            | Whether models were combined                     | 27 |     | ensemble
sites               | How sites were compared                          |    | 12d | site_method
metrics             | What was measured                                | 28 | 12e | metrics
uncertainty         | How uncertainty was estimated                    | 29 |     | uncertainty
updating            | Adjustments after training                       |    | 12f | calibration
inference           | How a prediction is computed                     |    | 12g | windows pooling calibration
imbalance           | What was done about rare classes                 |    | 13  | imbalance
fairness            | What was done to treat groups alike              |    | 14  |
outputs             | What the model predicts, and its thresholds      |    | 15  | outputs thresholds
differences         | How other data differ from the training data     |    | 16  | mapping
robustness          | Results under changed conditions                 | 30 |     | subgroups other_results
explanations        | How predictions were explained                   | 31 |     |
internal_test       | Test on held-out cases of the same data          | 32 |     | internal_test
external_test       | Test on other data                               | 33 |     | other_results mapping
ethics              | Approval and consent                             |    | 17  |
registration        | Where the study is registered                    | 34 | 18d |
flow                | How many went in, and how many dropped out       | 35 | 20a | files skipped counts
characteristics     | Who the patients were                            | 36 | 20b | characteristics
populations         | Patients of the other data, beside the run's own |    | 20c | populations
numbers             | How many cases each analysis had                 |    | 21  | counts
results             | Results with intervals                           | 37 | 23a | all_results
diagnostic_accuracy | Sensitivity and specificity with intervals       | 38 |     | operating_points
site_results        | Results by site                                  |    | 23b | site_results
updating_results    | What the adjustments changed                     |    | 24  | calibration_results
failures            | Where the model fails                            | 39 |     | failures
limitations         | Limits of the study                              | 40 | 26  |
interpretation      | What the results mean for care                   | 41 | 25  |
poor_inputs         | What to do with poor videos in practice          |    | 27a |
users               | What users must know and do                      |    | 27b |
next_steps          | What should be studied next                      |    | 27c |
protocol            | Where the protocol is                            | 42 | 18c |
data_sharing        | How to get the data                              |    | 18e |
availability        | How to get code, model and other material        | 43 | 18f |
funding             | Who paid, and what say they had                  | 44 | 18a |
conflicts           | The authors' competing interests                 |    | 18b |
involvement         | How patients and the public had a say            |    | 19  |
"""


@dataclass(frozen=True)
class Item:
    """One checklist item. ``numbers`` has its number in each checklist, which is empty if that lacks the item."""

    key: str
    topic: str
    numbers: dict[str, str]
    facts: list[str]


def _parse_item(row: str) -> Item:
    key, topic, *numbers, facts = (cell.strip() for cell in row.split("|"))
    return Item(key, topic, dict(zip(TITLES, numbers, strict=True)), facts.split())


ITEMS = tuple(map(_parse_item, _ROWS.strip().splitlines()))


def list_items(checklist: str) -> list[Item]:
    """Return the items of a checklist (a key of `TITLES`), in the checklist's order."""
    items = [item for item in ITEMS if item.numbers[checklist]]
    return sorted(items, key=lambda item: natural_key(item.numbers[checklist]))
