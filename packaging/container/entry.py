#!/opt/blockstore/bin/python -I
"""blockstore-container: the entry point of the blockstore container image.

    start [OPTION...]      Create a node if /data has none, then run `blockstore node start` with the options.
    health                 Exit with 0 if the node is an active member of its cluster, and with 1 otherwise.
    credential NAME ROLE   Create a credential and write it to standard output.
    credential NAME join NODE
                           The same for a join credential with which `start` replaces the dead node NODE.
    client KEY ARG...      Run `blockstore ARG...` with a private copy of the credential file KEY.
                           `s3 serve` writes its access log to standard output by default.

`start` is safe to interrupt and repeat. It reads these environment variables:

    NODE_ADVERTISE   The HOST:PORT at which clients and other nodes reach this node.
    BLOCKSTORE       The cluster's nodes, as tcp://HOST:PORT,HOST:PORT,...
    NODE_FIRST       The HOST:PORT of the node that creates the cluster. All other nodes join it.
    NODE_JOIN_FILE   The path at which this node waits for its join credential.
    NODE_ZONE        The node's zone. The default is the advertised host name.
    NODE_METRICS_TOKEN_FILE
                     The file with the token that reveals names in metrics. It is optional.
    NODE_ENCRYPT     With `true`, a new node is encrypted with the key in BLOCKSTORE_DISK_KEY_FILE.
    NODE_RECOVERY_KEY_FILE
                     The recovery key of a new encrypted node. It is optional.

Without NODE_ADVERTISE, `start` runs a single-node S3 server instead, and `health` checks its readiness:

    S3_ACCESS_KEY    The ID of the admin access key.
    S3_SECRET_KEY    Its secret. Alternatively, S3_SECRET_KEY_FILE names a file that contains it.
    S3_BUCKETS       The buckets to create, separated by commas.

docs/operating/containers.md lists the other variables of the S3 server.
"""

from __future__ import annotations

import http.client
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

COMMAND = "/usr/bin/blockstore"
DATA = Path("/data")
NODE = DATA / "node"
"""A subdirectory, because a node needs an empty directory and a new volume may contain `lost+found`."""
ADMIN_KEY = DATA / "admin.pem"
METRICS_PORT = 7442
S3_PORT = 9000
EXIT_USAGE = 64
RESPONSE_SECONDS = 3.0
POLL_SECONDS = 0.5
RETRY_SECONDS = 10.0
REPLACES = "Replaces: "
"""The first line of a join credential can name a dead node, because all pods have the same environment."""


def main() -> int:
    match sys.argv[1:]:
        case ["start", *options]:
            start_s3(options) if is_s3_server() else start(options)
        case ["health"]:
            return check_health()
        case ["credential", name, role]:
            return print_credential(name, role)
        case ["credential", name, "join", node]:
            return print_credential(name, "join", node)
        case ["client", key, *arguments]:
            run_client(Path(key), arguments)
    log(str(__doc__))
    return 0 if sys.argv[1:] == ["--help"] else EXIT_USAGE


def is_s3_server() -> bool:
    has_settings = any(name.startswith(("S3_", "MINIO_")) for name in os.environ)
    return has_settings and not os.environ.get("NODE_ADVERTISE")


def start_s3(options: list[str]) -> NoReturn:
    # These imports are slow, and the health check does not need them.
    from blockstore.errors import BlockStoreError
    from blockstore_cli.gateways.container import prepare_server

    if options:
        exit_with_usage_error("The S3 server takes no arguments. Configure it with environment variables.")
    try:
        arguments = prepare_server(DATA, os.environ)
    except BlockStoreError as error:
        log(str(error))
        sys.exit(error.exit_code)
    os.execv(COMMAND, [COMMAND, *arguments])


