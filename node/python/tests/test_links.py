"""Links among the sent files."""

import os
import subprocess
from pathlib import Path

import pytest
from harness import write

import hodei
from hodei.send import _links
from hodei.send._sent import Sent


def test_which_links_dangle(tmp_path: Path) -> None:
    write({"sent/data/file": "", "sent/secret": "", "sent/.hodeiignore": "secret", "outside": ""})
    good = {"directory": "data", "chain": "directory/file", "data/up": "../chain", "here": "."}
    bad = {"absolute": tmp_path / "sent/data", "excluded": "secret", "loop": "loop", "out": "../outside", "return": "../sent/data"}
    for link, target in (good | bad).items():
        os.symlink(target, f"sent/{link}")

    assert _links.dangling(Sent(["sent"]).files) == list(bad)


def test_the_advice_for_a_linked_model_works(cluster: hodei.Cluster, caplog: pytest.LogCaptureFixture) -> None:
    write({"blobs/a": "42", "snapshot/onnx/config": ""})
    os.symlink("../../blobs/a", "snapshot/onnx/weights.bin")

    results = cluster.map(Path.read_text, [Path("onnx/weights.bin")], send="snapshot")
    assert "links whose targets are not sent: 1, such as onnx/weights.bin" in caplog.text
    with pytest.raises(FileNotFoundError, match="cp -rL"):
        list(results)

    subprocess.run(["cp", "-rL", "snapshot", "copy"], check=True)
    assert list(results.retry(send="copy")) == ["42"]
