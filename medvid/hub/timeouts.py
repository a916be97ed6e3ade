"""Keep the timeouts of the Hugging Face Hub's client within what the operating system accepts."""

from huggingface_hub import constants

MAX_TIMEOUT_S = 7 * 24 * 3600
"""Systems count milliseconds in 32 bits, which overflow after 24 days."""


def limit_timeouts() -> None:
    """Shorten a timeout that was set to years to mean "never". With httpcore2 2.19, it makes every connection fail."""
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, MAX_TIMEOUT_S)
    constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, MAX_TIMEOUT_S)