def start(options: list[str]) -> NoReturn:
    own_address = os.environ.get("NODE_ADVERTISE") or exit_with_usage_error(
        "Set NODE_ADVERTISE for a cluster node, or S3_ACCESS_KEY and S3_SECRET_KEY for an S3 server."
    )
    address_options = [
        "--listen",
        "0.0.0.0:7440",
        "--advertise",
        own_address,
        "--metrics",
        f"0.0.0.0:{METRICS_PORT}",
    ]
    if not os.access(DATA, os.W_OK):
        exit_with_usage_error(
            f"User {os.getuid()} cannot write to {DATA}. Mount a volume there that belongs to this user."
        )
    make_keys_private()
    if not (NODE / "node.json").exists():
        if (DATA / "store").exists():
            exit_with_usage_error(f"{DATA} holds an S3 server. Unset NODE_ADVERTISE, or mount a new volume.")
        zone = os.environ.get("NODE_ZONE") or own_address.rpartition(":")[0]
        create_node(own_address, [str(NODE), *address_options, "--zone", zone, *encryption_options()])
    os.execv(COMMAND, [COMMAND, "node", "start", str(NODE), *address_options, *copy_token(), *options])


def encryption_options() -> list[str]:
    if (value := os.environ.get("NODE_ENCRYPT") or "false") not in ("true", "false"):
        exit_with_usage_error(f"NODE_ENCRYPT must be true or false, not {value!r}.")
    recovery_key = os.environ.get("NODE_RECOVERY_KEY_FILE")
    return ["--encrypt"] * (value == "true") + ([f"--recovery-key={recovery_key}"] if recovery_key else [])


def copy_token() -> list[str]:
    """Return the option for a private copy of the metrics token, because a secret is group-readable."""
    if not (path := os.environ.get("NODE_METRICS_TOKEN_FILE")):
        return []
    try:
        token = Path(path).read_bytes()
    except FileNotFoundError:
        log(f"There is no metrics token at {path}, so metrics contain no names.")
        return []
    except OSError as error:
        exit_with_usage_error(f"Cannot read the metrics token {path}: {error.strerror}.")
    descriptor, copy = tempfile.mkstemp(prefix="metrics-token-")
    with os.fdopen(descriptor, "wb") as private:
        private.write(token)
    return ["--metrics-token-file", copy]


def check_health() -> int:
    port, path = (S3_PORT, "/readyz") if is_s3_server() else (METRICS_PORT, "/healthz")
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=RESPONSE_SECONDS)
    if is_s3_server() and os.environ.get("S3_TLS_FILE"):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # It is not issued for loopback.
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=RESPONSE_SECONDS, context=context)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        log(response.read().decode().strip())
    except (OSError, http.client.HTTPException) as error:
        log(f"The server did not respond to the health check: {error}")
        return 1
    return 0 if response.status == 200 else 1


def print_credential(name: str, role: str, replaced: str = "") -> int:
    """Create a credential and print it. The image has neither `cat` nor the `tar` that `kubectl cp` needs."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "made.pem")
        create = [COMMAND, "credential", "create", name, "--role", role, "--out", str(path)]
        create += [f"--replace={replaced}"] if replaced else []
        code = subprocess.call(create, stdout=subprocess.DEVNULL)
        if code == 0:
            sys.stdout.write((f"{REPLACES}{replaced}\n" if replaced else "") + path.read_text())
    return code


def run_client(key: Path, arguments: list[str]) -> NoReturn:
    """Run the command with a copy of `key`, because it rejects the group-readable file of a secret."""
    from blockstore.codec.credential import parse_bundle
    from blockstore.errors import InvalidRequest

    content = wait_for(key, role="ROLE")
    try:
        parse_bundle(content, str(key))  # The command's own message would name the copy.
    except InvalidRequest as error:
        exit_with_usage_error(str(error))
    descriptor, copy = tempfile.mkstemp(suffix=".pem")
    with os.fdopen(descriptor, "wb") as private:
        private.write(content)
    os.execve(COMMAND, [COMMAND, *with_access_log(arguments)], {**os.environ, "BLOCKSTORE_CREDENTIALS": copy})


def with_access_log(arguments: list[str]) -> list[str]:
    """Turn on the access log of `s3 serve`. The user's own `--access-log` comes later, and therefore wins."""
    for end in range(2, len(arguments) + 1):
        if arguments[end - 2 : end] == ["s3", "serve"]:
            return [*arguments[:end], "--access-log=-", *arguments[end:]]
    return arguments


