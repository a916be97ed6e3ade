"""The estimated quality of a video's predicted masks, obtained without any annotation."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class ClassQuality:
    """The estimated quality of one class's masks, frame by frame.

    Attributes:
        dice: the estimated Dice; NaN where the class is absent, and probably rightly so.
        doubts: for each frame, why its mask is unreliable, worded as in `Quality`; empty if it is reliable.
        cuts: the first frames of new segments of the video (scene cuts). Sizes cannot be compared across them.
    """

    dice: tuple[float, ...]
    doubts: tuple[str, ...]
    cuts: tuple[int, ...] = ()


@dataclass(frozen=True)
class Quality:
    """The estimated quality of all masks of a video.

    Attributes:
        dice: the estimated Dice, from 0 to 1, as a mean over frames and classes.
        doubt: why some or all masks are unreliable, as a clause that continues "because …"; empty if none is.
        classes: the estimate for each class but the background; empty if there is only that for the whole video.
    """

    dice: float
    doubt: str = ""
    classes: tuple[ClassQuality, ...] = field(default=(), repr=False)

    @property
    def caution(self) -> str:
        """The warning about unreliable masks, as a sentence; empty if there is none."""
        if not self.doubt:
            return ""
        are_all_unreliable = all(reason for estimate in self.classes for reason in estimate.doubts)
        return f"{'The' if are_all_unreliable else 'Some'} masks cannot be trusted, because {self.doubt}."

    @property
    def columns(self) -> dict[str, float | str]:
        """The video's cells in a table."""
        return {"estimated_dice": round(self.dice, 3), "doubtful": "yes" if self.doubt else "no"}
