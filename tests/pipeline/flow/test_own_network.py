"""`estimate_flow.estimator=package.module:name` computes flow with a network of the user's own."""

import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch

import gwm
from gwm.cli.main import main
from gwm.common import user_code
from gwm.extras.demo.scenes import render_scene, write_video
from gwm_model.flow.raft_weights import load_raft_network
from tests.helpers.hosts import can_make_hosts, hosts
from tests.helpers.paths import PROJECT

EXAMPLE = PROJECT / "infra/examples/own_flow.py"
MODULE = """
import torch

class Constant(torch.nn.Module):
    def __init__(self, weights):
        super().__init__()
        self.shift = torch.nn.Parameter(torch.tensor([-2.0, -1.0]) if weights == "pretrained" else torch.load(weights))

    def forward(self, first, second):
        assert not self.training and first.max() <= 1
        flow = self.shift.view(1, 2, 1, 1).expand(len(first), 2, *first.shape[2:])
        return flow

def make(weights):
    return Constant(weights)
"""
WriteModule = Callable[..., None]


@pytest.fixture
def write_module(tmp_path: Path, make_video: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[WriteModule]:
    """Writes `mine.py`, with one text replaced, into the current folder, which also has `videos`."""
    make_video(num_frames=4)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [folder for folder in sys.path if folder])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(user_code, "for_workers", set())

    def write(old: str = "", new: str = "") -> None:
        (tmp_path / "mine.py").write_text(MODULE.replace(old, new))
        sys.modules.pop("mine", None)

    write()
    yield write
    sys.modules.pop("mine", None)


def prepare(estimator: str = "mine:make", **options: str) -> dict[str, Any]:
    flow = {"estimator": estimator, "gaps": [1], **options}
    return gwm.prepare("videos", "flow", estimate_flow=flow, decode={"short_side_px": None})


def all_flow(output: str | Path) -> Any:
    reader = gwm.FrameReader(gwm.open_flow_dataset(str(output)))
    return np.stack([reader.read(frame).flow for frame in range(reader.flow.num_frames)])


@pytest.mark.usefixtures("without_ray")
class TestInOneProcess:
    def test_the_networks_flow_is_stored(self, write_module: WriteModule) -> None:
        assert prepare()["rows"] == 4
        assert (all_flow("flow")[:3, 0] == np.reshape([-2, -1], (2, 1, 1))).all()

    @pytest.mark.parametrize(
        ("flow", "mistake"),
        [("flow / 20", "scale is wrong"), ("-flow", "opposite direction"), ("flow * 0", "empty")],
    )
    @pytest.mark.parametrize("budget", [[], ["max_frames=1"]], ids=["all frames", "one frame"])
    def test_flow_that_does_not_fit_goes_to_quarantine(
        self, flow: str, mistake: str, budget: list[str], write_module: WriteModule
    ) -> None:
        write_module("return flow", f"return {flow}")
        options = ["estimate_flow.estimator=mine:make", "estimate_flow.gaps=[1]", "decode.short_side_px=null"]
        assert main(["prepare", "videos", "flow", *options, *budget]) != 0
        (failure,) = Path("flow").glob("quarantine/*")
        assert re.search(f"mine:make do not fit their frames: probably .*{mistake}", failure.read_text())
        shards = map(pq.read_table, Path("flow").glob("shards/*"))  # the last frame has no flow to misfit
        assert not any(any(shard["has_flow_p1"].to_pylist()) for shard in shards)

    def test_a_rerun_notices_other_weights_and_other_code_but_no_comment(
        self, write_module: WriteModule
    ) -> None:
        torch.save(torch.tensor([-2.0, -1.25]), "shift.pt")
        prepare(weights="shift.pt")
        write_module("return flow", "return flow  # in pixels")
        assert prepare(weights="shift.pt")["units"]["skipped"] == 1

        write_module("return flow", "return -flow")
        with pytest.raises(gwm.GwmError, match="was made with another flow network, or with other weights"):
            prepare(weights="shift.pt")
        write_module()
        torch.save(torch.tensor([-2.0, -0.75]), "shift.pt")
        with pytest.raises(gwm.GwmError, match="was made with another flow network, or with other weights"):
            prepare(weights="shift.pt")

    @pytest.mark.parametrize(
        ("old", "new", "sentence"),
        [
            (
                "import torch",
                "import lost",
                "cannot be imported: ModuleNotFoundError: No module named 'lost'.",
            ),
            ("def make", "def other", "cannot be imported: AttributeError: module 'mine' has no attribute"),
            (
                "make(weights)",
                "make()",
                "mine:make('pretrained') failed: TypeError: make() takes 0 positional",
            ),
            (
                "return Constant(weights)",
                "return 3",
                "must return a torch.nn.Module, but has returned a int.",
            ),
            (
                "return flow",
                "return flow[:, :1]",
                "shape [6, 2, 48, 64], but has returned the shape [6, 1, 48",
            ),
            ("return flow", "return [flow]", "but has returned a list."),
            ("return flow", "return 1 / 0", "failed on frames of shape [6, 3, 48, 64]: ZeroDivisionError"),
            ("torch.tensor([-2.0, -1.0])", "torch.rand(2)", "must return the same network every time"),
        ],
    )
    def test_a_faulty_network_gets_one_sentence_and_no_video_is_blamed(
        self, old: str, new: str, sentence: str, write_module: WriteModule, capfd: pytest.CaptureFixture[str]
    ) -> None:
        write_module(old, new)
        words = [
            "prepare",
            "videos",
            "flow",
            "estimate_flow.estimator=mine:make",
            "decode.short_side_px=null",
        ]
        assert main(words) == 1
        last_line = capfd.readouterr().err.splitlines()[-1]
        assert last_line.startswith("gwm: The flow network mine:make")
        assert sentence in last_line
        assert not [*Path("flow").glob("quarantine/*"), *Path("flow").glob("shards/*")]

    @pytest.mark.parametrize(
        ("name", "sentence"), [("raft", "must be raft_large,"), ("__main__:f", "not __main__")]
    )
    def test_a_name_that_cannot_work_is_refused(
        self, name: str, sentence: str, write_module: WriteModule
    ) -> None:
        with pytest.raises(gwm.GwmError, match=sentence):
            prepare(name)

    def test_nothing_is_imported_from_a_stored_output(self, write_module: WriteModule) -> None:
        prepare()
        write_module("import torch", "open('imported', 'w')\nimport torch")
        unet = {"architecture": "unet", "height_px": 32, "width_px": 48, "hidden_channels": 8}
        gwm.train("flow", "model", segmenter=unet, num_steps=1, batch_size=2)
        for words in ("export flow files format=flo", "verify flow", "status flow"):
            assert main(words.split()) == 0
        assert main(["prepare", "videos", "flow", "estimate_flow.estimator=dis"]) == 1
        assert not Path("imported").exists()


