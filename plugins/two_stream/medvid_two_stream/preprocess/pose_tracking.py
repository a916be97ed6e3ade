"""Multi-person pose tracking: a pose network follows each person in a moving window.

The video is read twice. The forward pass searches for new people, and follows each to the end of the video. The
backward pass follows each from where the person was first found to the beginning. A pose continues a track only
if its position, height and colours match.

- A *window* is a square of the frame, and its *view* is the image inside it, resized for the pose network.
- The pose network follows one person in each of a few numbered *slots*, and remembers that person's last pose.
- A track is *active* while it has a slot. An active track is *lost* while it finds no pose, and is soon deactivated.
- Distances "in heights" are fractions of the person's body height.
"""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import cv2
import numpy as np

from medvid_core.arrays import Array
from medvid_two_stream.preprocess.boxes import Boxes
from medvid_two_stream.preprocess.pose_search import SearchSchedule
from medvid_two_stream.preprocess.poses import VIEW_SIDE, BodyPose, cut_view, read_poses, shows_body

Detector = Callable[[Array, int | None], Sequence[tuple[Any, Array]]]
"""``(view, slot) -> [(landmarks, mask), …]``. With the slot None, it finds everybody; see `PoseProcess.detect`."""

MAX_OCCLUSION_S = 1.0
"""A person may be hidden for so many seconds, and still be recognised."""

# Following a person
_MAX_PEOPLE = 5
_WINDOW_SIDE = 1.8  # the side of a person's window, in heights of the person
_WINDOW_UPDATE_RATE = 0.3  # the fraction of the way to its target that a window moves per frame; more causes jitter
_NUM_RECENT_POSES = 10  # the number of poses from which the next one is predicted
_GRACE_S = 0.1  # a lost person is searched for this long, plus the duration of the track so far
_MIN_TRACK_S = 0.4  # shorter tracks are discarded

# Searching for new people
_MIN_PERSON_HEIGHT = 0.15  # as a fraction of a window's side: smaller people are left to the smaller windows

# Matching a pose to a track
_POSITION_TOLERANCE = 0.2  # in heights: how far a person may be from the predicted position
_TOLERANCE_GROWTH_PER_S = 0.6  # in heights per second since the last pose
_MAX_HEIGHT_RATIO = 1.4  # the largest factor between a person's height and the recent ones
_MAX_COLOUR_DISTANCE = 30.0  # in CIELAB
_DUPLICATE_POSE_DISTANCE = 0.12  # in heights: poses that lie this close are those of one person


class _Prediction(NamedTuple):
    """What a person's next pose is expected to have; see `BodyPose`."""

    centre: Array
    height: float
    colours: Array


@dataclass(eq=False)
class PoseTrack:
    """The poses of one person over time.

    Attributes:
        poses: by their time in seconds, in the order in which they were found.
        window: the window in which the latest pose was tracked; None if the person is lost, or has just been found.
    """

    poses: dict[float, BodyPose] = field(default_factory=dict)
    window: Boxes | None = None

    @property
    def last_found_s(self) -> float:
        """The time of the pose that was found last. In the backward pass, that is the earliest one."""
        return next(reversed(self.poses))

    @property
    def duration_s(self) -> float:
        """The time from the earliest to the latest pose."""
        return max(self.poses) - min(self.poses)

    def predict(self, time_s: float) -> _Prediction:
        """Predict the person's centre (at constant velocity), height and colours from the recent poses."""
        recent_times_s = list(itertools.islice(reversed(self.poses), _NUM_RECENT_POSES))
        recent_poses = [self.poses[recent_s] for recent_s in recent_times_s]
        newest_s = recent_times_s[0]
        oldest_s = recent_times_s[-1]
        centre = self.poses[newest_s].centre
        displacement = centre - self.poses[oldest_s].centre
        velocity = displacement / (newest_s - oldest_s) if len(recent_poses) > 1 else np.zeros_like(displacement)
        return _Prediction(
            centre=centre + velocity * (time_s - newest_s),
            height=float(np.median([pose.height for pose in recent_poses])),
            colours=np.median([pose.colours for pose in recent_poses], axis=0),
        )

    def predict_window(self, time_s: float) -> Boxes:
        """Return the next window: part of the way to the predicted position or, if there is none yet, right there."""
        centre, height, _ = self.predict(time_s)
        target: Boxes = np.tile(centre, 2) + _WINDOW_SIDE / 2 * height * np.array([-1, -1, 1, 1])
        if self.window is None:
            return target
        return self.window + _WINDOW_UPDATE_RATE * (target - self.window)

    def matches(self, pose: BodyPose, time_s: float) -> bool:
        """Return whether a pose matches this person's predicted position, height and colours."""
        centre, height, colours = self.predict(time_s)
        max_distance = height * (_POSITION_TOLERANCE + _TOLERANCE_GROWTH_PER_S * abs(time_s - self.last_found_s))
        is_near = np.linalg.norm(pose.centre - centre) < max_distance
        has_similar_height = 1 / _MAX_HEIGHT_RATIO < pose.height / height < _MAX_HEIGHT_RATIO
        has_similar_colours = np.linalg.norm(pose.colours - colours, axis=1).max() < _MAX_COLOUR_DISTANCE
        return bool(is_near and has_similar_height and has_similar_colours)


