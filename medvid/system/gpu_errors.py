"""Recognise out-of-memory and cuDNN errors, and suggest remedies. Imports torch only when such an error occurs."""

from medvid_core.caller import spell_argument

_NO_ENGINE_MESSAGE = "unable to find an engine"
"""PyTorch's error for a convolution if no cuDNN workspace fits into memory, but also if cuDNN is broken."""


_FIX_CUDNN_ADVICE = (
    "remove other installations of CUDA and cuDNN from LD_LIBRARY_PATH (on Windows, PATH), or install PyTorch again"
)


def is_out_of_memory(error: BaseException) -> bool:
    """Whether a GPU's memory is full. Apple's GPU, cuBLAS and cuDNN report that with a plain RuntimeError.

    Apple's allocator calls the size of a single tensor invalid if it exceeds the largest buffer.
    """
    text = f"{type(error).__name__}: {error}"
    phrases = ("OutOfMemoryError", "out of memory", "_ALLOC_FAILED", "ALLOCATION_FAILED", "Invalid buffer size")
    return any(phrase in text for phrase in phrases) or (_NO_ENGINE_MESSAGE in text and not _is_cudnn_broken())


def _is_cudnn_broken() -> bool:
    """Return whether even a tiny convolution fails, although 512 MiB are free for loading cuDNN's kernels."""
    import torch

    device = "cuda" if torch.cuda.is_initialized() else "cpu"  # type: ignore[no-untyped-call]
    try:
        with torch.no_grad():
            torch.nn.Conv2d(8, 8, 3, device="meta").to_empty(device=device)(torch.zeros(1, 8, 8, 8, device=device))
    except RuntimeError as error:
        return _NO_ENGINE_MESSAGE in str(error) and (device == "cpu" or torch.cuda.mem_get_info()[0] > 2**29)
    return False


def suggest_freeing_memory() -> str:
    """Return the general advice for a GPU whose memory is full."""
    return f"Close other programs that use it, or add {spell_argument('device', 'cpu')}."


def explain_gpu_error(error: BaseException, occasion: str = "", remedy: str = "") -> str:
    """Return advice for an out-of-memory or cuDNN error, quoting PyTorch's message; empty for any other error.

    Args:
        error: any error.
        occasion: continues "The GPU's memory is full", such as " at step 3".
        remedy: sentences that say what to do about a lack of memory; empty for the general advice.
    """
    if not isinstance(error, RuntimeError):
        return ""
    first_line = str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__
    quotation = f"PyTorch said: {first_line}."
    finds_no_engine = _NO_ENGINE_MESSAGE in str(error)
    if is_out_of_memory(error):
        remedy = remedy or suggest_freeing_memory()
        other_cause = f" It says the same if cuDNN is broken. If the GPU has room, {_FIX_CUDNN_ADVICE}."
        return f"The GPU's memory is full{occasion}. {remedy} {quotation}{other_cause if finds_no_engine else ''}"
    if finds_no_engine:
        return (
            "cuDNN does not work: even the smallest convolution fails. That happens if two of its versions are mixed, "
            f"so {_FIX_CUDNN_ADVICE}. Until then, add {spell_argument('device', 'cpu')}. {quotation}"
        )
    return ""
