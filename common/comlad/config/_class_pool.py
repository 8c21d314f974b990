"""Copy the class of a plug-in, together with its class attributes and the globals of its file."""

from typing import NamedTuple
from weakref import WeakKeyDictionary

from comlad.config._hidden_state import Variable, has_only_constants, shared_checksums
from comlad.config._plugin_files import reloaded_class


class _Loan(NamedTuple):
    original: type
    checksums: dict[Variable, int]  # of the copy, before its use


class ClassPool:
    """Lends each copy of a class to one user at a time; safe to use from any thread.

    A new copy executes the plug-in's file, which is too slow for every round. The pool therefore
    reuses the copies that have no mutable shared variable, and come back unchanged.
    """

    def __init__(self) -> None:
        self._idle = WeakKeyDictionary[type, list[type]]()  # by the original class
        self._loans = WeakKeyDictionary[type, _Loan]()  # by the copy

    def take(self, original: type) -> type:
        """Return an unchanged copy of a class from a plug-in file."""
        try:
            copy = self._idle[original].pop()
        except LookupError:
            copy = reloaded_class(original)
        if has_only_constants(copy):
            self._loans[copy] = _Loan(original, shared_checksums(copy))
        return copy

    def give_back(self, copy: type) -> None:
        """End the use of a class. The pool keeps it only if it is certainly unchanged."""
        loan = self._loans.pop(copy, None)
        if loan is not None and shared_checksums(copy) == loan.checksums:
            self._idle.setdefault(loan.original, []).append(copy)
