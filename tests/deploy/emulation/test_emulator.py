import gc
from multiprocessing import Pipe

import pytest
from support.systems import needs_posix

from comlad.errors import ComladError
from comlad_deploy.emulation.emulator import Emulator


@needs_posix("link emulation needs Linux")
def test_a_request_to_an_exited_relay_leaves_no_error_for_the_garbage_collector() -> None:
    own_end, relay_end = Pipe()
    relay_end.close()

    with own_end, pytest.raises(ComladError, match="has exited") as caught:
        Emulator(server_pid=0, device_pids=(), _relay=own_end).measure()

    caught.value.__dict__["cycle"] = caught.value  # only the garbage collector can free it now
    del caught
    gc.collect()  # pytest fails the test if a finalizer raises