def track_poses(detect: Detector, read: Callable[[int], Array], times_s: Sequence[float]) -> list[PoseTrack]:
    """Return one track for each person, with its poses in the order of time.

    Args:
        detect: the pose network.
        read: returns a frame, uint8 [H,W,3], given its index into ``times_s``.
        times_s: when the frames were taken, rising.
    """
    tracker = _PoseTracker(detect)
    _track_forwards(tracker, read, times_s)
    _track_backwards(tracker, read, times_s)
    long_tracks = (track for track in tracker.tracks if track.duration_s >= _MIN_TRACK_S)
    return [PoseTrack(dict(sorted(track.poses.items()))) for track in long_tracks]


def _track_forwards(tracker: _PoseTracker, read: Callable[[int], Array], times_s: Sequence[float]) -> None:
    """Continue the active tracks frame by frame, and search for new people in the windows that are due."""
    height, width = read(0).shape[:2]
    schedule = SearchSchedule(height, width)
    for index, time_s in enumerate(times_s):
        is_anybody_tracked = bool(tracker.active_tracks)
        if index == 0:
            due_windows = schedule.all_windows
        else:
            due_windows = schedule.advance(time_s - times_s[index - 1], is_anybody_tracked=is_anybody_tracked)
        if due_windows or is_anybody_tracked:
            image = read(index)
            tracker.advance(image, time_s)
            for window in due_windows:
                tracker.search(image, time_s, window)


def _track_backwards(tracker: _PoseTracker, read: Callable[[int], Array], times_s: Sequence[float]) -> None:
    """Extend each track from its earliest pose towards the start of the video."""
    tracker.reverse_time()
    for index, time_s in reversed(list(enumerate(times_s))):
        if tracker.active_tracks:
            tracker.advance(read(index), time_s)
        for track in tracker.tracks:
            begins_here = track.last_found_s == time_s
            if begins_here and not tracker.is_active(track):
                tracker.activate(track)


