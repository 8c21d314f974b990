from pathlib import Path

import pytest
from support.local_hosts import Laptop, new_laptop
from support.systems import needs_posix


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(needs_posix("--hosts"))


@pytest.fixture
def laptop(tmp_path: Path) -> Laptop:
    return new_laptop(tmp_path)
