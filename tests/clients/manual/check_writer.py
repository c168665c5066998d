"""Checks the `Writer` of proto/other-languages.md. test_examples.py saves the page's code as `example`."""

import os
import signal

import grpc
import pytest
from example import NotExecuted, OutcomeUnknown, SessionStub, Writer, channels, login, pb


class LostAnswer(grpc.RpcError):
    """The error of a library whose connection has failed."""

    def code(self):
        return grpc.StatusCode.UNAVAILABLE

    def details(self):
        return "connection reset"

    def trailing_metadata(self):
        return ()


class Log(grpc.UnaryUnaryClientInterceptor):
    """A key and its writer. A `fault` gets the next answer in place of the writer."""

    def __init__(self, key):
        self.key, self.fault = key, None
        self.writer = Writer([grpc.intercept_channel(channel, self) for channel in channels], login, key)

    def intercept_unary_unary(self, send, details, request):
        call = send(details, request)
        if self.fault and not call.exception():
            fault, self.fault = self.fault, None
            fault(call.result())
            raise LostAnswer
        return call

    def append(self):
        return self.writer.write("Append", pb.AppendRequest(key=self.key, value=b"x")).length

    def close_session(self):
        self.writer.call(SessionStub, "Close", pb.CloseSessionRequest(session=self.writer.session), login)


@pytest.fixture
def log(request):
    return Log(f"orders/{request.node.name}".encode())


def test_more_writes_than_a_session_stores(log):
    assert [log.append() for _ in range(1030)] == list(range(1, 1031))


def test_a_refusal_does_not_stop_later_writes(log):
    with pytest.raises(NotExecuted, match="LIMIT"):
        log.writer.write("Put", pb.PutRequest(key=log.key, value=bytes(2**20 + 1)))
    assert log.append() == 1


def test_an_ended_session_is_replaced(log):
    log.close_session()
    assert log.append() == 1


def test_a_lost_write_is_not_repeated_in_a_new_session(log):
    log.fault = lambda _: log.close_session()
    with pytest.raises(OutcomeUnknown):
        log.append()
    assert log.append() == 2


def test_the_leader_is_killed_before_its_answer_arrives(log):
    pids = os.environ["NODE_PIDS"].split()
    log.fault = lambda answer: os.kill(int(pids.pop(answer.header.node_id - 1)), signal.SIGKILL)
    assert log.append() == 1
    assert len(pids) == 2
    # One of these writes begins with the dead node.
    for first in range(3):
        log.writer.channels = channels[first:] + channels[:first]
        assert log.append() == 2 + first