class _PoseTracker:
    """The state of tracking: the tracks, and which of them occupy the pose network's `_MAX_PEOPLE` slots.

    Attributes:
        tracks: all tracks so far.
        active_tracks: those that are being followed, by their slot.
    """

    def __init__(self, detect: Detector) -> None:
        self.tracks: list[PoseTrack] = []
        self.active_tracks: dict[int, PoseTrack] = {}
        self._detect = detect
        self._idle_slots: set[int] = set()  # the slots that have found nobody in their last frame

    def is_active(self, track: PoseTrack) -> bool:
        """Return whether a track has a slot."""
        return track in self.active_tracks.values()

    def activate(self, track: PoseTrack) -> None:
        """Give a track a slot, if one is free."""
        free_slots = set(range(_MAX_PEOPLE)) - self.active_tracks.keys()
        if free_slots:
            self.active_tracks[min(free_slots)] = track
            track.window = None

    def reverse_time(self) -> None:
        """Deactivate all tracks and reverse their order, so that each continues from its earliest pose."""
        self.active_tracks.clear()
        for track in self.tracks:
            track.poses = dict(reversed(track.poses.items()))
            if len(track.poses) > 1:
                track.poses.popitem()  # drop the pose from the search, which may have seen only a part of the person

    def search(self, image: Array, time_s: float, window: Boxes) -> None:
        """Search a window for new or lost people. The people who are already tracked are masked out."""
        view = cut_view(image, window)
        side = window[2] - window[0]
        covers_whole_frame = side >= max(image.shape[:2])
        for track in self.active_tracks.values():
            if time_s in track.poses:
                rows, columns = _locate_in_view(track.poses[time_s].box, window)
                view[rows, columns] = cv2.mean(view)[:3]
        bodies = [detection for detection in self._detect(view, None) if shows_body(*detection)]
        for pose in read_poses(bodies, view, window):
            is_plausible = pose.is_upright or covers_whole_frame  # close up, furniture can look like a body
            is_too_small = pose.height < _MIN_PERSON_HEIGHT * side
            if is_plausible and not is_too_small and not self._find_owner(pose, time_s):
                self._assign(pose, time_s)

    def _assign(self, pose: BodyPose, time_s: float) -> None:
        """Add a pose to the first lost track that it matches, or start a new track with it."""
        for track in self.active_tracks.values():
            is_lost = time_s not in track.poses
            if is_lost and track.matches(pose, time_s):
                track.poses[time_s] = pose
                return
        new_track = PoseTrack({time_s: pose})
        self.tracks.append(new_track)
        self.activate(new_track)

    def advance(self, image: Array, time_s: float) -> None:
        """Find each active track's pose in the next frame."""
        for slot, track in list(self.active_tracks.items()):
            pose = self._follow(slot, image, time_s)
            if pose is None:
                self._mark_lost(slot, time_s)
                continue
            owner = self._find_owner(pose, time_s)
            if owner is None:
                track.poses[time_s] = pose
            elif self.is_active(owner):  # the window has slipped onto a person whom another slot follows
                self._mark_lost(slot, time_s)
            else:  # the track has met an inactive track of the same person
                self._merge(slot, into=owner)

    def _mark_lost(self, slot: int, time_s: float) -> None:
        """Note that an active track has no pose at this time, and deactivate it if it has been lost for too long."""
        track = self.active_tracks[slot]
        track.window = None
        max_lost_s = min(MAX_OCCLUSION_S, _GRACE_S + max(track.poses) - min(track.poses))
        if abs(time_s - track.last_found_s) > max_lost_s:
            del self.active_tracks[slot]

    def _merge(self, slot: int, into: PoseTrack) -> None:
        """Dissolve an active track, and give its poses to another track of the same person."""
        track = self.active_tracks.pop(slot)
        new_poses = {time_s: pose for time_s, pose in track.poses.items() if time_s not in into.poses}
        into.poses = new_poses | into.poses
        self.tracks.remove(track)

    def _follow(self, slot: int, image: Array, time_s: float) -> BodyPose | None:
        """Move a track's window towards the predicted position, and return the matching pose in it, if any."""
        track = self.active_tracks[slot]
        is_new_or_lost = track.window is None
        window = track.predict_window(time_s)
        track.window = window
        view = cut_view(image, window)
        if is_new_or_lost:
            _hide_neighbours(view)
            if slot not in self._idle_slots:
                self._detect(np.zeros_like(view), slot)  # a black frame makes the slot forget its last person
        detections = self._detect(view, slot)
        poses = read_poses(detections, view, window)
        if detections:
            self._idle_slots.discard(slot)
        else:
            self._idle_slots.add(slot)
        return next((pose for pose in poses if track.matches(pose, time_s)), None)

    def _find_owner(self, pose: BodyPose, time_s: float) -> PoseTrack | None:
        """Return the track that already has this pose, if any."""
        for track in self.tracks:
            known_pose = track.poses.get(time_s)
            if known_pose is None:
                continue
            joint_distance = np.median(np.linalg.norm(known_pose.joints - pose.joints, axis=1))
            if joint_distance < _DUPLICATE_POSE_DISTANCE * known_pose.height:
                return track
        return None


def _hide_neighbours(view: Array) -> None:
    """Paint the left and the right quarter of a view in its mean colour, in place."""
    mean_colour = cv2.mean(view)[:3]
    view[:, : VIEW_SIDE // 4] = mean_colour
    view[:, -VIEW_SIDE // 4 :] = mean_colour


def _locate_in_view(box: Boxes, window: Boxes) -> tuple[slice, slice]:
    """Return the rows and the columns of a box in the view of a window."""
    scale = VIEW_SIDE / (window[2] - window[0])
    left, top, right, bottom = ((box - np.tile(window[:2], 2)) * scale).clip(0).astype(int)
    return slice(top, bottom), slice(left, right)
