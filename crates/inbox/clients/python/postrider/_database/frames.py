"""Releases the variables of a failed handler, which the traceback of its error keeps alive.

A generator among them runs its cleanup when the garbage collector finds it. That can be on any thread, in the
transaction of another message, and while the driver holds its lock. Error reporters show those variables, so
an adapter releases no more of them than it must.
"""

import gc
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dis import opname
from inspect import (
    CO_ASYNC_GENERATOR,
    CO_COROUTINE,
    CO_GENERATOR,
    CO_OPTIMIZED,
    GEN_SUSPENDED,
    getgeneratorstate,
)
from itertools import islice
from operator import attrgetter
from traceback import walk_tb
from types import FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any
from weakref import WeakSet

#: How many references are followed from a generator to one that feeds it, as through `csv.DictReader`.
_DEPTH = 6
#: The most objects that are examined at each depth, so that a large list does not delay the rollback.
_BREADTH = 10_000


def release_generators(error: BaseException) -> None:
    """Clears the frames in which a variable is an unfinished generator, so that its cleanup runs now.

    Another frame can refer to the same generator, for example in the `*args` of a decorator, or to the
    generator that feeds it. While one of those survives, the other frames are therefore cleared too,
    beginning with the innermost.
    """
    frames = list(_frames_of(error))
    unfinished = WeakSet(_with_sources(it for frame in frames for it in _generators_in(frame)))
    for frame in sorted(reversed(frames), key=lambda it: not _generators_in(it)):
        if unfinished:
            _clear(frame)


def release_all(error: BaseException) -> None:
    """Clears every frame. A generator that nothing else refers to runs its cleanup during this call."""
    for frame in _frames_of(error):
        _clear(frame)


def _generators_in(frame: FrameType) -> list[object]:
    if not frame.f_code.co_flags & CO_OPTIMIZED:
        return []  # This is no function. The variables of `eval` are in any mapping of the application.
    return [it for it in list(frame.f_locals.values()) if _is_unfinished(it)]


def _is_unfinished(value: object) -> bool:
    # isinstance() would evaluate a lazy proxy.
    return type(value) is GeneratorType and getgeneratorstate(value) == GEN_SUSPENDED


def _with_sources(generators: Iterable[object]) -> Iterator[object]:
    """The generators, and the unfinished ones that they reach, for example through `enumerate`."""
    level = list(generators)
    for _ in range(_DEPTH):
        yield from filter(_is_unfinished, level)
        level = list(islice((it for value in level for it in _held_by(value)), _BREADTH))


def _held_by(value: Any) -> list[object]:
    if type(value) is GeneratorType:
        frame = value.gi_frame
        return list(frame.f_locals.values()) if frame else []
    # These would lead to the whole program.
    is_global = issubclass(type(value), (type, ModuleType, FunctionType, FrameType))
    return [] if is_global else gc.get_referents(value)


def _clear(frame: FrameType) -> None:
    with suppress(RuntimeError):  # The frame is still running.
        frame.clear()
        # Before Python 3.13, this attribute is a copy of the variables. Reading it updates the copy.
        _ = frame.f_locals


def _frames_of(error: BaseException) -> Iterator[FrameType]:
    """The frames that may be cleared, of an error and of those that have led to it."""
    chain = [error]
    for link in chain:
        yield from (frame for frame, _ in walk_tb(link.__traceback__) if _may_be_cleared(frame))
        for earlier in (link.__cause__, link.__context__):
            if earlier is not None and not any(earlier is it for it in chain):
                chain.append(earlier)


def _may_be_cleared(frame: FrameType) -> bool:
    code = frame.f_code
    # A task or generator that has caught the error lives on, and before Python 3.13, clearing would end it.
    if sys.version_info >= (3, 11):
        return gc.is_tracked(frame)  # The collector tracks a frame only once its function has finished.
    # Both are read in one call, so that the frame cannot continue on another thread in between.
    caller, position = attrgetter("f_back", "f_lasti")(frame)
    if caller and code.co_flags & (CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR):
        return False  # Such a frame has a caller only while it is running.
    # Python 3.10 waits just before the YIELD_FROM of an `await` or a `yield from`.
    last, *following = (opname[it] for it in code.co_code[position : position + 4 : 2])
    return last != "YIELD_VALUE" and following != ["YIELD_FROM"]
