"""``python -m medvid_core`` is the older spelling of ``python -m medvid``."""

from medvid.cli.main import main

if __name__ == "__main__":
    main()
