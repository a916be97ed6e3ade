"""Does medvid hide names in its pictures, and leave the lesions visible? Prints Markdown.

Run from the repository: ``python benchmarks/hidden_text.py PATIENTS``. No network is trained.
"""

import argparse
import io
from collections import defaultdict
from pathlib import Path

import matplotlib
import numpy as np
from measuring import table
from PIL import Image, ImageDraw, ImageFont

from medvid.media.text import BurnedInText
from medvid_core.arrays import Array, Bools
from medvid_core.data.readers import read_images
from medvid_standard.datasets.media import locate

STILLS = ("breast-egypt", "breast-poland", "colonoscopy/stills")
SCENES = (
    *("echo-elsewhere/*.mp4", "lung-ultrasound/*/*.mp4", "walks/*.mp4"),
    *(f"{folder}/images/*" for folder in STILLS),
)
FONTS = ("DejaVuSans", "DejaVuSans-Bold", "DejaVuSansMono", "DejaVuSerif", "STIXGeneral", "cmss10")
NAMES = ("DOE JANE", "Abernathy, Jane", "MUELLER^HANS 7003101", "Smith John", "ID 4820117", "LI WEI", "02.01.1950")
WHITE = (255, 255, 255)
STYLES = (
    (None, WHITE),
    (None, (235, 235, 235)),
    (None, (255, 255, 0)),
    ((0, 0, 0), (200, 200, 200)),
    ((40, 60, 110), WHITE),
    ((230, 230, 230), (0, 0, 0)),
)
"""The colours of a banner, if there is one, and of the letters."""


def find_hidden(video: Array) -> Bools:
    """Return the pixels that are blacked out in all frames [T,H,W,3]."""
    text = BurnedInText.find(list(video))
    return np.all([text.black_out(np.maximum(frame, 1)) == 0 for frame in video], axis=(0, 3))


def read_samples(path: Path) -> Array:
    """Read up to five frames that are spread over a file."""
    case = locate(path.parent, path.name).case("scene")
    return read_images(case.streams["video"], sorted({round(place) for place in np.linspace(0, case.frames - 1, 5)}))


def compress(frame: Array) -> Array:
    """Return a frame with the losses of JPEG."""
    file = io.BytesIO()
    Image.fromarray(frame).save(file, "JPEG", quality=80)
    return np.asarray(Image.open(file))


def draw_name(height: int, width: int, is_in_banner: bool, random: np.random.Generator) -> Array:
    """Return how much ink a random name puts on each pixel [H,W], from 0 to 1."""
    while True:
        size = int(random.integers(10, 27))
        font = ImageFont.truetype(f"{matplotlib.get_data_path()}/fonts/ttf/{random.choice(FONTS)}.ttf", size)
        name = str(random.choice(NAMES))
        if font.getlength(name) < width - 8:
            break
    left = int(random.integers(2, width - font.getlength(name) - 2))
    top = 3 if is_in_banner else int(random.integers(height // 5, height - size - 8))
    canvas = Image.new("L", (width, height))
    ImageDraw.Draw(canvas).text((left, top), name, fill=255, font=font)
    return np.asarray(canvas) / 255


def measure_names(root: Path, seed: int) -> None:
    """Print how many names are hidden that are drawn into real pictures, ten of each style for each kind of scene."""
    random = np.random.default_rng(seed)
    hidden = defaultdict(list)
    for pattern in SCENES:
        paths = sorted(root.glob(pattern))
        for number in random.integers(len(paths), size=10):
            scene = read_samples(paths[number])
            for banner, colour in STYLES:
                video = scene.astype(float)
                if banner:
                    video[:, :36] = banner
                ink = draw_name(*video.shape[1:3], bool(banner), random)[..., None]
                video = (video * (1 - ink) + ink * colour).astype(np.uint8)
                covered = find_hidden(np.stack([compress(frame) for frame in video]))[ink[..., 0] > 0.5].mean()
                hidden["in a banner" if banner else "over tissue or a scene"].append(covered >= 0.95)
    print(table(["names", "hidden"], [[place, f"{sum(each)} of {len(each)}"] for place, each in hidden.items()]))


def measure_lesions(root: Path) -> None:
    """Print how much of the drawn lesions is blacked out."""
    rows = []
    for folder in STILLS:
        shares = []
        for path in sorted((root / folder / "images").iterdir()):
            lesion = np.asarray(Image.open(root / folder / "masks" / f"{path.stem}.png").convert("L")) > 0
            if lesion.any():
                shares.append(find_hidden(np.asarray(Image.open(path).convert("RGB"))[None])[lesion].mean())
        large = sum(share > 0.1 for share in shares)
        rows.append(
            [folder, str(len(shares)), f"{100 * np.mean(shares):.1f} %", str(large), f"{100 * max(shares):.0f} %"]
        )
    print(table(["data", "stills with a lesion", "mean share", "above a tenth", "largest share"], rows))


def main() -> None:
    """Print both tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("patients", type=Path, help="the folder of real data")
    parser.add_argument("--seed", type=int, default=0, help="of the names and their places")
    arguments = parser.parse_args()
    measure_names(arguments.patients, arguments.seed)
    measure_lesions(arguments.patients)


if __name__ == "__main__":
    main()
