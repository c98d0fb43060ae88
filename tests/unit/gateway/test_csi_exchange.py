"""The exchange of descriptors between the node plugin and the mounter, with the test as the peer."""

from __future__ import annotations

import json
import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from blockstore.errors import ProtocolViolation
from blockstore.gateway.csi.exchange import (
    ExchangeMessage,
    Leave,
    MayLeave,
    Release,
    Reply,
    StagedMount,
    Synced,
    decode_exchange_message,
    encode_exchange_message,
)
from blockstore.gateway.csi.exchange_driver import DescriptorExchange

MOUNT = StagedMount("a" * 32, "images", "v3", False, "/stage", 51)
VERSION_1 = {
    "version": 1, "type": "mount", "mount_id": "a" * 32, "tree": "images", "snapshot": "v3",
    "is_alone": False, "staging_path": "/stage", "device": 51,
}  # fmt: skip


class Side(DescriptorExchange):
    """Answers Release, which shows the test that all earlier messages were handled."""

    def _handle(self, message: ExchangeMessage) -> None:
        if isinstance(message, Release):
            self._send(Reply(message.request_id, 0, ""))


class Peer:
    def __init__(self, side: Side) -> None:
        self.socket, self._other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.socket.settimeout(30)
        self._thread = threading.Thread(target=side._converse, args=(self._other_end,))
        self._thread.start()

    def __enter__(self) -> Peer:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
        self._thread.join()
        self._other_end.close()

    def send(self, message: ExchangeMessage, *descriptors: int) -> None:
        socket.send_fds(self.socket, [encode_exchange_message(message)], descriptors)

    def receive(self) -> ExchangeMessage:
        packet, descriptors, _, _ = socket.recv_fds(self.socket, 4096, 1)
        message = decode_exchange_message(packet)
        assert len(descriptors) == isinstance(message, StagedMount)
        for descriptor in descriptors:
            os.close(descriptor)
        return message


@pytest.fixture
def descriptor() -> Iterator[int]:
    """Like a mounted `/dev/fuse`, this descriptor never polls POLLERR."""
    with open(os.devnull) as file:
        yield file.fileno()


@pytest.mark.parametrize("is_plugin", [True, False])
def test_only_the_mounter_makes_promises_while_it_wants_to_exit(descriptor, is_plugin) -> None:
    side = Side(is_plugin=is_plugin)
    with ThreadPoolExecutor(1) as pool:
        with Peer(side) as peer:
            peer.send(MOUNT, descriptor)
            peer.send(Synced())
            peer.send(Release(0, "/stage"))
            while peer.receive() != Reply(0, 0, ""):
                pass
            left = pool.submit(side.leave)
            assert peer.receive() == Leave()
            peer.send(Leave())
            peer.send(Release(1, "/stage"))
            answers = [peer.receive() for _ in range(1 if is_plugin else 2)]
        with Peer(side) as successor:
            successor.send(Synced())
            received = [successor.receive() for _ in range(3)]
            has_left_early = left.done()
            successor.send(MayLeave())
            left.result()
    os.close(side._held[MOUNT.mount_id].descriptor)
    assert answers == [MayLeave()] * (not is_plugin) + [Reply(1, 0, "")]
    assert received == [MOUNT, Synced(), Leave()]
    assert not has_left_early


def test_version_1_is_pinned() -> None:
    assert json.loads(encode_exchange_message(MOUNT)) == VERSION_1


@pytest.mark.parametrize(
    "change",
    [
        {"version": 2},
        {"type": "other"},
        {"mount_id": "../.."},
        {"device": "51"},
        {"is_alone": 0},
        {"more": 1},
    ],
)
def test_unknown_input_is_refused(change) -> None:
    with pytest.raises(ProtocolViolation):
        decode_exchange_message(json.dumps(VERSION_1 | change).encode())