@pytest.mark.slow
@pytest.mark.timeout(2400)
def test_torchvisions_raft_gives_gwms_flow_on_a_worker_that_shares_no_files(
    test_data: Path, tmp_path: Path, without_ray: None
) -> None:
    """The head alone has the module and the weights. It submits one job, and joins the cluster for another."""
    if sys.platform != "linux" or not can_make_hosts():
        pytest.skip("this user cannot make network namespaces")
    weights = str(test_data / "weights/raft-small.pth")
    write_video(tmp_path / "a.mp4", render_scene(0, num_frames=3, height_px=100, width_px=150).frames)
    raft = {"estimator": "raft_small", "weights": weights, "precision": "float32", "iterations": 12}
    gwm.prepare(tmp_path / "a.mp4", tmp_path / "expected", estimate_flow=raft, decode={"short_side_px": None})

    shell = """export AWS_ENDPOINT_URL=http://10.0.0.1:8333 AWS_REGION=us-east-1 RAY_AUTH_MODE=disabled
export AWS_ACCESS_KEY_ID=gwm AWS_SECRET_ACCESS_KEY=secret MLFLOW_TRACKING_URI=none
"""
    bucket = "python -c 'import s3fs; bucket = s3fs.S3FileSystem(); {}'"
    with hosts(tmp_path, 2) as (head, worker):
        shutil.copy(EXAMPLE, head.files)
        shutil.copy(tmp_path / "a.mp4", head.files)
        torch.save(load_raft_network("raft_small", weights).state_dict(), head.files / "raft.pth")
        head.run(f"""{shell}mkdir s3
weed server -dir=s3 -ip=10.0.0.1 -s3 -master.volumeSizeLimitMB=64 -volume.max=0 -master.port.grpc=19334 \
    -master.telemetry=false > s3.log 2>&1 &
(cd tmp && ray start --head --node-ip-address=10.0.0.1 --num-cpus=0 --disable-usage-stats)""")
        worker.run(f"{shell}ray start --address=10.0.0.1:6379 --num-cpus=2")
        while head.start("echo > /dev/tcp/10.0.0.1/8333", "ports.log").wait():
            time.sleep(0.5)
        head.run(shell + bucket.format('bucket.mkdir("gwm"); bucket.put("a.mp4", "gwm/a.mp4")'))
        own = "estimate_flow.estimator=own_flow:Raft estimate_flow.weights=$HOME/raft.pth decode.short_side_px=null"
        head.run(
            f"{shell}gwm submit prepare s3://gwm/a.mp4 s3://gwm/sent {own} --address http://127.0.0.1:8265 --follow"
        )
        head.run(f"{shell}gwm prepare s3://gwm/a.mp4 s3://gwm/joined {own} placement.address=10.0.0.1:6379")
        for name in ("sent", "joined"):
            head.run(shell + bucket.format(f'bucket.get("gwm/{name}/", "{name}/", recursive=True)'))
            difference_px = np.abs(all_flow(head.files / name) - all_flow(tmp_path / "expected")).max()
            print(name, difference_px)
            assert difference_px < 0.1
