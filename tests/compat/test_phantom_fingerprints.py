"""A run stores a hash of its phantom's parameters and their names. After a rename it could no longer be resumed."""

import json

import pytest

from medvid import open_dataset
from medvid.system.hashes import hash_value, to_canonical_json

# Only the names are compared: the last bit of a sampled value may depend on the machine.
HASHES_OF_NAMES = {
    "echo-phantom": "f8e146d76d40",
    "gait-phantom": "28f498c9f890",
    "motion-phantom": "a216c32aa953",
    "segment-phantom": "199ce365e155",
}


def list_names(value):
    if isinstance(value, dict):
        return {*value, *list_names(list(value.values()))}
    if isinstance(value, list):
        return {name for item in value for name in list_names(item)}
    return set()


@pytest.mark.parametrize("phantom", HASHES_OF_NAMES)
def test_the_parameters_of_a_phantom_keep_their_names(phantom):
    streams = [list(case.streams.values()) for case in open_dataset(phantom).cases]
    names = sorted(list_names(json.loads(to_canonical_json(streams))))
    assert hash_value(names)[:12] == HASHES_OF_NAMES[phantom], names
