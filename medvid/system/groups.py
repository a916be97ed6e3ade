"""Shut down the ``torch.distributed`` process groups of a run."""

from torch import distributed

from medvid_core.runtime.processes import HOST_GROUPS, get_host_group


def destroy_process_groups(have_all_finished: bool = False) -> None:
    """Destroy the process groups; gloo's threads, if left running, abort the interpreter at exit.

    Destroying an NCCL group blocks until all processes do so, so that happens only if all are known to have finished.
    Otherwise only the gloo group that accompanies it (`get_host_group`) is destroyed.
    """
    if distributed.is_available() and distributed.is_initialized():
        if have_all_finished or distributed.get_backend() != "nccl":
            distributed.destroy_process_group()
        elif distributed.group.WORLD in HOST_GROUPS:
            distributed.destroy_process_group(get_host_group())
    HOST_GROUPS.clear()
