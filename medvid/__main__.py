"""``python -m medvid``: the same as ``medvid-run``, so that ``torchrun -m medvid`` works."""

from medvid.cli.main import main

if __name__ == "__main__":
    main()
