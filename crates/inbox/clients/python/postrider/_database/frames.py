"""Clears the frames in an error's traceback, except those that a task or a generator still needs."""

import gc
import sys
from collections.abc import Iterator
from contextlib import suppress
from dis import opname
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from operator import attrgetter
from traceback import walk_tb
from types import FrameType


def release_all(error: BaseException) -> None:
    """Clears every frame. A generator that nothing else refers to runs its cleanup during this call."""
    for frame in clearable_frames(error):
        clear(frame)


def clear(frame: FrameType) -> None:
    with suppress(RuntimeError):  # The frame is still running.
        frame.clear()
        # Before Python 3.13, this attribute is a copy of the variables. Reading it updates the copy.
        _ = frame.f_locals


def clearable_frames(error: BaseException) -> Iterator[FrameType]:
    """The frames that may be cleared, of an error and of those that have led to it."""
    chain = [error]
    for link in chain:
        yield from (frame for frame, _ in walk_tb(link.__traceback__) if _may_be_cleared(frame))
        for earlier in (link.__cause__, link.__context__):
            if earlier is not None and not any(earlier is it for it in chain):
                chain.append(earlier)


def _may_be_cleared(frame: FrameType) -> bool:
    """A task or generator that has caught the error lives on. Before Python 3.13, clearing would end it."""
    if sys.version_info >= (3, 11):
        return gc.is_tracked(frame)  # The collector tracks a frame only once its function has finished.
    return not _can_resume_on_python_3_10(frame)


def _can_resume_on_python_3_10(frame: FrameType) -> bool:
    """Whether the frame belongs to a generator or a coroutine that is running or suspended."""
    code = frame.f_code
    if not code.co_flags & (CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR):
        return False
    # Both are read in one call, so that the frame cannot continue on another thread in between.
    caller, position = attrgetter("f_back", "f_lasti")(frame)
    if caller:
        return True  # Such a frame has a caller only while it is running.
    # A frame waits at a YIELD_VALUE, or just before the YIELD_FROM of an `await` or a `yield from`. The
    # frames of a compiled extension have no instructions.
    instructions = [opname[it] for it in code.co_code[position : position + 4 : 2]]
    return instructions[:1] == ["YIELD_VALUE"] or instructions[1:] == ["YIELD_FROM"]
