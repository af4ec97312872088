"""Blurs the PNG pictures of a folder on the fleet's GPUs. This machine needs none.

pip install numpy pillow
python examples/python_blur.py pictures blurred
"""

import sys
from pathlib import Path

import evalmesh
import numpy as np
from PIL import Image


def load(path: Path) -> dict[str, object]:
    with Image.open(path) as image:
        return {
            "size": image.size,
            "picture": np.asarray(image.convert("RGB"), np.float32),
        }


source, target = map(Path, sys.argv[1:])
target.mkdir(exist_ok=True)
paths = sorted(source.glob("*.png"))
shader = Path(__file__).parent / "gpu/blur.wgsl"
results = evalmesh.gpu_map(shader, map(load, paths), {"blurred": "picture"})
for path, result in zip(paths, results, strict=True):
    if isinstance(result, evalmesh.Error):
        sys.exit(f"{path}: {result}")
    Image.fromarray(result["blurred"].round().astype(np.uint8)).save(target / path.name)
    print(path.name, result.origin)