def make_keys_private() -> None:
    """Make the key files private. Kubernetes may open them to the pod's `fsGroup`, which the node rejects."""
    for path in (ADMIN_KEY, *NODE.glob("*.pem"), *NODE.glob("*.key")):
        if path.exists() and path.stat().st_mode & 0o077:
            path.chmod(0o600)


def create_node(own_address: str, arguments: list[str]) -> None:
    nodes = os.environ.get("BLOCKSTORE", "").removeprefix("tcp://").split(",")
    peers = [node for node in nodes if node and node != own_address]
    if own_address == os.environ.get("NODE_FIRST") and not is_cluster_reachable(peers):
        init = [COMMAND, "cluster", "init", *arguments, "--credentials-out", str(ADMIN_KEY)]
        if code := subprocess.call(init, stdout=subprocess.DEVNULL):
            sys.exit(code)
        log(f"Created a new cluster. Its admin credential is {ADMIN_KEY}.")
    elif peers:
        join(Path(require_env("NODE_JOIN_FILE")), [*arguments, "--store", "tcp://" + ",".join(peers)])
    else:
        exit_with_usage_error(
            f"Set BLOCKSTORE to the nodes to join, or set NODE_FIRST={own_address} to create a cluster."
        )


def is_cluster_reachable(peers: list[str]) -> bool:
    """Return True if any peer accepts connections.

    This keeps a first node that lost its volume from creating a second cluster. A node listens only if it has
    joined or has a credential to join.
    """
    for peer in peers:
        host, _, port = peer.rpartition(":")
        if not port.isdecimal():
            exit_with_usage_error(f"{peer!r} in BLOCKSTORE has no port. Use the form node-2:7440.")
        with suppress(OSError), socket.create_connection((host.strip("[]"), int(port)), RESPONSE_SECONDS):
            log(f"{peer} is reachable, so the cluster already exists. This node will join it.")
            return True
    return False


def join(credential: Path, arguments: list[str]) -> None:
    """Retry until the node has joined: names may resolve late, or the credential may be replaced."""
    while True:
        options, content = split_join_options(wait_for(credential))
        # A mounted secret belongs to root and is group-readable, but the command requires a private file.
        with tempfile.NamedTemporaryFile(suffix=".pem") as private:
            private.write(content)
            private.flush()
            command = [COMMAND, "cluster", "join", *arguments, *options, "--credentials", private.name]
            if subprocess.call(command, stdout=subprocess.DEVNULL) == 0:
                break
        log(f"Joining with {credential} failed. Retrying in {RETRY_SECONDS:.0f} s.")
        time.sleep(RETRY_SECONDS)
    try:
        credential.unlink(missing_ok=True)
        log("This node has joined the cluster.")
    except OSError:
        log(f"This node has joined. Delete the secret mounted at {credential}, which contains its key.")


def split_join_options(content: bytes) -> tuple[list[str], bytes]:
    """Return the options that the first line of a join credential asks for, and the credential itself."""
    line, _, rest = content.partition(b"\n")
    if not line.startswith(REPLACES.encode()):
        return [], content
    return [f"--replace={line.decode(errors='replace').removeprefix(REPLACES).strip()}"], rest


def wait_for(credential: Path, role: str = "join") -> bytes:
    logged_reason = ""
    while True:
        try:
            if content := credential.read_bytes():
                return content
            reason = "it is empty"
        except OSError as error:
            reason = str(error.strerror)
        if reason != logged_reason:
            create = f"credential create NAME --role {role}"
            log(f"Waiting for {credential} ({reason}). Create it with `{create}`.")
            logged_reason = reason
        time.sleep(POLL_SECONDS)


def require_env(name: str) -> str:
    return os.environ.get(name) or exit_with_usage_error(f"Set {name}. See `blockstore-container --help`.")


def log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def exit_with_usage_error(text: str) -> NoReturn:
    log(text)
    sys.exit(EXIT_USAGE)


if __name__ == "__main__":
    sys.exit(main())
