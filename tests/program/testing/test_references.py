"""The conformance kit finds every reference of a spec, so that it notices a mistyped one."""

from dataclasses import replace

import pytest

from medvid.testing.subject import iterate_references
from medvid_core import DatasetSpec, ModelSpec
from medvid_core.plugins import registry


@pytest.mark.parametrize(("kind", "name", "field"), [(ModelSpec, "unet", "streams"), (DatasetSpec, "camus", "origin")])
def test_an_optional_reference_is_listed_and_the_name_is_not(kind, name, field):
    found = dict(iterate_references(replace(registry().get(kind, name), **{field: "mistyped"})))
    assert found[field] == "mistyped"
    assert "name" not in found
