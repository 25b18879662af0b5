"""A Stead cluster for a pytest session, which the fixture `stead` resets for each test."""

import errno
import hashlib
import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import pytest

# Stead itself does not read these.
_OWN_VARIABLES = ("STEAD_SUDO", "STEAD_KEEP_FAILED")
# The commands that have the option --select.
_SELECTING = (
    "cluster wait",
    "env",
    "fault",
    "heal",
    "kubernetes kubeconfig",
    "kubernetes restore",
    "kubernetes token",
    "net connect",
    "net trace",
    "snapshot restore",
    "status",
)


class SteadError(Exception):
    """A command has failed. The message has its standard error."""


def _run(command: list[str], environment: dict[str, str] | None = None) -> str:
    result = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, errors="replace")
    if result.returncode != 0:
        raise SteadError(f"{' '.join(command)}: exit code {result.returncode}\n{result.stderr.strip()}")
    return result.stdout


def _boolean_variable(name: str) -> bool:
    setting = os.environ.get(name, "")
    if setting not in ("", "0", "false", "1", "true"):
        raise SteadError(f"{name} must be `true` or `false`, in lowercase, not {setting!r}")
    return setting in ("1", "true")


def _uses_sudo() -> bool:
    return _boolean_variable("STEAD_SUDO") and os.geteuid() != 0


def _stead(*arguments: str) -> str:
    """Runs stead, and returns its standard output."""
    command = [os.environ.get("STEAD", "stead")]
    if _uses_sudo():
        if shutil.which("sudo") is None:
            raise SteadError("STEAD_SUDO is set, but sudo is not installed")
        # sudo has its own PATH, and drops the other variables unless it is asked to keep them.
        names = sorted(name for name in os.environ if name.startswith("STEAD_") and name not in _OWN_VARIABLES)
        preserve = [f"--preserve-env={','.join(names)}"] if names else []
        command = ["sudo", "--non-interactive", *preserve, "--", shutil.which(command[0]) or command[0]]
    return _run([*command, *arguments])


class Cluster:
    def __init__(self, name: str) -> None:
        self.name = name
        self._selected: str | None = None
        self._selections: dict[str, Self] = {}
        self._client_files: tempfile.TemporaryDirectory[str] | None = None

    def select(self, name: str) -> Self:
        """Returns one of the Kubernetes clusters of this lab."""
        selection = self._selections.setdefault(name, type(self)(self.name))
        selection._selected = name
        return selection

    def stead(self, command: str, *arguments: str) -> Any:
        """Runs a command, such as "snapshot create", on this cluster, and returns its JSON."""
        select = ["--select", self._selected] if self._selected and command in _SELECTING else []
        return json.loads(_stead(*command.split(), self.name, "--json", *select, *arguments))

    def exec(self, node: str, *command: str) -> str:
        """Runs a command on a node, and returns its standard output."""
        return _stead("exec", "-T", self.name, node, "--", *command)

    def environment(self) -> dict[str, str]:
        """Returns the variables that point kubectl, incus or lxc at the cluster."""
        if not _uses_sudo():
            return dict(self.stead("env")["environment"])
        self._client_files = self._client_files or tempfile.TemporaryDirectory(prefix="stead-client-")
        return dict(self.stead("env", "--dir", self._client_files.name)["environment"])

    def _delete(self) -> None:
        self.stead("down", "--if-exists", "--volumes")
        self._remove_client_files()

    def _remove_client_files(self) -> None:
        for selection in self._selections.values():
            selection._remove_client_files()
        if self._client_files:
            self._client_files.cleanup()
            self._client_files = None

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
        self.stead("cluster wait", "--timeout", timeout)


