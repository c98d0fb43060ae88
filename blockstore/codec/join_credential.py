"""Format of a join credential: a client bundle plus a bundle for each joining node.

Each node's bundle follows the client's as a base64 block labeled `BLOCKSTORE NODE`. `parse_bundle` skips
those blocks, so every release can read the file as a client bundle. No bundle contains the CA key.
"""

from __future__ import annotations

import base64
import re
import textwrap
from dataclasses import dataclass

from blockstore.codec.credential import Authority, Bundle, issue, parse_bundle
from blockstore.errors import InvalidRequest
from blockstore.runtime.disk.secret_file import read_secret_file, write_secret_file
from blockstore.text_file import decode_text_file

_BEGIN, _END = "-----BEGIN BLOCKSTORE NODE-----", "-----END BLOCKSTORE NODE-----"
_BLOCK = re.compile(f"{_BEGIN}([^-]*){_END}")
_LINE_CHARS = 64


@dataclass(frozen=True, slots=True)
class JoinCredential:
    client: Bundle  # Authenticates the join request.
    node: Bundle  # Becomes the node's node.pem.
    further_nodes: tuple[Bundle, ...] = ()  # For further nodes on the same machine.

    def to_pem(self) -> str:
        """Return the client bundle as PEM, followed by each node bundle in a Base64 block."""
        return self.client.to_pem() + "".join(map(_format_block, (self.node, *self.further_nodes)))


def _format_block(node: Bundle) -> str:
    lines = textwrap.wrap(base64.b64encode(node.to_pem().encode()).decode(), _LINE_CHARS)
    return "\n".join((_BEGIN, *lines, _END, ""))


def issue_join_credential(authority: Authority, name: str, n_nodes: int = 1) -> JoinCredential:
    """Issue a client bundle for `name` and node bundles named after its fingerprint."""
    client = issue(authority, "client", name)
    first = f"n-{client.fingerprint[:12]}"
    further = tuple(issue(authority, "node", f"{first}-{number}") for number in range(2, n_nodes + 1))
    return JoinCredential(client, issue(authority, "node", first), further)


def write_join_credential(path: str, credential: JoinCredential) -> None:
    write_secret_file(path, credential.to_pem().encode(), "credential file")


def read_for_joining(path: str) -> tuple[Bundle, tuple[Bundle, ...]]:
    """Return the client bundle at `path`, and any node bundles. Raises like `read_bundle`."""
    content = read_secret_file(path, "credential file")
    client = parse_bundle(content, path)
    text = decode_text_file(content)
    damaged = InvalidRequest(f"The node certificate in {path!r} is damaged. Copy the file again.")
    try:
        nodes = tuple(parse_bundle(base64.b64decode(block), path) for block in _BLOCK.findall(text))
    except (ValueError, InvalidRequest) as error:
        raise damaged from error
    if len(nodes) != text.count(_BEGIN) or any(
        node.identity[0] != "node" or node.ca_certificate != client.ca_certificate for node in nodes
    ):
        raise damaged
    return client, nodes
