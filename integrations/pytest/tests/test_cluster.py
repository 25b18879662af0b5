"""Runs on a real cluster. Stead's own tests provide the cluster file, and expect one test to fail."""

import os
import socket

import pytest
from pytest_stead import SteadError


def test_that_fails(stead):
    stead.exec("node1", "sh", "-c", "echo failed >/root/state; false")


@pytest.mark.parametrize("attempt", [1, 2])
def test_each_test_starts_from_the_set_up(stead, attempt):
    assert stead.exec("node1", "cat", "/root/state") == "installed\n"
    assert "faults" not in stead.stead("status")
    assert stead.select("east").exec("node1", "hostname") == "node1\n"
    with pytest.raises(SteadError, match="no Kubernetes cluster east"):
        stead.select("east").wait("0s")
    stead.exec("node1", "sh", "-c", "echo changed >>/root/state")
    stead.fault("--partition", "node1")


def test_a_node_returns_after_a_power_cut(stead):
    stead.fault("--node", "node2", "--power-cut")
    with pytest.raises(SteadError, match="node node2 is stopped"):
        stead.wait("0s")
    stead.heal()
    stead.wait()
    host, port = stead.address(7000).split(":")
    with socket.create_connection((host, int(port)), 60) as connection:
        assert connection.recv(100) == b"hello"


@pytest.mark.skipif("HAS_ENGINE" not in os.environ, reason="the cluster has no engine")
def test_client_files(stead):
    assert "PRIVATE KEY" in stead.run("sh", "-c", 'cat "$INCUS_CONF/client.key"')
