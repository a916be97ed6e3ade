"""Parity tests: compare a reimplementation with stored outputs of the original code (golden fixtures).

A *fixture* is a file of numbers in ``tests/golden`` of a repository; those too large for it lie in ``shared/golden``
beside it. A *row* (`ParityResult`) says how far one of our values is from the fixture's. `compare` and `relative` each
make one.

A script ``golden.py`` beside the tests has a function for each fixture that yields its rows, and prints their table::

    read = partial(read_tensors, __file__, "my_model")  # read("encoder")["out.y"]

    def encoder_rows():
        yield compare("output", run_my_encoder(), read("encoder")["out.y"], atol=1e-5)

    FIXTURES = {"encoder": encoder_rows, "decoder": decoder_rows}

    if __name__ == "__main__":
        print_table("Mine against the original", "Fixtures were computed by …", FIXTURES)

The test file asserts that all rows hold. A test is skipped if its fixture is absent::

    golden = load_module(Path(__file__).with_name("golden.py"))

    @pytest.mark.parametrize("fixture", golden.FIXTURES)
    def test_fixture(fixture):
        assert [row for row in rows_of(golden.FIXTURES, fixture) if not row.holds] == []
"""

import importlib.util
import lzma
import platform
import sys
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import SkipTest

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor

from medvid_core.errors import DataError
from medvid_core.io.json import parse_json


@dataclass(frozen=True)
class ParityResult:
    """The result of comparing one value with the original's.

    Attributes:
        what: name of the value.
        error: its largest error; for `relative`, the norm of the error over that of the value.
        share: the largest ratio of error to tolerance; at most 1 passes. A tolerance of 0 allows no error at all.
    """

    what: str
    error: float
    share: float

    @property
    def holds(self) -> bool:
        """Whether all errors are within their tolerance."""
        return self.share <= 1


Fixtures = Mapping[str, Callable[[], Iterable[ParityResult]]]
"""Name of a fixture to the function that yields its rows."""


def compare(what: str, got: Any, wanted: Any, atol: float, rtol: float = 0.0) -> ParityResult:
    """Compare value by value: each may be off by ``atol + rtol · |wanted|``.

    Args:
        what: name of the value.
        got: a tensor, or numbers that make one.
        wanted: the original's, of the same shape.
        atol: absolute tolerance; 0, with an rtol of 0, means exactly equal.
        rtol: tolerance relative to the value wanted.

    Returns:
        The row. Values that are not finite are infinitely wrong.

    Raises:
        DataError: the shapes differ.
    """
    got, wanted = _to_matching_tensors(what, got, wanted)
    return _make_row(what, (got - wanted).abs(), atol + rtol * wanted.abs())


def relative(what: str, got: Any, wanted: Any, tolerance: float) -> ParityResult:
    """Compare as a whole, as `compare` does value by value: the error is ``‖got − wanted‖₂ / ‖wanted‖₂``.

    This is how gradients are compared. If `wanted` is zero, `got` must be zero, too.

    Raises:
        DataError: the shapes differ.
    """
    got, wanted = _to_matching_tensors(what, got, wanted)
    difference = (got - wanted).norm()
    error = difference / wanted.norm() if difference else difference
    return _make_row(what, error, torch.tensor(tolerance, dtype=torch.float64))


def _to_matching_tensors(name: str, *values: Any) -> tuple[Tensor, Tensor]:
    got, wanted = (torch.as_tensor(value, dtype=torch.float64, device="cpu").detach() for value in values)
    if got.shape != wanted.shape:
        raise DataError(f"{name} has the shape {list(got.shape)}, and the original's {list(wanted.shape)}.")
    return got, wanted


def _make_row(name: str, error: Tensor, tolerance: Tensor) -> ParityResult:
    error_ratio = torch.where(error == 0, error, error / tolerance)
    return ParityResult(what=name, error=_find_largest(error), share=_find_largest(error_ratio))


def _find_largest(values: Tensor) -> float:
    """Return the maximum, or 0 if there are no values. NaN counts as infinite, since a later ``max`` would lose it."""
    if not values.numel():
        return 0.0
    return values.nan_to_num(nan=torch.inf, posinf=torch.inf).max().item()


def rows_of(fixtures: Fixtures, name: str) -> list[ParityResult]:
    """Compute the rows of one fixture.

    Raises:
        DataError: it yields none.
    """
    rows = list(fixtures[name]())
    if not rows:
        raise DataError(f"The fixture {name!r} yields no row, so that nothing is compared. Give it one, or remove it.")
    return rows


