"""Finds the unfinished generators of a failed handler, which the traceback of its error keeps alive.

Such a generator runs its cleanup when the garbage collector finds it. That can be on any thread, in the
transaction of another message, and while the driver holds its lock. Clearing a frame releases its variables
earlier. Error reporters show those variables, so an adapter releases no more of them than it must.
"""

import gc
from collections.abc import Iterable, Iterator
from inspect import CO_OPTIMIZED, GEN_SUSPENDED, getgeneratorstate
from itertools import islice
from types import FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any
from weakref import WeakSet

from .frames import clear, clearable_frames, release_all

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
    frames = list(clearable_frames(error))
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
            clear(frame)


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
