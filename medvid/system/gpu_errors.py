"""Say what an error of a GPU means, and what to do about it. Imports no torch."""

from medvid_core.errors import NO_ENGINE, is_out_of_memory

FREE_MEMORY = "Close other programs that use it, or add --device cpu."

_MEND_CUDNN = (
    "remove other installations of CUDA and cuDNN from LD_LIBRARY_PATH (on Windows, PATH), or install PyTorch again"
)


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
    finds_no_engine = NO_ENGINE in str(error)
    if is_out_of_memory(error):
        other_cause = f" It says the same if cuDNN is broken. If the GPU has room, {_MEND_CUDNN}."
        return f"The GPU's memory is full{occasion}. {remedy} {quotation}{other_cause if finds_no_engine else ''}"
    if finds_no_engine:
        return (
            "cuDNN does not work: even the smallest convolution fails. That happens if two of its versions are mixed, "
            f"so {_MEND_CUDNN}. Until then, add --device cpu. {quotation}"
        )
    return ""
