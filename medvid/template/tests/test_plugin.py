"""The plugin's own tests. Those that every plugin has to pass: pytest --medvid-plugin medvid-pulse."""

import json

from medvid.cli.main import main


def test_it_learns(tmp_path):
    """A short run beats the network that has learnt nothing."""
    main(["--model", "pulse", "preset=tiny", "train.max_steps=60", "--out", str(tmp_path / "run")])
    record = json.loads((tmp_path / "run" / "run.json").read_text())
    assert record["results"]["dice"] > record["baselines"]["untrained"]["dice"] + 0.2
