"""The tutorial notebook is committed without outputs, and runs in a real kernel."""

import json
import sys
import tempfile
from pathlib import Path

import pytest

NOTEBOOK = Path(__file__).parents[2] / "docs/tutorial.ipynb"

CHECKS = """
assert cases["dice"].mean() > 0.7, cases["dice"]
assert len(evaluation.cases) == 5
assert result.masks.shape == (8, 96, 96)
assert history[-1]["dice"] > max(0.6, history[0]["dice"]), history
assert (mine.masks == result.masks).mean() > 0.8
assert (exported / "model.onnx").is_file()
"""


def test_it_has_no_outputs():
    code = [cell for cell in json.loads(NOTEBOOK.read_text("utf-8"))["cells"] if cell["cell_type"] == "code"]
    assert [(cell["outputs"], cell["execution_count"]) for cell in code] == [([], None)] * len(code)


@pytest.mark.slow
def test_it_runs_quietly_and_its_models_learn(tmp_path, monkeypatch):
    nbclient, nbformat, *_ = map(pytest.importorskip, ("nbclient", "nbformat", "ipykernel", "pandas"))
    from jupyter_client import AsyncKernelManager

    monkeypatch.delenv("MPLBACKEND", raising=False)
    for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR"):  # without the user's own kernels and start-up files
        monkeypatch.setenv(name, str(tmp_path / name))
    notebook = nbformat.read(NOTEBOOK, 4)
    notebook.cells.append(nbformat.v4.new_code_cell(CHECKS))
    with tempfile.TemporaryDirectory() as sockets:  # the path of a socket must be short
        local = {"ip": "127.0.0.1"} if sys.platform == "win32" else {"transport": "ipc", "ip": f"{sockets}/k"}
        client = nbclient.NotebookClient(notebook, AsyncKernelManager(**local), startup_timeout=300)
        try:
            client.execute(cwd=tmp_path, cleanup_kc=True)
        finally:
            nbformat.write(notebook, tmp_path / "executed.ipynb")  # to look at after a failure
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    assert [output.text for output in outputs if output.get("name") == "stderr"] == []
    assert sum("image/png" in output.get("data", ()) for output in outputs) == 2
