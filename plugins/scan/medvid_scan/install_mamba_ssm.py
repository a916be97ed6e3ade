"""``python -m medvid_scan.install_mamba_ssm`` compiles mamba-ssm for the installed PyTorch, and installs it.

pip alone fails: mamba-ssm compiles as C++17, and PyTorch's headers need C++20 from version 2.14 on.
"""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

VERSION = "2.3.2.post1"


def patch_setup(text: str) -> str:
    """Make mamba-ssm's ``setup.py`` compile as C++20, and for the GPUs of ``TORCH_CUDA_ARCH_LIST`` if that is set."""
    if os.environ.get("TORCH_CUDA_ARCH_LIST"):  # PyTorch ignores it as long as setup.py lists architectures
        text = re.sub(r'cc_flag\.append\("(-gencode|arch=.*)"\)', "pass", text)
    return text.replace("-std=c++17", "-std=c++20")


def run_module(*arguments: str) -> None:
    """Run a module with this Python, and stop if it fails."""
    variables = {
        "MAMBA_FORCE_BUILD": "TRUE",  # it would first look for a wheel on GitHub, and fail without internet
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),  # to find ninja
    }
    if subprocess.call([sys.executable, "-m", *arguments], env=os.environ | variables):
        sys.exit(f"mamba-ssm is not installed: {arguments[0]} failed, and its message is above.")


def main() -> None:
    """Download the source, patch it, and let pip build it."""
    from torch.utils.cpp_extension import CUDA_HOME
    from torch.version import cuda

    if sys.platform != "linux" or cuda is None:
        sys.exit("mamba-ssm needs Linux, and a PyTorch that was built for CUDA. The scan backend auto needs neither.")
    if CUDA_HOME is None:
        sys.exit(f"Compiling mamba-ssm needs nvcc. Install the CUDA Toolkit {cuda}, or set CUDA_HOME to its folder.")
    if importlib.util.find_spec("pip") is None:  # as in an environment that uv made
        run_module("ensurepip")
    run_module("pip", "install", "setuptools>=77", "wheel", "ninja")
    with tempfile.TemporaryDirectory() as folder:
        run_module("pip", "download", "--no-deps", "--no-build-isolation", "--dest", folder, f"mamba-ssm=={VERSION}")
        source = Path(folder, f"mamba_ssm-{VERSION}")
        shutil.unpack_archive(f"{source}.tar.gz", folder)
        setup = source / "setup.py"
        setup.write_text(patch_setup(setup.read_text("utf-8")), "utf-8")
        run_module("pip", "install", "--no-build-isolation", str(source))


if __name__ == "__main__":
    main()
