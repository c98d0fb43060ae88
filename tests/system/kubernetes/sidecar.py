"""Make one CSI call, as a sidecar would: `SOCKET CALL REQUEST`. The request and the response are JSON.

The test passes this file to the Python of the controller's container.
"""

from __future__ import annotations

import sys

import grpc
import msgspec

from blockstore.gateway.csi import messages
from blockstore.gateway.csi.wire import decode_message, encode_message

TIMEOUT_SECONDS = 120


def main(socket: str, name: str, fields: str) -> None:
    call = getattr(messages, name)
    request = encode_message(msgspec.json.decode(fields, type=call.request_type))
    with grpc.insecure_channel(f"unix://{socket}") as channel:
        response = channel.unary_unary(call.path)(request, TIMEOUT_SECONDS, wait_for_ready=True)
    print(msgspec.json.encode(decode_message(call.response_type, response)).decode())


if __name__ == "__main__":
    main(*sys.argv[1:])