def print_table(title: str, description: str, fixtures: Fixtures, *notes: str) -> None:
    """Print the worst row of each fixture as a Markdown table.

    Args:
        title: the heading.
        description: what the fixtures are, in a sentence.
        fixtures: the lines of the table.
        notes: paragraphs below it.

    Raises:
        DataError: a fixture yields no row.
    """
    print(f"# {title}\n\n{description}\n")
    print(f"torch {torch.__version__}, {platform.machine()}, CPU, threads: {torch.get_num_threads()}.\n")
    print("| fixture | values | largest error | largest share of its tolerance | where | all within |")
    print("| --- | --- | --- | --- | --- | --- |")
    for name in fixtures:
        try:
            rows = rows_of(fixtures, name)
        except SkipTest as skip:
            print(f"| {name} | | | | {skip} | not compared |")
            continue
        error = max(row.error for row in rows)
        worst = max(rows, key=lambda row: row.share)
        num_failed = sum(not row.holds for row in rows)
        verdict = f"**NO**, {num_failed} are not" if num_failed else "yes"
        print(f"| {name} | {len(rows)} | {error:.1e} | {worst.share:.3f} | {worst.what} | {verdict} |", flush=True)
    for note in notes:
        print(f"\n{note}")


def read_tensors(test: str | Path, folder: str, name: str) -> dict[str, Tensor]:
    """Read the fixture ``FOLDER/NAME.safetensors``, which may be compressed: ``.safetensors.xz``.

    Args:
        test: a file of the repository that has the folder ``tests/golden``, usually ``__file__``.
        folder: the folder in it, or else in ``shared/golden`` beside the repository.
        name: its name without suffix.

    Raises:
        SkipTest: it is in neither; pytest skips the test.
        DataError: it is damaged.
    """
    tensors: dict[str, Tensor] = _read_fixture(test, f"{folder}/{name}.safetensors", load)
    return tensors


def read_values(test: str | Path, folder: str, name: str) -> Any:
    """Read the fixture ``FOLDER/NAME.json``, as `read_tensors` does."""
    return _read_fixture(test, f"{folder}/{name}.json", parse_json)


def fixture_file(test: str | Path, name: str) -> Path:
    """Return the file ``FOLDER/NAME`` of a fixture, found as in `read_tensors`."""
    parents = Path(test).resolve().parents
    root = next((folder for folder in parents if (folder / "tests/golden").is_dir()), parents[0])
    repository_path = root / "tests/golden" / name
    compressed_path = repository_path.with_name(f"{repository_path.name}.xz")
    shared_path = root.parent / "shared/golden" / name
    for path in (compressed_path, repository_path, shared_path):
        if path.is_file():
            return path
    raise SkipTest(f"the fixture {name} is neither in tests/golden nor in ../shared/golden")


def _read_fixture(test: str | Path, name: str, parse: Callable[[bytes], Any]) -> Any:
    path = fixture_file(test, name)
    try:
        data = path.read_bytes()
        return parse(lzma.decompress(data) if path.suffix == ".xz" else data)
    except (OSError, ValueError, lzma.LZMAError, SafetensorError) as error:
        raise DataError(f"The fixture {path} cannot be read: {error}. Fetch or make it again.") from error


def stream(name: str, shape: tuple[int, ...], scale: float, offset: float = 0.0) -> Tensor:
    """Return pseudo-random numbers in ``offset ± scale`` that are identical on every platform and library version.

    The generator is SplitMix64, seeded with the CRC of the name.
    """
    z = zlib.crc32(name.encode()) + np.arange(1, int(np.prod(shape)) + 1, dtype=np.uint64) * 0x9E3779B97F4A7C15
    z = (z ^ (z >> 30)) * 0xBF58476D1CE4E5B9
    z = (z ^ (z >> 27)) * 0x94D049BB133111EB
    z ^= z >> 31
    values = (z >> 11).astype(np.float64) * 2.0**-52 - 1  # the upper 53 of the 64 bits, scaled to [-1, 1)
    return torch.from_numpy((values * scale + offset).astype(np.float32).reshape(shape))


def part(tensors: Mapping[str, Tensor], prefix: str) -> dict[str, Tensor]:
    """Return the tensors whose names begin with a prefix, under their names without it."""
    return {name.removeprefix(prefix): value for name, value in tensors.items() if name.startswith(prefix)}


def load_module(path: Path) -> ModuleType:
    """Import a file that belongs to no package, such as one beside a test file.

    Raises:
        DataError: there is no such Python file.
    """
    name = str(path.resolve())
    spec = importlib.util.spec_from_file_location(name, path) if path.is_file() else None
    if spec is None or spec.loader is None:
        raise DataError(f"{path} is no Python file that could be loaded.")
    module = sys.modules[name] = importlib.util.module_from_spec(spec)  # dataclasses look their module up
    spec.loader.exec_module(module)
    return module
