"""Tell the errors of a GPU apart, and say what to do about them. Imports no torch until there is such an error."""

_NO_ENGINE = "unable to find an engine"
"""What PyTorch says of a convolution if no workspace of cuDNN fits into the memory, but also if cuDNN is broken."""

FREE_MEMORY = "Close other programs that use it, or add --device cpu."

_MEND_CUDNN = (
    "remove other installations of CUDA and cuDNN from LD_LIBRARY_PATH (on Windows, PATH), or install PyTorch again"
)


def is_out_of_memory(error: BaseException) -> bool:
    """Whether a GPU's memory is full. Apple's GPU, cuBLAS and cuDNN report that with a plain RuntimeError.

    Apple's allocator calls the size of a single tensor invalid if it exceeds the largest buffer.
    """
    text = f"{type(error).__name__}: {error}"
    phrases = ("OutOfMemoryError", "out of memory", "_ALLOC_FAILED", "ALLOCATION_FAILED", "Invalid buffer size")
    return any(phrase in text for phrase in phrases) or (_NO_ENGINE in text and not _is_cudnn_broken())


def _is_cudnn_broken() -> bool:
    """Whether even a tiny convolution finds no engine, although the card has room to load cuDNN's kernels."""
    import torch

    device = "cuda" if torch.cuda.is_initialized() else "cpu"  # type: ignore[no-untyped-call]
    try:
        with torch.no_grad():
            torch.nn.Conv2d(8, 8, 3, device="meta").to_empty(device=device)(torch.zeros(1, 8, 8, 8, device=device))
    except RuntimeError as error:
        return _NO_ENGINE in str(error) and (device == "cpu" or torch.cuda.mem_get_info()[0] > 2**29)
    return False


def explain_gpu_error(error: BaseException, occasion: str = "", remedy: str = FREE_MEMORY) -> str:
    """Return sentences about a full GPU or a broken cuDNN, with PyTorch's own words; nothing for any other error.

    Args:
        error: any error.
        occasion: continues "The GPU's memory is full", such as " at step 3".
        remedy: sentences that say what to do about a lack of memory.
    """
    if not isinstance(error, RuntimeError):
        return ""
    first_line = str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__
    quotation = f"PyTorch said: {first_line}."
    finds_no_engine = _NO_ENGINE in str(error)
    if is_out_of_memory(error):
        other_cause = f" It says the same if cuDNN is broken. If the GPU has room, {_MEND_CUDNN}."
        return f"The GPU's memory is full{occasion}. {remedy} {quotation}{other_cause if finds_no_engine else ''}"
    if finds_no_engine:
        return (
            "cuDNN does not work: even the smallest convolution fails. That happens if two of its versions are mixed, "
            f"so {_MEND_CUDNN}. Until then, add --device cpu. {quotation}"
        )
    return ""
