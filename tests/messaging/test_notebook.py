"""How clients, jobs and clusters are displayed in notebooks (`_repr_html_`) and at the Python prompt."""

from __future__ import annotations

from palm import Client
from palm.core.message import Peer
from palm.messaging.notebook import Cluster
from palm.runtime.client.survey import InstanceStatus
from tests.core.nodes import published
from tests.support.cluster import cluster, wait_until

EVIL = "<img src=x onerror=alert(1)>\u202e"


def test_client_job_and_cluster_are_displayed() -> None:
    """They show their current state. Displaying a client does not connect it."""
    with cluster() as real_cluster:
        real_cluster.serve()
        client = Client(real_cluster.endpoint)
        assert "<p>client: not connected yet" in client._repr_html_() and not client._core.is_connected
        with client:
            job = client.job([b"0", b"600"], ["letters.echo", "letters.doze"])
            assert "<td>letters.echo → letters.doze</td><td>not submitted</td><td>0</td>" in job._repr_html_()
            assert repr(job).startswith("<job to letters.echo -> letters.doze: not submitted, sent 0  delivered 0")
            results = client.submit(job)
            next(results)
            assert repr(client) == "<client: connected, jobs: 1>"
            assert "<td>letters.echo → letters.doze</td><td>running</td><td>2</td>" in client._repr_html_()
            results.close()
            wait_until(lambda: "<td>finished</td><td>2</td>" in job._repr_html_(), 30, job._repr_html_)
            unread = client.job([b"1"] * 3, "letters.echo")
            results = client.submit(unread)
            next(results)
            wait_until(lambda: "<td>results unread</td><td>3</td>" in unread._repr_html_(), 30, unread._repr_html_)
            list(results)
            assert "<td>finished</td><td>3</td><td>3</td>" in unread._repr_html_()
            assert "<p>client: connected" in client._repr_html_() and "<table>" not in client._repr_html_()
            output = client.survey()._repr_html_()
            assert "<td>letters</td>" in output and client.instances()[0].peer in output
        assert "<p>client: closed" in client._repr_html_()


def test_remote_text_is_escaped() -> None:
    """A host name can contain HTML."""
    instance = published(server="letters", peer=Peer("one"), address=EVIL, functions=(), host=EVIL)
    output = Cluster([InstanceStatus(instance)])._repr_html_()
    assert "<img" not in output and "\u202e" not in output and output.count("&lt;img src=x onerror=alert(1)&gt;") == 2
