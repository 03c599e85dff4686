"""Stand-ins for Docker Compose and Kubernetes, which run the shipped files as `Container`s.

Each also interprets the `docker`, `helm` or `kubectl` commands of the quorum recovery runbook, and
fails on any other command. The real tools render the files, with the runbook's own options.
"""

import json
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from tests.system.deploy import files
from tests.system.deploy.containers import Container, Spec, request, volume
from tests.system.deploy.files import PAGE
from tests.system.network.deployment import TIMEOUT
from tests.system.network.hosts import Lan

IMAGE = dict(files.dockerfile())


def from_image(arguments: Sequence[str] | None, environment: dict[str, str]) -> Spec:
    """Return what the Dockerfile's image runs."""
    return Spec(
        json.loads(IMAGE["ENTRYPOINT"]) + list(arguments or json.loads(IMAGE["CMD"])),
        files.variables(IMAGE["ENV"]) | environment,
        IMAGE["USER"],
        health_commands=[json.loads(IMAGE["HEALTHCHECK"].partition(" CMD ")[2])],
    )


class Supervisor:
    """Runs the nodes of one cluster, each with a volume that outlives its container."""

    def __init__(self, lan: Lan, names: list[str]) -> None:
        self.lan = lan
        self.names = names
        self.running: dict[str, Container] = {}
        self.volumes: dict[str, str] = {}
        """The directory of each volume that exists, by the volume's name."""

    @property
    def nodes(self) -> list[Container]:
        return [self.running[name] for name in self.names]

    def start(self, name: str) -> Container:
        """Start a node, and create its volume if that doesn't exist."""
        raise NotImplementedError

    def volume_name(self, name: str) -> str:
        raise NotImplementedError

    def execute(self, command: list[str]) -> str:
        """Carry out a command of the runbook, and return its output."""
        raise NotImplementedError

    def restart(self, stopped: Container) -> Container:
        return self.start(stopped.spec.environment["MICROOS_NAME"])

    def crash(self, name: str) -> None:
        self.running.pop(name).host.kill_processes()

    def delete_volume(self, name: str) -> None:
        directory = self.volumes.pop(name)
        assert not any(directory in each.spec.volumes.values() for each in self.running.values())
        self.lan.bridge.run(f"rm -r {directory}")

    def _stop_together(self, names: Sequence[str]) -> None:
        """Send SIGTERM to containers and wait. Without a quorum, a node may exit with an error."""
        containers = [self.running.pop(name) for name in names]
        for container in containers:
            container.signal("TERM")
        for container in containers:
            container.process.wait(TIMEOUT)


class Compose(Supervisor):
    """The services of `deploy/compose.yaml`."""

    def __init__(self, lan: Lan, secret: str) -> None:
        self._project = files.compose_project(secret)
        self.services = self._project["services"]
        super().__init__(lan, [name for name, each in self.services.items() if "build" in each])
        self.hosts = {name: lan.add_host(name) for name in self.services}
        lan.register(*self.hosts.values())

    def start(self, name: str) -> Container:
        spec = self._spec(name, self.services[name].get("command"))
        self.running[name] = Container(self.hosts[name], spec)
        return self.running[name]

    def volume_name(self, name: str) -> str:
        [mount] = self.services[name]["volumes"]
        return str(self._project["volumes"][mount["source"]]["name"])

    def execute(self, command: list[str]) -> str:
        match command:
            case ["docker", "compose", "exec", name, *arguments]:
                return self.running[name].run(*arguments)
            case ["docker", "compose", "run", "--rm", name, *arguments]:
                container = Container(self.hosts[name], self._spec(name, arguments), capture=True)
                output, _ = container.process.communicate(timeout=TIMEOUT)
                assert container.process.returncode == 0
                return output
            case ["docker", "compose", "rm", "--stop", "--force", *names]:
                self._stop_together(names)
            case ["docker", "volume", "rm", "--force", *names]:
                for name in names:
                    self.delete_volume(name)
            case ["docker", "compose", "up", "--wait"]:
                for name in self.names:
                    if name not in self.running:
                        self.start(name)
                for node in self.nodes:
                    node.wait_healthy()
            case _:
                raise NotImplementedError(shlex.join(command))
        return ""

    def _spec(self, name: str, arguments: Sequence[str] | None) -> Spec:
        service = self.services[name]
        assert Path(service["build"]["context"], service["build"]["dockerfile"]).is_file()
        volume_name = self.volume_name(name)
        if volume_name not in self.volumes:
            # A new volume takes the owner of the image's directory.
            [owner] = re.findall(rf"install -d -o (\d+) -g (\d+) {IMAGE['VOLUME']}", IMAGE["RUN"])
            self.volumes[volume_name] = volume(self.hosts[name], ":".join(owner))
        spec = from_image(arguments, service["environment"])
        spec.volumes = {service["volumes"][0]["target"]: self.volumes[volume_name]}
        return spec


