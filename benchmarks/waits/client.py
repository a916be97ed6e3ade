"""Start ``medvid-run serve`` on a free port of this machine, send it a video three times, and stop it.

python benchmarks/waits/client.py RUN VIDEO
"""

import argparse
import re
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

REQUESTS = 3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run")
    parser.add_argument("video", type=Path)
    arguments = parser.parse_args()
    command = [sys.executable, "-u", "-m", "medvid", "serve", arguments.run, "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            addresses = (found[0] for line in server.stdout if (found := re.search(r"http://127\.0\.0\.1\S+/", line)))
            address = next(addresses, None) or sys.exit("The server ended before it gave its address.")
            for _ in range(REQUESTS):
                with build_opener(ProxyHandler({})).open(
                    f"{address}api/v1/predict", arguments.video.read_bytes()
                ) as answer:
                    answer.read()
        finally:
            server.send_signal(signal.SIGTERM)
            server.communicate()


if __name__ == "__main__":
    main()
