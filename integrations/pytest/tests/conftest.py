def pytest_stead_setup(cluster):
    cluster.exec("node1", "sh", "-c", "echo installed >>/root/state")