class Kubernetes(Supervisor):
    """A release of the Helm chart. Every pod starts at a new address."""

    def __init__(self, lan: Lan, secret: str, *options: str) -> None:
        self._secret = secret
        self._options = list(options)
        self.manifests = files.chart(*options)
        self._workload = self.manifests["StatefulSet"]["spec"]
        service = self.manifests["Service"]
        assert self._workload["serviceName"] == service["metadata"]["name"]
        # Pods start together and have DNS records before they are ready only because of these.
        assert self._workload["podManagementPolicy"] == "Parallel"
        assert service["spec"]["publishNotReadyAddresses"]
        super().__init__(lan, _pod_names(self.manifests["StatefulSet"]))

    def start(self, name: str) -> Container:
        pod = self._start_pod(name, self._workload["template"]["spec"], self.volume_name(name))
        domain = f"{self._workload['serviceName']}.test"
        self._set_records(name, f"{pod.host.ip} {name}.{domain} {domain}\n")
        return pod

    def volume_name(self, name: str) -> str:
        [template] = self._workload["volumeClaimTemplates"]
        return f"{template['metadata']['name']}-{name}"

    def restart(self, stopped: Container) -> Container:
        stopped.host.run("ip link set eth0 down")
        return super().restart(stopped)

    def execute(self, command: list[str]) -> str:
        match command:
            case ["kubectl", "exec", name, "--", *arguments]:
                return self.running[name].run(*arguments)
            case ["helm", "upgrade", "microos", "deploy/helm/microos", "--reuse-values", *options]:
                self._upgrade(options)
            case ["kubectl", "wait", "--for=delete", "--timeout=10m", "pod", *names]:
                assert sorted(names) == self.names
                assert self.running.keys().isdisjoint(names)
            case ["kubectl", "delete", "persistentvolumeclaim", *names]:
                for name in names:
                    self.delete_volume(name)
            case _:
                raise NotImplementedError(shlex.join(command))
        return ""

    def environment(self, container: dict[str, Any], name: str, ip: str) -> dict[str, str]:
        """Resolve a container's variables as the kubelet does."""
        [secret] = re.findall(r"kubectl create secret generic (\S+) --from-file=(\w+)=", PAGE)
        found: dict[str, str] = {}
        for variable in container.get("env", ()):
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    value = {"metadata.name": name, "status.podIP": ip}[path]
                case {"valueFrom": {"secretKeyRef": reference}}:
                    value = {secret: self._secret}[reference["name"], reference["key"]]
                case {"valueFrom": {"configMapKeyRef": reference}}:
                    value = files.config_maps(*self._options)[reference["name"]][reference["key"]]
                case _:
                    value = re.sub(r"\$\((\w+)\)", lambda used: found[used[1]], variable["value"])
            found[variable["name"]] = value
        return found

    def _upgrade(self, options: list[str]) -> None:
        """Render the chart with further options, and start and stop pods until they match it."""
        assert "--wait" in options
        self._options += options
        manifests = files.chart(*self._options)
        workload = manifests["StatefulSet"]
        assert workload["spec"]["template"] == self._workload["template"], "this needs a rollout"
        wanted = _pod_names(workload)

        for name in self.running.keys() - set(self.names):
            self.crash(name)  # A maintenance pod has almost no grace period.
        surplus = {name: pod for name, pod in self.running.items() if name not in wanted}
        self._stop_together(list(surplus))
        for name, pod in surplus.items():
            pod.host.run("ip link set eth0 down")
            self._set_records(name, "")

        for name in wanted:
            if name not in self.running:
                self.start(name)
        if maintenance := manifests.get("Pod"):
            claim = maintenance["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"]
            assert claim in self.volumes
            self._start_pod(maintenance["metadata"]["name"], maintenance["spec"], claim)
        for pod in self.running.values():
            pod.wait_healthy()

    def _start_pod(self, name: str, pod: dict[str, Any], claim: str) -> Container:
        host = self.lan.add_host(f"pod{len(self.lan.hosts)}")
        context = pod["securityContext"]
        [container] = pod["containers"]
        mount = container["volumeMounts"][0]["mountPath"]
        if claim not in self.volumes:
            self.volumes[claim] = volume(host, f"0:{context['fsGroup']}", "2775")

        ports = {port["name"]: port["containerPort"] for port in container.get("ports", ())}
        probes = [value["httpGet"] for key, value in container.items() if key.endswith("Probe")]
        checks = [request(f"{host.ip}:{ports[each['port']]}", each["path"]) for each in probes]
        image = from_image(container.get("args"), self.environment(container, name, host.ip))
        spec = replace(
            image,
            command=container.get("command", image.command),
            user=f"{context['runAsUser']}:{context['runAsGroup']}",
            volumes={mount: self.volumes[claim]},
            # A pod without probes is ready once its container exists.
            health_commands=checks or [["mountpoint", mount]],
        )
        self.running[name] = Container(host, spec)
        return self.running[name]

    def _set_records(self, pod: str, records: str) -> None:
        self.lan.bridge.run(f"cat > /run/records/{pod}", records)


def _pod_names(stateful_set: dict[str, Any]) -> list[str]:
    name = stateful_set["metadata"]["name"]
    return [f"{name}-{ordinal}" for ordinal in range(stateful_set["spec"]["replicas"])]
