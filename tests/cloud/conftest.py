import pytest

from harness import Node, Provider


@pytest.fixture
def node(tmp_path):
    yield (node := Node(tmp_path))
    node.kill()


@pytest.fixture
def provider():
    """Starts a provider that lists the given models; `None` is one without a list."""
    started = []
    yield lambda models: started.append(Provider(models)) or started[-1]
    for server in started:
        server.shutdown()
        server.server_close()
