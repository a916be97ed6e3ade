"""Check the scan backends of this machine: which are here, whether they compute what they should, and how fast.

Every backend present is compared with the definition in float64, forward and backward. With --benchmark, the scan and a
training step of each system are measured too. Ends with exit code 1 if anything disagrees or fails.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from medvid_scan.backends import Backend
    from medvid_scan.doctor_benchmark import Benchmark


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``doctor``."""
    from medvid import add_device

    parser.add_argument("--json", action="store_true", help="as JSON")
    parser.add_argument(
        "--benchmark", action="store_true", help="also measure the scan and a training step of the four main models"
    )
    parser.add_argument("--models", nargs="+", default=[], metavar="NAME", help="measure these models instead")
    parser.add_argument("--preset", choices=("tiny", "small", "full"), help="default: full on a GPU, small on a CPU")
    parser.add_argument("--out", type=Path, metavar="FILE", help="the page to write; default: medvid-benchmark.md")
    add_device(parser)


def run(arguments: argparse.Namespace) -> None:
    """Run ``doctor``."""
    benchmark = _create_benchmark(arguments)
    results = check_backends()
    if not arguments.json:
        print_results(results)
    if benchmark is not None:
        benchmark.run(results)
        results |= {"ok": results["ok"] and benchmark.ok, "benchmark": benchmark.describe()}
        if not arguments.json:
            print(f"\n{benchmark.format_page(results)}")
        print(f"wrote {benchmark.out}; it names no host, user or path, so you can send it in", file=sys.stderr)
    if arguments.json:
        print(json.dumps(results, indent=2))
    if not results["ok"]:
        sys.exit(1)


def _create_benchmark(arguments: argparse.Namespace) -> Benchmark | None:
    """Return the requested benchmark, or None. Its options are checked before anything is measured."""
    from medvid_core import ConfigError

    options = {name: getattr(arguments, name, None) for name in ("models", "preset", "out", "medvid_device")}
    if getattr(arguments, "benchmark", False):
        from medvid_scan.doctor_benchmark import Benchmark

        return Benchmark(arguments.models, arguments.preset, arguments.out)
    if unused := [name.removeprefix("medvid_") for name, value in options.items() if value]:
        raise ConfigError(f"The checks cover every device, and no model. Add --benchmark, or leave out --{unused[0]}.")
    return None


def check_backends() -> dict[str, Any]:
    """Check every backend on every device, report progress, and return all findings as plain data."""
    import torch

    from medvid.system.nvidia import explain_unusable_gpu
    from medvid_scan import doctor
    from medvid_scan.backends import BACKENDS, choose_backend, explain_unavailability

    checks: dict[str, list[dict[str, Any]]] = {name: [] for name in BACKENDS}
    for name, device in doctor.list_backend_device_pairs():
        print(f"checking {name} on {device}", file=sys.stderr)
        checks[name].append(doctor.check_backend(name, device))
    backend_results = []
    for name, backend in BACKENDS.items():
        unavailability = explain_unavailability(name)
        backend_results.append(
            {
                "name": name,
                "summary": backend.summary,
                "present": unavailability is None,
                "absence": unavailability,
                "install": None if backend.is_installed else _get_install_command(backend),
                "checks": checks[name],
            }
        )
    choices = {device: choose_backend("auto", device) for device in doctor.describe_devices()}
    return {
        "ok": all(check["ok"] for backend_checks in checks.values() for check in backend_checks),
        "versions": doctor.get_versions(),
        "threads": torch.get_num_threads(),
        "devices": [
            {"device": device, "name": name, "auto": {"backend": choice.name, "reason": choice.reason}}
            for (device, name), choice in zip(doctor.describe_devices().items(), choices.values(), strict=True)
        ],
        "unusable_card": explain_unusable_gpu() or None,
        "backends": backend_results,
    }


def _get_install_command(backend: Backend) -> str:
    """Return the command that installs a backend into this environment."""
    from medvid.system.packages import install_command

    return backend.install_here if backend.installer else install_command(backend.module)


def print_results(results: dict[str, Any]) -> None:
    """Print what `check_backends` returned: a table, and below it everything too long for a table."""
    from rich.console import Console

    console = Console(soft_wrap=True, highlight=False, markup=False, emoji=False)
    versions = ", ".join(f"{name} {version}" for name, version in results["versions"].items())
    console.print(f"{versions}; {results['threads']} threads")
    for device in results["devices"]:
        console.print(f"{device['device']:<8} {device['name']}")
    if results.get("unusable_card"):
        console.print(f"warning  {results['unusable_card']}")
    console.print()
    console.print(_build_table(results["backends"]))
    console.print("errors are relative: the worst of all outputs and gradients")
    console.print("speed is for forward and backward together; it is unreliable while the machine is busy\n")
    for backend in results["backends"]:
        if not backend["present"]:
            console.print(f"absent   {backend['name']}: {backend['absence']}")
        if backend["install"]:
            console.print(f"install  {backend['name']}: {backend['install']}")
    for device in results["devices"]:
        console.print(f"auto     {device['device']}: {device['auto']['backend']}, {device['auto']['reason']}")
    for backend in results["backends"]:
        for check in backend["checks"]:
            if check["problem"]:
                console.print(f"wrong    {backend['name']} on {check['device']}: {check['problem']}")


def _build_table(backends: list[dict[str, Any]]) -> Any:
    """Return a table with a row for every backend and device."""
    from rich import box
    from rich.table import Table

    from medvid_scan import doctor

    limits = {str(dtype).removeprefix("torch."): limit for dtype, limit in doctor.ERROR_LIMITS.items()}
    table = Table(box=box.SIMPLE)
    for column in ("backend", "device", "result"):
        table.add_column(column, no_wrap=True)
    for dtype, limit in limits.items():
        table.add_column(f"{dtype}\n≤ {limit:.0e}", no_wrap=True, justify="right")
    table.add_column("speed\n/ torch", no_wrap=True, justify="right")
    for backend in backends:
        if not backend["present"]:
            table.add_row(backend["name"], "", "absent")
        for check in backend["checks"]:
            errors = [_format_error(check["errors"].get(dtype)) for dtype in limits]
            speed = check["speed_relative_to_torch"]
            result = "agrees" if check["ok"] else "WRONG"
            table.add_row(backend["name"], check["device"], result, *errors, "" if speed is None else f"{speed:.2g} ×")
    return table


def _format_error(error: dict[str, Any] | None) -> str:
    if error is None:
        return ""
    return "not finite" if error["worst"] is None else f"{error['worst']:.1e}"