class _Suite:
    """A cluster and a snapshot with the same name. With `prepares_next`, tests alternate between two copies."""

    def __init__(self, name: str, prepares_next: bool, keeps_failed: bool) -> None:
        self.original = Cluster(name)
        self._copies = [Cluster(f"{name}a"), Cluster(f"{name}b")]
        self._current = self.original
        self._spare = Cluster(f"{name}c")
        self._kept: Cluster | None = None
        self._keeps_failed = keeps_failed
        self._prepares_next = prepares_next
        self._background = ThreadPoolExecutor(1)
        self._next: Future[Cluster] | None = None

    def _reset(self, cluster: Cluster) -> Cluster:
        # The copies belong to one suite, so they may share its keys.
        cluster.stead("snapshot restore", self.original.name, "--keep-keys")
        cluster.wait()
        return cluster

    def take(self) -> Cluster:
        """Returns a cluster for a test. The previous test must have ended."""
        if not self._prepares_next:
            return self._reset(self._current)
        if self._next is None:
            self.original._delete()
        prepared, self._next = self._next, None
        cluster = prepared.result() if prepared else self._reset(self._copies[0])
        self._copies.reverse()
        self._next = self._background.submit(self._reset, self._copies[0])
        return cluster

    def upcoming(self) -> Cluster:
        """Returns the cluster that `take` returns next, or fails to reset."""
        return self._copies[0] if self._prepares_next else self._current

    def keep(self, cluster: Cluster) -> list[str]:
        """Takes the first failed cluster out of use, if that is wanted. Returns lines for the report."""
        if self._kept or not self._keeps_failed:
            return []
        try:
            cluster.stead("status")
        except SteadError:
            return []
        self._kept = cluster
        self._copies = [self._spare if copy is cluster else copy for copy in self._copies]
        if self._current is cluster:
            self._current = self._spare
        return [f"kept cluster {cluster.name}; delete it with `stead down {cluster.name}`"]

    def remove(self) -> None:
        if self._next:
            self._next.exception()
        for cluster in [self.original, *self._copies, self._spare]:
            if cluster is not self._kept:
                cluster._delete()
        snapshots = json.loads(_stead("snapshot", "ls", "--json"))
        if any(one["name"] == self.original.name for one in snapshots):
            self.original.stead("snapshot rm")


class Hooks:
    @pytest.hookspec
    def pytest_stead_setup(self, cluster: Cluster) -> None:
        """Installs software once. Every test starts from a snapshot of the result."""


_CLUSTER = pytest.StashKey[Cluster]()
_SUITE = pytest.StashKey[_Suite]()


def pytest_addhooks(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.add_hookspecs(Hooks)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("stead_cluster", "the cluster file, relative to the root directory", default="cluster.yaml")
    parser.addini("stead_results", "the directory for support bundles", default="stead.results")
    parser.addini("stead_memory", "include the nodes' memory in the snapshot", type="bool", default=False)
    parser.addini("stead_prepare_next", "reset a second cluster while a test runs", type="bool", default=False)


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
        cluster.stead("cluster support-bundle", "--output", str(file))
    except (OSError, SteadError) as error:
        return f"no support bundle: {error}"
    return f"support bundle: {file}"


@pytest.fixture(scope="session")
def _stead_session(request: pytest.FixtureRequest) -> Iterator[_Suite]:
    file = request.config.rootpath / str(request.config.getini("stead_cluster"))
    with _claim_name(file) as name:
        prepares_next = bool(request.config.getini("stead_prepare_next"))
        suite = _Suite(name, prepares_next, _boolean_variable("STEAD_KEEP_FAILED"))
        request.config.stash[_SUITE] = suite
        cluster = suite.original
        suite.remove()
        try:
            try:
                _stead("up", str(file), "--name", name, "--for-test")
                request.config.hook.pytest_stead_setup(cluster=cluster)
                cluster.wait()
                option = "--memory" if request.config.getini("stead_memory") else "--no-restart"
                cluster.stead("snapshot create", name, option)
            except Exception:
                print(_save_bundle(request.config, cluster, "setup"), *suite.keep(cluster), sep="\n")
                raise
            yield suite
        finally:
            suite.remove()


@pytest.fixture
def stead(request: pytest.FixtureRequest, _stead_session: _Suite) -> Cluster:
    """The session's cluster: without faults, with the disks that it had after the set-up, and ready."""
    request.node.stash[_CLUSTER] = _stead_session.upcoming()
    return _stead_session.take()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    report = (yield).get_result()
    if report.failed and _CLUSTER in item.stash:
        cluster = item.stash[_CLUSTER]
        lines = [_save_bundle(item.config, cluster, item.nodeid), *item.config.stash[_SUITE].keep(cluster)]
        report.sections.append(("stead", "\n".join(lines)))
