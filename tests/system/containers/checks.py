"""Checks of the container image. The checks of a scenario run in order and build on each other.

Settings come from the compose file and the manifests, and commands from docs/operating/containers.md.
"""

from __future__ import annotations

import base64
import hmac
import http.client
import json
import os
import re
import shlex
from contextlib import closing
from dataclasses import replace
from email.utils import formatdate
from functools import partial

import yaml

from tests.support.bare_debian import run
from tests.support.paths import ROOT
from tests.support.waiting import LIMIT_SECONDS
from tests.system.containers.engine import Container, ContainerEngine, ContainerSettings, wait_until
from tests.system.containers.scenarios import run_scenario, summarize

PAGE = (ROOT / "docs/operating/containers.md").read_text()
COMPOSE = yaml.safe_load((ROOT / "packaging/container/compose.yaml").read_text())
S3_SERVICE = yaml.safe_load((ROOT / "packaging/container/compose-s3.yaml").read_text())["services"]["s3"]
MANIFESTS = yaml.safe_load_all((ROOT / "packaging/kubernetes/blockstore.yaml").read_text())
(STATEFUL_SET,) = (manifest for manifest in MANIFESTS if manifest["kind"] == "StatefulSet")
POD = STATEFUL_SET["spec"]["template"]["spec"]
(NODE,) = POD["containers"]
DATA = os.urandom(500_000).hex()


def service(name: str) -> ContainerSettings:
    definition = S3_SERVICE if name == "s3" else COMPOSE["services"][name]
    assert (definition["read_only"], definition["cap_drop"]) == (True, ["ALL"]), (
        "the test engine supports only these settings"
    )
    volumes = {at: volume for volume, at in (mount.split(":") for mount in definition["volumes"])}
    return ContainerSettings(
        name, definition["environment"], volumes, definition["tmpfs"], definition.get("command")
    )


def pod(name: str) -> ContainerSettings:
    fields = {"metadata.name": name, "metadata.namespace": "lab"}
    environment: dict[str, str] = {}
    for entry in NODE["env"]:
        value = entry.get("value") or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        environment[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], value)
    mount_paths = {entry["name"]: entry["mountPath"] for entry in NODE["volumeMounts"]}
    host = f"{name}.{STATEFUL_SET['spec']['serviceName']}.lab.svc"
    volumes = {mount_paths["data"]: name, mount_paths["join"]: "secret"}
    return ContainerSettings(
        host, environment, volumes, [mount_paths["tmp"]], NODE.get("args"), [mount_paths["join"]]
    )


def count_live(container: Container) -> tuple[int, int]:
    """Return the number of live nodes and the total number of nodes."""
    nodes = json.loads(container.execute("blockstore", "node", "list", "--json"))["nodes"]
    return sum(node["live"] for node in nodes), len(nodes)


class ContainerScenario:
    def __init__(self, engine: ContainerEngine) -> None:
        self.engine = engine
        self.nodes: dict[str, Container] = {}


class ImageChecks(ContainerScenario):
    def check_all_files_name_this_image(self):
        assert {definition["image"] for definition in COMPOSE["services"].values()} == {self.engine.tag}
        assert NODE["image"].endswith("/" + self.engine.tag)
        assert S3_SERVICE["image"] == self.engine.tag
        assert self.engine.tag in PAGE

    def check_the_dockerfile_has_the_same_settings(self):
        text = (ROOT / "packaging/container/Dockerfile").read_text().partition("FROM scratch\n")[2]
        instructions, image = dict(line.split(" ", 1) for line in text.splitlines()), self.engine.image
        assert instructions["USER"] == image["User"]
        assert instructions["ENV"].split() == image["Env"]
        assert json.loads(instructions["ENTRYPOINT"]) == image["Entrypoint"]
        assert json.loads(instructions["CMD"]) == image["Cmd"]
        assert instructions["VOLUME"].split() == list(image["Volumes"])
        assert instructions["EXPOSE"].split() == list(image["ExposedPorts"])
        assert (
            json.loads(instructions["HEALTHCHECK"].partition("CMD ")[2]) == image["Healthcheck"]["Test"][1:]
        )

    def check_missing_settings_are_named(self):
        for environment, named in (
            ({}, "Set NODE_ADVERTISE"),
            ({"NODE_ADVERTISE": "a:7440"}, "NODE_FIRST=a:7440"),
            ({"NODE_ADVERTISE": "a:7440", "BLOCKSTORE": "tcp://b:7440"}, "Set NODE_JOIN_FILE"),
        ):
            container = self.engine.start(ContainerSettings("a", environment, {"/data": "a"}, ["/tmp"]))
            container.wait_for_log(named)
            assert container.process.wait(LIMIT_SECONDS) == 64

    def check_a_missing_volume_is_named(self):
        self.engine.start(replace(service("node-1"), volumes={})).wait_for_log("Mount a volume")

    def check_it_has_no_shell_and_trusts_public_authorities(self):
        assert not (self.engine.root / "usr/bin/sh").exists()
        program = (
            "import botocore, ctypes, grpc, ssl; print(len(ssl.create_default_context().get_ca_certs()))"
        )
        container = self.engine.start(
            ContainerSettings("a", {}, {}, [], ["/opt/blockstore/bin/python", "-c", program])
        )
        assert container.process.wait(LIMIT_SECONDS) == 0
        assert int(container.log()) > 50


