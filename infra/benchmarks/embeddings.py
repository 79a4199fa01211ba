"""How well examples/similar_images.py finds copies and pasted objects, with the built-in model.

    python infra/benchmarks/embeddings.py WORK [TRUE_MASKS PHOTOGRAPHS ...]

By default, the photographs are ECSSD's 1,000. Every fifth gets a copy, which loses 5 % on each side, is halved, and is
saved with JPEG quality 50. The objects of the first 50 true masks are pasted on streets.
"""

import runpy
import shutil
import sys
from itertools import cycle
from pathlib import Path

from common import DATA
from PIL import Image

import gwm

EXAMPLE = runpy.run_path(str(Path(__file__).parents[1] / "examples/similar_images.py"))
ECSSD = [DATA / "ECSSD" / name for name in ("masks", "images", "corpus")]
NUM_PASTED = 50


def write_copy(photograph: Path, path: Path) -> None:
    image = Image.open(photograph).convert("RGB")
    width, height = image.size
    cropped = image.crop((0.05 * width, 0.05 * height, 0.95 * width, 0.95 * height))
    cropped.reduce(2).save(path, quality=50)


def write_pasted(photograph: Path, mask: Path, street: Path, path: Path) -> None:
    image = Image.open(photograph).convert("RGB")
    background = Image.open(street).convert("RGB").resize(image.size)
    Image.composite(image, background, Image.open(mask).convert("L")).save(path, quality=90)


def main(work: Path, true_masks: Path, *folders: Path) -> None:
    photographs = {path.stem: path for folder in folders for path in sorted(folder.glob("*.jpg"))}
    for name in ("corpus", "pasted"):
        (work / name).mkdir(parents=True)
    for path in photographs.values():
        shutil.copy(path, work / "corpus")
    copied = sorted(photographs)[::5]
    for stem in copied:
        write_copy(photographs[stem], work / f"corpus/{stem}.copy.jpg")
    masks = [path for path in sorted(true_masks.iterdir()) if path.stem in photographs][:NUM_PASTED]
    for mask, street in zip(masks, cycle(sorted((DATA / "unseen/streets/stills/images").iterdir()))):
        write_pasted(photographs[mask.stem], mask, street, work / f"pasted/{mask.stem}.jpg")
    for name in ("corpus", "pasted"):
        output = work / f"{name}-masks"
        gwm.segment(
            work / name, output, model="builtin", write_embeddings=True, write_files=False, frames=False
        )

    pairs = [*EXAMPLE["deduplicate"](f"{work}/corpus-masks", f"{work}/corpus", f"{work}/kept.parquet")]
    wrong = [pair for pair in pairs if not show_one_photograph(*pair)]
    print(f"{len(pairs) - len(wrong)} of {len(copied)} copies found; other pairs: {wrong}")
    results = EXAMPLE["search"](f"{work}/corpus-masks", f"{work}/pasted-masks")
    num_found = sum(show_one_photograph(query, best) for query, best, *_ in results)
    print(f"{num_found} of {len(masks)} pasted objects find their original first")


def show_one_photograph(place: tuple[str, None], other: tuple[str, None]) -> bool:
    return place[0].partition(".")[0] == other[0].partition(".")[0]


if __name__ == "__main__":
    work, *data = map(Path, sys.argv[1:])
    main(work, *(data or ECSSD))
