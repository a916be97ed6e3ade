"""Find the classes in the labels and masks of every case (its `CaseContent`), so that splits can be balanced by them.

Reading masks is slow, so the processes of a distributed run share the work, and the results are cached on disk.
``data check`` must work without torch, so torch is imported only when a scan begins.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from medvid.cohort.contents import (
    CaseContent,
    MaskScanner,
    has_third_party_reader,
)
from medvid.cohort.file_cache import load_file_cache, store_file_cache
from medvid.faults import summarise_failures
from medvid.formatting import counted
from medvid.system.progress import Progress
from medvid.system.sharing import pause_gc
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output


@pause_gc()
def scan_contents(cases: Sequence[Case], outputs: Sequence[OutputSpec]) -> dict[str, CaseContent]:
    """Return the content of each case, by case id. In a distributed run, each process scans one shard of the masks."""
    from torch import distributed

    from medvid_core.runtime.processes import create_waiting_group, gather_results

    if find_mask_output(outputs) is None:
        return dict(zip([case.case_id for case in cases], CaseContent.scan_cases(cases, outputs), strict=True))
    is_distributed = distributed.is_available() and distributed.is_initialized()
    num_processes = distributed.get_world_size() if is_distributed else 1
    rank = distributed.get_rank() if num_processes > 1 else 0
    group = create_waiting_group(num_processes)
    shard = cases[rank::num_processes]
    scanner = MaskScanner(shard, outputs)
    with Progress(enabled=rank == 0) as progress:
        tracked_cases: Iterable[Case] = shard
        if scanner.unread_cases:  # cached contents need no progress bar
            progress.say(f"looking  at the masks of {counted(len(cases), 'case')}", "once")
            tracked_cases = progress.track(shard, "masks")
        contents = {case.case_id: content for case, content in zip(tracked_cases, scanner.scan(), strict=True)}
    if num_processes > 1:
        contents = gather_results(contents, num_processes, group)
        CaseContent.add_to_cache(contents.values())
    return contents


def scan_contents_cached(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], root: str | None
) -> dict[str, CaseContent]:
    """Call `scan_contents` with a cache on disk, so that unchanged masks are not read again by later commands."""
    mask_source_by_reader = {
        case.streams["mask"].reader: case.streams["mask"] for case in cases if "mask" in case.streams
    }
    # The author of a third-party reader may correct it between two commands.
    reader_may_change = any(map(has_third_party_reader, mask_source_by_reader.values()))
    if not root or find_mask_output(outputs) is None or reader_may_change:
        return scan_contents(cases, outputs)
    cached = load_file_cache(root, "masks", CaseContent)
    CaseContent.add_to_cache(cached.values())
    contents = scan_contents(cases, outputs)
    # Cache only what the masks tell. ``classes`` also depends on the labels, so each scan computes it again.
    undamaged_contents = {
        content.key: replace(content, classes=frozenset())
        for content in contents.values()
        if content.key and not content.problem
    }
    if undamaged_contents.keys() - cached.keys():
        store_file_cache(root, "masks", undamaged_contents)
    return contents


def find_damaged_masks(contents: Mapping[str, CaseContent]) -> dict[str, str]:
    """Return why the masks of some cases cannot be used, by id.

    Raises:
        DataError: no case with usable masks is left.
    """
    problems = {case_id: content.problem for case_id, content in contents.items() if content.problem}
    if problems and not any(content.annotated for content in contents.values()):
        raise DataError(f"The masks of all {len(problems)} cases cannot be used: {summarise_failures(problems)}.")
    return problems