class S3ServerChecks(ContainerScenario):
    def check_it_serves_its_bucket_with_its_key(self):
        self.start("first-secret")
        assert self.send("PUT", "/uploads/x", "first-secret", DATA.encode())[0] == 200
        assert self.server.ask("/uploads/x", 9000) == 403
        assert self.server.ask("/minio/health/live", 9000) == 200
        assert self.server.ask("/", 9001) == 401

    def check_commands_reach_the_running_store(self):
        assert self.server.execute("blockstore", "cat", "uploads:x") == DATA

    def check_sigterm_ends_it_cleanly(self):
        assert self.server.stop() == 0
        assert "Traceback" not in self.server.log()
        assert "first-secret" not in self.server.log()

    def check_a_new_secret_replaces_the_old_one(self):
        self.start("second-secret")
        assert self.send("GET", "/uploads/x", "first-secret")[0] == 403
        assert self.send("GET", "/uploads/x", "second-secret") == (200, DATA.encode())

    def check_it_survives_a_kill_and_takes_new_options(self):
        self.server.kill()
        self.start("second-secret", S3_PUBLIC_BUCKETS="uploads", S3_ALLOW_PUBLIC_POLICIES="true")
        assert self.server.ask("/uploads/x", 9000) == 200
        self.server.kill()

    def check_the_health_check_works_with_tls(self):
        pem = self.engine.volume("tls", "/join") / "gateway.pem"
        request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=s3 -keyout - -out -"
        pem.write_text(run(*request.split()))
        settings = self.settings("second-secret", S3_TLS_FILE="/join/gateway.pem")
        self.server = self.engine.start(replace(settings, volumes=settings.volumes | {"/join": "tls"}))
        self.server.wait_for_log("Serving S3 at https")
        wait_until(self.server.is_healthy, "the S3 server is healthy")
        self.server.kill()

    def check_volumes_of_another_kind_are_refused(self):
        (self.engine.volume("minio", "/data") / ".minio.sys").mkdir()
        for settings, named in (
            (replace(self.settings("second-secret"), volumes={"/data": "minio"}), "MinIO's files"),
            (replace(service("node-1"), volumes=service("s3").volumes), "holds an S3 server"),
        ):
            container = self.engine.start(settings)
            container.wait_for_log(named)
            assert container.process.wait(LIMIT_SECONDS) == 64

    def check_the_service_of_the_minio_guide_starts(self):
        (text,) = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/guides/minio.md").read_text(), re.DOTALL)
        definition = yaml.safe_load(text)["services"]["minio"]
        assert definition["image"] == self.engine.tag
        settings = ContainerSettings("minio", definition["environment"], {"/data": "moved"}, ["/tmp"])
        container = self.engine.start(settings)
        container.wait_for("/minio/health/ready", port=9000)
        assert "uploads" in container.execute("blockstore", "bucket", "list")

    def settings(self, secret: str, **variables: str) -> ContainerSettings:
        settings = service("s3")
        return replace(settings, environment=settings.environment | {"S3_SECRET_KEY": secret} | variables)

    def start(self, secret: str, **variables: str) -> None:
        self.server = self.engine.start(self.settings(secret, **variables))
        self.server.wait_for("/readyz", port=9000)
        wait_until(self.server.is_healthy, "the S3 server is healthy")

    def send(self, method: str, path: str, secret: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Send a request with signature version 2, and return the response's status and body."""
        date = formatdate(usegmt=True)
        digest = hmac.digest(secret.encode(), f"{method}\n\n\n{date}\n{path}".encode(), "sha1")
        headers = {"Date": date, "Authorization": f"AWS admin:{base64.b64encode(digest).decode()}"}
        with closing(http.client.HTTPConnection(self.server.address, 9000, timeout=120)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()


class ComposeChecks(ContainerScenario):
    def check_the_commands_of_the_page_form_a_cluster(self):
        for line in re.findall(r"^(?:\(umask 077; )?docker compose ([^>\n]*)", PAGE, re.MULTILINE):
            match [word for word in shlex.split(line) if word != "-T"]:
                case ["up", "-d", "--wait", *names]:
                    for name in names or COMPOSE["services"]:
                        self.nodes[name] = self.nodes.get(name) or self.engine.start(service(name))
                    for node in self.nodes.values():
                        node.wait_for("/healthz")
                case ["exec", name, *command]:
                    self.key = self.nodes[name].execute(*command)
                case _:
                    raise AssertionError(f"unknown: docker compose {line}")
        wait_until(lambda: count_live(self.nodes["node-1"]) == (3, 3), "three nodes live")

    def check_no_credential_is_left_and_no_administrators_key_has_travelled(self):
        volumes = self.engine.work / "volumes"
        assert not list((volumes / "join").iterdir())
        assert [path.parent.name for path in volumes.glob("data-*/*.pem")] == ["data-1"]

    def check_nodes_run_without_privileges(self):
        program = "import os; print(open('/proc/1/status').read(), os.statvfs('/').f_flag & os.ST_RDONLY)"
        output = self.nodes["node-2"].execute("python3", "-c", program)
        assert "Uid:\t10001\t10001" in output
        assert "CapBnd:\t0000000000000000" in output
        assert output.split()[-1] == "1"

    def check_another_container_reads_with_the_printed_key_what_was_stored(self):
        first = self.nodes["node-1"]
        first.execute("blockstore", "bucket", "create", "docs", "--policy", "replicated(3)")
        first.execute("blockstore", "put", "-", "docs:one", text=DATA)
        assert self.read("node-3", "docs:one") == DATA

    def check_the_health_check_passes_and_each_node_may_stop(self):
        for node in self.nodes.values():
            assert node.is_healthy()
            node.wait_for("/may-stop")

    def check_sigterm_ends_a_node_cleanly(self):
        assert self.nodes["node-2"].stop() == 0
        assert "Traceback" not in self.nodes["node-2"].log()

    def check_the_others_serve_and_may_not_stop(self):
        for name in ("node-1", "node-3"):
            self.nodes[name].wait_for("/may-stop", 503)
            assert self.nodes[name].is_healthy()
        self.nodes["node-1"].execute("blockstore", "put", "-", "docs:two", text=DATA[::-1])

    def check_it_comes_back_as_the_same_node_at_another_address(self):
        self.nodes["node-2"] = self.engine.start(service("node-2"))
        for node in self.nodes.values():
            node.wait_for("/may-stop")
        wait_until(lambda: count_live(self.nodes["node-1"]) == (3, 3), "three nodes live")
        assert self.read("node-2", "docs:two") == DATA[::-1]

    def check_a_first_node_without_its_volume_makes_no_second_cluster(self):
        self.nodes["node-1"].kill()
        self.nodes["node-1"].lose_data()
        self.nodes["node-1"] = self.engine.start(service("node-1"))
        self.nodes["node-1"].wait_for_log("Waiting for /join/node-1.pem")
        assert self.read("node-3", "docs:one") == DATA

    def check_a_waiting_container_is_unhealthy_and_ends_at_sigterm(self):
        assert not self.nodes["node-1"].is_healthy()
        assert self.nodes["node-1"].stop() == 143

    def check_it_joins_anew_once_another_node_has_replaced_the_lost_one(self):
        for name, file in (("again", "node-1"), ("node-4", "node-4")):
            self.command(
                "node-3", "credential", "create", name, "--role", "join", "--out", f"/join/{file}.pem"
            )
        first = self.engine.start(service("node-1"))
        first.wait_for_log("Joining with /join/node-1.pem failed")
        third = service("node-3")
        own = {"NODE_ADVERTISE": "node-4:7440", "NODE_JOIN_FILE": "/join/node-4.pem"}
        fourth = ContainerSettings(
            "node-4", third.environment | own, third.volumes | {"/data": "data-4"}, third.tmpfs
        )
        self.nodes["node-4"] = self.engine.start(fourth)
        self.nodes["node-4"].wait_for("/healthz")
        self.command("node-3", "node", "replace", "1", "--with", "4", "--yes")
        first.wait_for("/healthz")
        assert self.read("node-4", "docs:one") == DATA

    def read(self, node: str, name: str) -> str:
        return self.command(node, "cat", name)

    def command(self, node: str, *words: str) -> str:
        """Run `blockstore WORDS` on the node with the credential created by the documented commands."""
        program = "import os, sys; os.umask(0o77); open('/tmp/key.pem', 'w').write(sys.stdin.read())"
        self.nodes[node].execute("python3", "-c", program, text=self.key)
        return self.nodes[node].execute("blockstore", *words, "--credentials", "/tmp/key.pem")


class PodChecks(ContainerScenario):
    """Checks with volumes and secrets laid out as in Kubernetes, but without a kubelet."""

    def check_pods_that_start_together_wait_for_their_secret(self):
        self.secret = self.engine.volume("secret", "/join")
        os.chown(self.secret, 0, 0)
        for number in range(STATEFUL_SET["spec"]["replicas"]):
            name = f"blockstore-{number}"
            (self.engine.volume(name, "/data") / "lost+found").mkdir()
            self.give_to_group(name)
            self.nodes[name] = self.engine.start(pod(name))
        self.probe("blockstore-0", "startupProbe")
        self.nodes["blockstore-2"].wait_for_log("Waiting for /join/blockstore-2.pem")

    def check_a_damaged_credential_is_reported(self):
        self.mount_secret({"blockstore-1.pem": "no key"})
        self.nodes["blockstore-1"].wait_for_log("Joining with /join/blockstore-1.pem failed")

    def check_they_join_with_a_secret_of_roots_and_become_ready(self):
        lines = re.findall(r"^kubectl exec (\S+) -- (.* join) >(\S+)", PAGE, re.MULTILINE)
        self.mount_secret({file: self.nodes[name].execute(*line.split()) for name, line, file in lines})
        for name in self.nodes:
            self.probe(name, "livenessProbe")
            self.probe(name, "readinessProbe")
        wait_until(lambda: count_live(self.nodes["blockstore-0"]) == (3, 3), "three nodes live")

    def check_all_come_back_without_the_secret_on_volumes_opened_to_the_group(self):
        self.engine.kill_all()
        self.mount_secret({})
        for name in self.nodes:
            self.give_to_group(name)
            self.nodes[name] = self.engine.start(pod(name))
        for name in self.nodes:
            self.probe(name, "readinessProbe")
        wait_until(lambda: count_live(self.nodes["blockstore-0"]) == (3, 3), "three nodes live")

    def probe(self, name: str, kind: str) -> None:
        request = NODE[kind]["httpGet"]
        (port,) = (entry["containerPort"] for entry in NODE["ports"] if entry["name"] == request["port"])
        self.nodes[name].wait_for(request["path"], port=port)

    def give_to_group(self, name: str) -> None:
        volume = self.engine.volume(name, "/data")
        os.chown(volume, 0, 0)
        run("chgrp", "-R", str(POD["securityContext"]["fsGroup"]), volume)
        run("chmod", "-R", "g+rwX", volume)
        run("chmod", "g+s", volume)

    def mount_secret(self, files: dict[str, str]) -> None:
        """Provide the files as symlinks to root-owned files that the pod's group can read."""
        (mode,) = (volume["secret"]["defaultMode"] for volume in POD["volumes"] if volume["name"] == "join")
        for link in self.secret.glob("*.pem"):
            link.unlink()
        (self.secret / "..data").mkdir(exist_ok=True)
        for name, content in files.items():
            path = self.secret / "..data" / name
            path.write_text(content)
            os.chown(path, 0, POD["securityContext"]["fsGroup"])
            path.chmod(mode)
            (self.secret / name).symlink_to(f"..data/{name}")


def check_all(engine: ContainerEngine) -> bool:
    """Return True if all checks pass."""
    outcomes = []
    for kind in (ImageChecks, S3ServerChecks, ComposeChecks, PodChecks):
        outcomes += run_scenario(kind(engine), partial(print_logs, engine, len(engine.containers)))
        engine.kill_all()
    return summarize(outcomes)


def print_logs(engine: ContainerEngine, first_container: int) -> None:
    for container in engine.containers[first_container:]:
        print(f"--- {container.settings.host} at {container.address}\n{container.log()[-3_000:]}")
