"""Corpora that img2dataset and Hugging Face datasets have written, on S3 and two nodes, with the driver killed.

GWM_TEST_WRITERS names a Python that has both packages; they do not fit into gwm's own environment.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from gwm.formats.dataset import Dataset
from gwm.formats.rle import decode_mask
from gwm.io import storage
from tests.helpers.web_server import web_server

NUM_IMAGES = 1200
WRITE = """
import sys, datasets, img2dataset
if __name__ == "__main__":
    folder, urls = sys.argv[1], open(sys.argv[1] + "/urls.txt").read().split()
    for form in ("webdataset", "parquet"):
        img2dataset.download(
            f"{folder}/urls.txt", output_folder=f"{folder}/in/{form}", output_format=form, resize_mode="no",
            disable_all_reencoding=True, number_sample_per_shard=400, thread_count=8,
        )
    names = [url.rpartition("/")[2] for url in urls]
    images = [{"bytes": open(f"{folder}/in/loose/{name}", "rb").read(), "path": name} for name in names]
    table = datasets.Dataset.from_dict({"image": images, "url": urls}).cast_column("image", datasets.Image())
    for number in range(3):
        table.shard(3, number).to_parquet(f"{folder}/in/datasets/train-{number}.parquet")
"""


@pytest.mark.by_hand
@pytest.mark.timeout(1800)
def test_every_key_has_the_mask_of_its_loose_file_once(
    ray_cluster: Any, s3: Any, test_data: Path, tiny_model: str, tmp_path: Path
) -> None:
    photographs = sorted((test_data / "ECSSD/images").iterdir())
    with web_server(b"") as server:
        for number in range(NUM_IMAGES):
            server.files[f"/{number:05d}.jpg"] = content = photographs[number % len(photographs)].read_bytes()
            storage.write_bytes(f"{tmp_path}/in/loose/{number:05d}.jpg", content)
        (tmp_path / "urls.txt").write_text("".join(f"{server.url}{name}\n" for name in server.files))
        (tmp_path / "write.py").write_text(WRITE)
        offline = {"NO_ALBUMENTATIONS_UPDATE": "1", "HF_HUB_OFFLINE": "1", "WANDB_MODE": "disabled"}
        command = [os.environ["GWM_TEST_WRITERS"], tmp_path / "write.py", tmp_path]
        subprocess.run(command, check=True, env=os.environ | offline, capture_output=True)
    for url in storage.list_files(f"{tmp_path}/in"):
        storage.write_bytes(f"{s3.url}/{storage.relative(url, f'{tmp_path}/in')}", storage.read_bytes(url))

    def segment(name: str, output: str, *, is_killed: bool = False) -> dict[str, np.ndarray]:
        words = [f"{s3.url}/{name}", output, f"model={tiny_model}", "refine.method=none", "frames=false"]
        words += ["batch_size=1"]  # chunks end at other images, and batches of other sizes round differently
        words += ["report.num_samples=0"] + ["keep_columns=[url]"] * (name != "loose")
        command = [sys.executable, "-m", "gwm", "segment", *words, f"placement.address={ray_cluster.gcs}"]
        if is_killed:
            with subprocess.Popen(command, env=ray_cluster.environment) as driver:
                while driver.poll() is None and not any(Dataset(url=output).shards()):
                    time.sleep(0.1)
                driver.kill()
        done = subprocess.run(command, env=ray_cluster.environment, check=True, stdout=subprocess.PIPE)
        summary = json.loads(done.stdout)
        print(name, summary["units"], summary["seconds"])
        assert summary["units"]["done"]
        assert bool(summary["units"]["skipped"]) == is_killed
        shards = [
            pq.read_table(pa.BufferReader(storage.read_bytes(url))) for url in Dataset(url=output).shards()
        ]
        rows = pa.concat_tables(shards).to_pylist()
        assert len({row["key"] for row in rows}) == len(rows) == NUM_IMAGES
        return {
            row.get("url", row["key"]).rpartition("/")[2]: decode_mask(
                row["mask_rle"], row["height_px"], row["width_px"]
            )
            for row in rows
        }

    loose = segment("loose", f"{s3.url}/loose-masks")
    assert len({mask.tobytes() for mask in loose.values()}) >= len(photographs) / 2
    for name in ("webdataset", "parquet", "datasets"):
        for is_killed in (False, True):
            masks = segment(name, f"{s3.url}/{name}-{is_killed}", is_killed=is_killed)
            assert masks.keys() == loose.keys()
            assert [key for key in loose if not np.array_equal(masks[key], loose[key])] == []
