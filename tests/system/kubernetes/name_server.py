"""A substitute for CoreDNS that resolves the pods of headless services (RFC 1035, address records only)."""

from __future__ import annotations

import socket
import struct
import time
from typing import NoReturn

from tests.system.kubernetes.api import HOST, fetch

DOMAIN = "cluster.local"
CACHE_SECONDS = 1
HEADER_BYTES = 12
TYPE_A = CLASS_INTERNET = 1
NAME_ERROR = 3
AUTHORITATIVE_RESPONSE = 0x8580
POINTER_TO_QUESTION = 0xC000 | HEADER_BYTES


def serve_names() -> NoReturn:
    addresses, expiry = {}, 0.0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener:
        listener.bind((HOST, 53))
        while True:
            query, client = listener.recvfrom(512)
            if time.monotonic() > expiry:
                addresses, expiry = fetch_addresses(), time.monotonic() + CACHE_SECONDS
            listener.sendto(build_response(query, addresses), client)


def fetch_addresses() -> dict[str, list[str]]:
    addresses: dict[str, list[str]] = {}
    for endpoint_slice in fetch("/apis/discovery.k8s.io/v1/endpointslices")["items"]:
        metadata = endpoint_slice["metadata"]
        service = f"{metadata['labels']['kubernetes.io/service-name']}.{metadata['namespace']}.svc.{DOMAIN}"
        for endpoint in endpoint_slice["endpoints"] or []:
            if endpoint["conditions"].get("ready") and "hostname" in endpoint:
                for name in (service, f"{endpoint['hostname']}.{service}"):
                    addresses.setdefault(name, []).extend(endpoint["addresses"])
    return addresses


def build_response(query: bytes, addresses: dict[str, list[str]]) -> bytes:
    labels, offset = [], HEADER_BYTES
    while length := query[offset]:
        labels.append(query[offset + 1 : offset + 1 + length].decode().lower())
        offset += 1 + length
    name, question = ".".join(labels), query[HEADER_BYTES : offset + 5]
    (record_type,) = struct.unpack_from("!H", query, offset + 1)
    record = struct.pack("!HHHIH", POINTER_TO_QUESTION, TYPE_A, CLASS_INTERNET, CACHE_SECONDS, 4)
    matches = addresses.get(name, []) if record_type == TYPE_A else []
    answers = [record + socket.inet_aton(address) for address in matches]
    flags = AUTHORITATIVE_RESPONSE | (0 if name in addresses else NAME_ERROR)
    return query[:2] + struct.pack("!5H", flags, 1, len(answers), 0, 0) + question + b"".join(answers)
