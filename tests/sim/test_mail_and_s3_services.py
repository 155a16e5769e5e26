"""Servers and the test itself reach the simulated mail server and S3 with unchanged clients."""

from __future__ import annotations

import io
import smtplib
import socket
from email.message import EmailMessage

import boto3
import pytest

from palm import RegisteredServer
from palm.errors import BadRequest, HandlerFailed
from palm.sim.user_code.effects import LoseReply
from palm.testing import Simulation

BODY = "Grüße\n.\n..two dots\n"


def send(subject):
    message = EmailMessage()
    message["From"], message["To"], message["Bcc"] = "shop@example.com", "ann@example.com", "bob@example.com"
    message["Subject"] = subject
    message.set_content(BODY)
    with smtplib.SMTP("mail", 587, local_hostname="shop", timeout=5) as mail:
        mail.starttls()
        mail.login("shop", "secret")
        mail.send_message(message)


class Post(RegisteredServer):
    def send(self, subject: str) -> bool:
        try:
            send(subject)
        except OSError:
            return False
        return True


def test_mail_is_delivered_whole_even_if_the_reply_is_lost():
    with Simulation() as sim:
        outbox = sim.smtp("mail:587")
        sim.serve(Post, name="post")
        send("from the test")
        assert sim.client().call("post.send", "first", returns=bool)
        sim.cluster.world.observers.append(lambda effect, _: LoseReply() if effect.kind == "smtp" else None)
        assert not sim.client().call("post.send", "second", returns=bool)
        assert sim.smtp("mail:587") is outbox
        with pytest.raises(BadRequest, match="already listens"):
            sim.redis("redis://mail:587")
    assert [message["Subject"] for message in outbox] == ["from the test", "first", "second"]
    assert (outbox[1].get_content(), outbox[1]["X-RcptTo"]) == (BODY, "ann@example.com, bob@example.com")


def connect(url):
    keys = {"aws_access_key_id": "any", "aws_secret_access_key": "any"}
    return boto3.client("s3", endpoint_url=url, region_name="us-east-1", **keys)


class Copier(RegisteredServer):
    def copy(self, url: str) -> None:
        s3 = connect(url)
        s3.upload_fileobj(io.BytesIO(s3.get_object(Bucket="files", Key="first")["Body"].read()), "files", "copy")


def test_each_simulation_has_an_empty_s3_that_the_test_shares_with_its_servers():
    for _ in range(2):
        with Simulation() as sim:
            s3 = connect(sim.s3())
            assert s3.list_buckets()["Buckets"] == []
            s3.create_bucket(Bucket="files")
            s3.upload_fileobj(io.BytesIO(b"\0data"), "files", "first")
            sim.serve(Copier, name="copier")
            sim.client().call("copier.copy", sim.s3())
            assert s3.get_object(Bucket="files", Key="copy")["Body"].read() == b"\0data"
            steps = [step.description.split()[0] for step in sim.timeline.steps if step.kind == "http"]
            assert steps == ["GET", "PUT"]


def test_s3_stores_keys_and_bodies_unchanged():
    keys = ["a#b", "a%2Fb", "a+b c", "a/b", "a?b", "é"]
    with Simulation() as sim:
        s3 = connect(sim.s3())
        s3.create_bucket(Bucket="files")
        for key in keys:
            s3.put_object(Bucket="files", Key=key, Body=key.encode(), ContentType="application/x-www-form-urlencoded")
        assert [entry["Key"] for entry in s3.list_objects_v2(Bucket="files")["Contents"]] == keys
        assert [s3.get_object(Bucket="files", Key=key)["Body"].read().decode() for key in keys] == keys


def test_a_datagram_from_a_socket_that_was_opened_earlier_is_refused():
    with socket.socket(type=socket.SOCK_DGRAM) as statsd:
        statsd.bind(("127.0.0.1", 0))

        class Metrics(RegisteredServer):
            def count(self, name: bytes) -> None:
                statsd.sendto(name, statsd.getsockname())

        with pytest.raises(HandlerFailed, match="HarnessError: a socket"), Simulation() as sim:
            sim.serve(Metrics, name="metrics")
            sim.client().call("metrics.count", b"orders")
        with pytest.raises(BlockingIOError):
            statsd.recv(10, socket.MSG_DONTWAIT)
