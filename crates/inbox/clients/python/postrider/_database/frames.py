"""Clears the frames in an error's traceback, except those that a task or a generator still needs."""

import gc
from collections.abc import Iterator
from contextlib import suppress
from traceback import walk_tb
from types import FrameType


def release_all(error: BaseException) -> None:
    """Clears every frame. A generator that nothing else refers to runs its cleanup during this call."""
    for frame in clearable_frames(error):
        with suppress(RuntimeError):  # The frame is still running.
            frame.clear()


def clearable_frames(error: BaseException) -> Iterator[FrameType]:
    """The frames that may be cleared, of an error and of those that have led to it."""
    chain = [error]
    for link in chain:
        yield from (frame for frame, _ in walk_tb(link.__traceback__) if _has_finished(frame))
        for earlier in (link.__cause__, link.__context__):
            if earlier is not None and not any(earlier is it for it in chain):
                chain.append(earlier)


def _has_finished(frame: FrameType) -> bool:
    """A task or generator that has caught the error lives on, and may change its variables at any time."""
    return gc.is_tracked(frame)  # The collector tracks a frame only once its function has finished.
