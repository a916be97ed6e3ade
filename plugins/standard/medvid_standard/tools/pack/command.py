"""Pack a data set into tar shards, in a folder or an object store; --data then reads them like the original.

Frames are stored without loss. A stopped command goes on if it is repeated. Under torchrun, the processes share the
work. Exit code 1: some cases cannot be used; they are named, and all others are packed.
"""

import argparse
import sys


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``data pack``."""
    parser.add_argument("data", metavar="NAME|PATH", help="a data set by name, or a folder or file of your own")
    parser.add_argument("--out", metavar="DIR|URL", required=True, help="where to write, such as s3://bucket/echo")
    parser.add_argument("--cases-per-shard", metavar="N", type=int, default=100, help="default: 100")
    parser.add_argument("settings", metavar="key=value", nargs="*", help="dataset=NAME, dataset.KEY=VALUE")


def run(arguments: argparse.Namespace) -> None:
    """Carry out ``data pack``."""
    from medvid.settings.datasets import require_dataset_overrides
    from medvid_core.errors import ConfigError
    from medvid_standard.tools.pack.pack import pack

    require_dataset_overrides(arguments.settings)
    if arguments.cases_per_shard < 1:
        raise ConfigError(f"--cases-per-shard {arguments.cases_per_shard} cannot be used: it must be at least 1.")
    if pack(arguments.data, arguments.settings, arguments.out, arguments.cases_per_shard):
        sys.exit(1)
