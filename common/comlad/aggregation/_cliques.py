"""Find large cliques of a graph through small vertex covers of its complement.

A conflict is an edge of the complement. A set of vertices is a clique exactly if the remaining
vertices cover all conflicts. The search for a small cover branches: a cover contains either a given
vertex or every vertex that conflicts with it. Sets of vertices are integer bitmasks.
"""

import numpy as np
from numpy.typing import NDArray


class Conflicts:
    """The conflicts between n vertices, from a symmetric n×n matrix; the diagonal is ignored."""

    def __init__(self, matrix: NDArray[np.bool_]) -> None:
        apart = matrix & ~np.eye(len(matrix), dtype=bool)
        rows = np.packbits(apart, axis=1, bitorder="little")
        self._of = [int.from_bytes(row.tobytes(), "little") for row in rows]
        self._all = (1 << len(matrix)) - 1

    def cover(self, budget: int) -> int | None:
        """A set of at most `budget` vertices that covers all conflicts; None if there is none."""
        return self._cover(self._all, budget)

    def first_clique(self, size: int) -> list[int] | None:
        """The first clique of `size` vertices in lexicographic order; None if there is none."""
        budget = len(self._of) - size
        outside = self.cover(budget)
        if outside is None:
            return None
        clique: list[int] = []
        chosen = removed = 0
        for vertex, conflicts in enumerate(self._of):
            if len(clique) == size:
                break
            if removed >> vertex & 1:
                continue
            # The complement of `outside` is a clique that extends the chosen vertices.
            # Search again only if that clique lacks this vertex.
            if outside >> vertex & 1:
                others = removed | conflicts
                rest = self._all & ~(chosen | 1 << vertex | others)
                cover = self._cover(rest, budget - others.bit_count())
                if cover is None:
                    removed |= 1 << vertex
                    continue
                outside = others | cover
            clique.append(vertex)
            chosen |= 1 << vertex
            removed |= conflicts
        return clique

    def _cover(self, among: int, budget: int) -> int | None:
        """Like `cover`, but restricted to the vertices in `among`."""
        forced, among, busiest, degree, conflicts = self._reduce(among, budget)
        budget -= forced.bit_count()
        if budget < 0 or conflicts > budget * degree:
            return None
        if not conflicts:
            return forced
        vertex = 1 << busiest
        neighbors = self._of[busiest] & among
        cover = self._cover(among & ~vertex, budget - 1)
        if cover is not None:
            return forced | vertex | cover
        if degree == 2:  # only cycles remain, and all vertices of a cycle are equivalent
            return None
        cover = self._cover(among & ~(vertex | neighbors), budget - degree)
        return None if cover is None else forced | neighbors | cover

    def _reduce(self, among: int, budget: int) -> tuple[int, int, int, int, int]:
        """Find the vertices of a cover that need no branching.

        A vertex with more conflicts than the budget is in every cover. If a vertex has a single
        conflict, some smallest cover contains its neighbor.

        Returns:
            The forced vertices, the vertices that still have conflicts, the vertex with the most
            conflicts, its degree, and the total number of conflicts.
        """
        forced = 0
        while True:
            busiest = degree = total = 0
            again = False
            rest = among
            while rest:
                bit = rest & -rest
                rest ^= bit
                if not among & bit:
                    continue
                neighbors = self._of[bit.bit_length() - 1] & among
                count = neighbors.bit_count()
                if count == 0:
                    among ^= bit
                elif count > budget or count == 1:
                    removed = bit if count > budget else neighbors
                    forced |= removed
                    among &= ~removed
                    budget -= 1
                    again = True
                    if budget < 0:
                        return forced, among, 0, 0, 0
                else:
                    total += count
                    if count > degree:
                        busiest, degree = bit.bit_length() - 1, count
            if not again:
                return forced, among, busiest, degree, total // 2
