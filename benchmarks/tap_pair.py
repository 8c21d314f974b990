"""Create two connected tap interfaces, and relay their packets until killed. Requires Linux.

A packet crosses with a virtio header, as it does between a host and its virtual machine. Unlike a
veth pair, this loses the number of segments in a large packet.
"""

import argparse
import fcntl
import os
import select
import struct
from contextlib import suppress

# From include/uapi/linux/if_tun.h.
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_FLAGS = 0x0002 | 0x1000 | 0x4000  # IFF_TAP, IFF_NO_PI and IFF_VNET_HDR
_OFFLOADS = 0x01 | 0x02 | 0x04  # TUN_F_CSUM, TUN_F_TSO4 and TUN_F_TSO6
_MAX_PACKET_BYTES = 2**17


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs=2, metavar="NAME")
    left, right = map(_create_tap, parser.parse_args().names)
    peers = {left: right, right: left}
    print("ready", flush=True)

    while True:
        readable, _, _ = select.select(list(peers), [], [])
        for tap in readable:
            packet = os.read(tap, _MAX_PACKET_BYTES)
            with suppress(OSError):  # the peer is not up yet
                os.write(peers[tap], packet)


def _create_tap(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _FLAGS))
    fcntl.ioctl(tap, _TUNSETOFFLOAD, _OFFLOADS)
    return tap


if __name__ == "__main__":
    main()
