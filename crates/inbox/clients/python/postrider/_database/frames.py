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

#: A plain SQL error can interrupt a generator of these packages, or one that was passed to them.
_LIBRARIES = ("django.", "psycopg.", "sqlalchemy.")
#: How many references are followed from a variable to an iterator, such as an attribute of `self`.
_DEPTH_TO_ITERATOR = 4
#: How many are followed from there to a generator, as through `csv.DictReader`.
_DEPTH_TO_GENERATOR = 5
#: With more objects at one depth, the search would delay the rollback, so all frames are cleared instead.
_BREADTH = 10_000


def release_generators(error: BaseException) -> None:
    """Clears the frames in which a variable is an unfinished generator, so that its cleanup runs now.

    Another frame can refer to the same generator, for example in the `*args` of a decorator, or to another
    one through an iterator. While one of those survives, the other frames are therefore cleared too,
    beginning with the innermost.
    """
    frames = list(_frames_of(error))
    own = [it for it in frames if not str(it.f_globals.get("__name__")).startswith(_LIBRARIES)]
    try:
        if not any(map(_holds_generator, own)):
            return
        unfinished = WeakSet(_generators_near(own))
    except OverflowError:
        release_all(error)
        return
    except BaseException:
        release_all(error)  # The generators must end even if the search for them has failed.
        raise
    for frame in sorted(reversed(frames), key=lambda it: not _holds_generator(it)):
        if unfinished:
            _clear(frame)


def release_all(error: BaseException) -> None:
    """Clears every frame. A generator that nothing else refers to runs its cleanup during this call."""
    for frame in _frames_of(error):
        _clear(frame)


def _variables(frame: FrameType) -> list[object]:
    if not frame.f_code.co_flags & CO_OPTIMIZED:
        return []  # This is no function. The variables of `eval` are in any mapping of the application.
    return list(frame.f_locals.values())


def _holds_generator(frame: FrameType) -> bool:
    return any(map(_is_unfinished, _variables(frame)))


def _is_unfinished(value: object) -> bool:
    # isinstance() would evaluate a lazy proxy.
    return type(value) is GeneratorType and getgeneratorstate(value) == GEN_SUSPENDED


def _generators_near(frames: Iterable[FrameType]) -> Iterator[object]:
    """The unfinished generators among the variables, and those behind an iterator such as `enumerate`."""
    nearby = _reached((it for frame in frames for it in _variables(frame)), _DEPTH_TO_ITERATOR)
    # hasattr() could run the application's metaclass.
    iterators = (it for it in nearby if any("__next__" in vars(kind) for kind in type(it).__mro__))
    return filter(_is_unfinished, _reached(iterators, _DEPTH_TO_GENERATOR))


def _reached(values: Iterable[object], depth: int) -> Iterator[object]:
    level = list(values)
    yield from level
    for _ in range(depth):
        level = list(islice((it for value in level for it in _held_by(value)), _BREADTH))
        if len(level) == _BREADTH:
            raise OverflowError
        yield from level


def _held_by(value: Any) -> list[object]:
    if type(value) is GeneratorType:
        frame = value.gi_frame
        return list(frame.f_locals.values()) if frame else []
    if type(value) is FunctionType:
        return list(value.__closure__ or ())
    # These would lead to the whole program, as the globals of a function would.
    is_global = issubclass(type(value), (type, ModuleType, FrameType))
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
    if not code.co_flags & (CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR):
        return True
    # Both are read in one call, so that the frame cannot continue on another thread in between.
    caller, position = attrgetter("f_back", "f_lasti")(frame)
    if caller:
        return False  # Such a frame has a caller only while it is running.
    # Python 3.10 waits just before the YIELD_FROM of an `await` or a `yield from`. The frames of a compiled
    # extension have no instructions.
    instructions = [opname[it] for it in code.co_code[position : position + 4 : 2]]
    return instructions[:1] != ["YIELD_VALUE"] and instructions[1:] != ["YIELD_FROM"]
