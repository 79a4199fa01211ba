"""The three jobs as one program, which ends with the good masks in a few large Parquet files.

    ray job submit --working-dir infra/examples -- python whole_chain.py s3://gwm/videos s3://gwm/photos s3://gwm/run

gwm must be installed on the cluster. A rerun resumes each job, and replaces the files in OUTPUT/good-masks.
"""

import argparse
import math

import ray
import ray.data
from ray.data.expressions import col

import gwm

ROWS_OF_A_FILE = 1_000_000


def main() -> None:
    """Runs the chain on the command line's folders or buckets."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("videos")
    parser.add_argument("images")
    parser.add_argument("output")
    parser.add_argument("--prepare-config")
    parser.add_argument("--train-config")
    parser.add_argument("--max-frames", type=int, default=160, help="the number of frames that get flow")
    parser.add_argument("--num-workers", type=int, default=2, help="the workers of the training")
    parser.add_argument(
        "--min-quality", type=float, default=0.6, help="masks that are less sharp are dropped"
    )
    given = parser.parse_args()
    flow, model, masks = (f"{given.output}/{name}" for name in ("flow", "model", "masks"))

    ray.init()
    gwm.prepare(given.videos, flow, config=given.prepare_config, max_frames=given.max_frames)
    training = gwm.train(flow, model, config=given.train_config, num_workers=given.num_workers)
    print(f"Trained on {training['frames']} frames, to a loss of {training['loss']:.4f}.")
    gwm.segment(given.images, masks, model=model, write_files=False)

    # Only these columns are read. Without a mask, a row has no quality, and so the filter drops it.
    columns = ["source", "frame_index", "height_px", "width_px", "mask_rle", "area_fraction", "quality"]
    rows = gwm.read_masks(masks, columns=columns)
    good = rows.filter(expr=col("quality") >= given.min_quality)
    num_files = math.ceil(rows.count() / ROWS_OF_A_FILE)
    good.repartition(num_files).write_parquet(f"{given.output}/good-masks", mode=ray.data.SaveMode.OVERWRITE)


if __name__ == "__main__":
    main()
