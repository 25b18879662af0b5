"""A Stead cluster for a pytest session, which the fixture `stead` resets for each test."""

import errno
import hashlib
import itertools
import json
import os
import re
import socket
import subprocess
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest


class SteadError(Exception):
    """A command has failed. The message has its standard error."""


def _run(command: list[str], environment: dict[str, str] | None = None) -> str:
    result = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, errors="replace")
    if result.returncode != 0:
        raise SteadError(f"{' '.join(command)}: exit code {result.returncode}\n{result.stderr.strip()}")
    return result.stdout


class Cluster:
    def __init__(self, name: str) -> None:
        self.name = name
        self._program = os.environ.get("STEAD", "stead")

    def stead(self, command: str, *arguments: str) -> Any:
        """Runs a command, such as "snapshot create", on this cluster, and returns its JSON."""
        return json.loads(_run([self._program, *command.split(), self.name, "--json", *arguments]))

    def exec(self, node: str, *command: str) -> str:
        """Runs a command on a node, and returns its standard output."""
        return _run([self._program, "exec", "-T", self.name, node, "--", *command])

    def environment(self) -> dict[str, str]:
        """Returns the variables that point kubectl, incus or lxc at the cluster."""
        return dict(self.stead("env")["environment"])

    def run(self, *command: str) -> str:
        """Runs a client, such as helm, on this host with `environment`, and returns its standard output."""
        return _run(list(command), {**os.environ, **self.environment()})

    def address(self, port: int) -> str:
        """Returns the `HOST:PORT` at which the cluster file publishes this port of a node."""
        for published in self.stead("status").get("published", []):
            if published["port"] == port:
                return str(published["listen"])
        raise SteadError(f"cluster {self.name} does not publish port {port}")

    def fault(self, *options: str) -> None:
        """Injects a fault, given the options of `stead fault`."""
        self.stead("fault", *options)

    def heal(self, *options: str) -> None:
        self.stead("heal", *options)

    def wait(self, timeout: str = "5min") -> None:
        """Waits until the nodes and workloads are ready."""
        self.stead("wait", "--timeout", timeout)

    def _remove(self) -> None:
        """Deletes the cluster and its snapshot, which has the same name."""
        self.stead("down", "--if-exists")
        if any(one["name"] == self.name for one in json.loads(_run([self._program, "snapshot", "ls", "--json"]))):
            self.stead("snapshot rm")


class Hooks:
    @pytest.hookspec
    def pytest_stead_setup(self, cluster: Cluster) -> None:
        """Installs software once. Every test starts from a snapshot of the result."""


_CLUSTER = pytest.StashKey[Cluster]()


def pytest_addhooks(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.add_hookspecs(Hooks)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("stead_cluster", "the cluster file, relative to the root directory", default="cluster.yaml")
    parser.addini("stead_results", "the directory for support bundles", default="stead.results")


@contextmanager
def _claim_name(file: Path) -> Iterator[str]:
    """Yields a name that no running session has. A later session gets it again, and deletes what a killed one left."""
    digest = hashlib.sha256(b"%d %s" % (os.getuid(), bytes(file))).hexdigest()[:8]
    with socket.socket(socket.AF_UNIX) as claim:
        for number in itertools.count(1):
            name = f"pytest-{digest}-{number}"
            try:
                claim.bind(f"\0stead-{name}")
                break
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        yield name


def _save_bundle(config: pytest.Config, cluster: Cluster, title: str) -> str:
    """Writes a support bundle, and returns a line for the report."""
    digest = hashlib.sha256(title.encode()).hexdigest()[:8]
    name = re.sub(r"[^A-Za-z0-9_.-]+", "-", title)[-100:]
    file = config.rootpath / str(config.getini("stead_results")) / f"{name}-{digest}.tar.gz"
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.unlink(missing_ok=True)
        cluster.stead("support-bundle", "--output", str(file))
    except (OSError, SteadError) as error:
        return f"no support bundle: {error}"
    return f"support bundle: {file}"


@pytest.fixture(scope="session")
def _stead_session(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    file = request.config.rootpath / str(request.config.getini("stead_cluster"))
    with _claim_name(file) as name:
        cluster = Cluster(name)
        cluster._remove()
        try:
            try:
                _run([cluster._program, "up", str(file), "--name", name])
                request.config.hook.pytest_stead_setup(cluster=cluster)
                cluster.wait()
                cluster.stead("snapshot create", name, "--no-restart")
            except Exception:
                print(_save_bundle(request.config, cluster, "setup"))
                raise
            yield cluster
        finally:
            cluster._remove()


@pytest.fixture
def stead(request: pytest.FixtureRequest, _stead_session: Cluster) -> Cluster:
    """The session's cluster: without faults, with the disks that it had after the set-up, and ready."""
    request.node.stash[_CLUSTER] = _stead_session
    _stead_session.stead("snapshot restore", _stead_session.name)
    _stead_session.wait()
    return _stead_session


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    report = (yield).get_result()
    if report.failed and _CLUSTER in item.stash:
        report.sections.append(("stead", _save_bundle(item.config, item.stash[_CLUSTER], item.nodeid)))
