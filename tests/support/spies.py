"""Containers that all copies of a custom component share, so that a test can observe its calls."""

from typing import Any, Self

# The names of the methods that a plug-in file has reported.
CALLED: set[str] = set()
# The widths of the matrices that a plug-in file has reported.
WIDTHS: list[int] = []


class _Shared:
    def __deepcopy__(self, memo: object) -> Self:
        return self

    def __reduce_ex__(self, protocol: object) -> tuple[type, tuple[()]]:
        return type(self), ()  # the contents do not count as the component's state


class SharedList(_Shared, list[Any]):
    pass


class SharedDict(_Shared, dict[Any, Any]):
    pass
