"""A small gRPC client without threads or dependencies, so that an open loop of requests costs little CPU time.

It implements only as much of protobuf and HTTP/2 (RFC 9113) as the benchmark needs. In particular, it does not decode
headers, so it knows that an RPC has failed only from the absence of a response message.
"""

import select
import socket
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from harness.processes import LOOPBACK, Failed, require

# Gets the first response message, or None if the RPC has failed.
Callback = Callable[[bytes | None], None]

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
END_STREAM = ACK = 1
END_HEADERS = 4
SETTINGS_INITIAL_WINDOW_SIZE = 4
FRAME_HEADER_BYTES = 9
FRAME_BYTES_MAX = 16384
DEFAULT_WINDOW_BYTES = 65535
UNREPORTED_BYTES_MAX = 1 << 24
# A flag for compression, and the length.
MESSAGE_HEADER_BYTES = 5
WIRE_TYPE_BYTES = 2
ASK_SECONDS_MAX = 120


def varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    return bytes(encoded) + bytes([number])


def field(tag: int, value: int | bytes) -> bytes:
    """Encodes a protobuf field. A message is the concatenation of its fields."""
    if isinstance(value, int):
        return varint(tag << 3) + varint(value)
    return varint(tag << 3 | WIRE_TYPE_BYTES) + varint(len(value)) + value


def fields(message: bytes) -> dict[int, Any]:
    """Decodes one level of a protobuf message into numbers and bytes, by tag."""
    found: dict[int, Any] = {}
    offset = 0

    def read_varint() -> int:
        nonlocal offset
        value = shift = 0
        while True:
            byte = message[offset]
            offset += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    while offset < len(message):
        key = read_varint()
        number = read_varint()
        if key & 7 == WIRE_TYPE_BYTES:
            found[key >> 3] = message[offset : offset + number]
            offset += number
        else:
            found[key >> 3] = number
    return found


def frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return len(body).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + body


def window_update(increment: int) -> bytes:
    return frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", increment))


def request_headers(method: str) -> bytes:
    """Encodes POST, http, the path, the authority, the content type and `te` in HPACK (RFC 7541)."""
    path = f"/etcdserverpb.{method}".encode()
    return b"\x83\x86\x04" + bytes([len(path)]) + path + b"\x01\x01x\x0f\x10\x10application/grpc\x00\x02te\x08trailers"


@dataclass
class Call:
    stream: int
    done: Callback
    unsent: bytes
    # A watch keeps its request stream open.
    ends_request: bool
    # Of a long stream of responses, only the first frame is kept.
    is_streaming: bool
    # The bytes that count against the stream's flow-control window.
    window_used: int = 0
    response: bytes = b""


class Connection:
    """A connection to a member. Callbacks run inside `poll`."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((LOOPBACK, port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.calls: dict[int, Call] = {}
        self.sending: list[Call] = []
        self.next_stream = 1
        self.partial_frame = b""
        self.connection_window = DEFAULT_WINDOW_BYTES
        self.stream_window = DEFAULT_WINDOW_BYTES
        self.unreported_bytes = 0
        # Large windows, so that this client never slows a backup or a watch down.
        settings = frame(SETTINGS, 0, 0, struct.pack(">HI", SETTINGS_INITIAL_WINDOW_SIZE, 2**31 - 1))
        self.socket.sendall(PREFACE + settings + window_update(2**30))

    def fileno(self) -> int:
        return self.socket.fileno()

    def close(self) -> None:
        self.socket.close()

    def call(self, method: str, request: bytes, done: Callback) -> None:
        """Starts an RPC, such as `KV/Range`."""
        message = b"\0" + struct.pack(">I", len(request)) + request
        is_watch = method == "Watch/Watch"
        is_streaming = is_watch or method == "Maintenance/Snapshot"
        call = Call(self.next_stream, done, message, ends_request=not is_watch, is_streaming=is_streaming)
        self.next_stream += 2
        self.calls[call.stream] = call
        self.sending.append(call)
        self._send(frame(HEADERS, END_HEADERS, call.stream, request_headers(method)))

    def ask(self, method: str, request: bytes = b"") -> dict[int, Any]:
        """Returns the fields of the response to an RPC that must succeed."""
        responses: list[bytes | None] = []
        deadline = time.monotonic() + ASK_SECONDS_MAX
        self.call(method, request, responses.append)
        while not responses:
            require(time.monotonic() < deadline, f"{method} got no response within {ASK_SECONDS_MAX} s")
            poll([self], 1)
        if responses[0] is None:
            raise Failed(f"{method} failed")
        return fields(responses[0])

    def _send(self, output: bytes) -> None:
        """Sends `output`, and as much of the requests as flow control allows."""
        for call in self.sending:
            while call.unsent:
                size = min(len(call.unsent), FRAME_BYTES_MAX, self.connection_window, self.stream_window - call.window_used)
                if size <= 0:
                    break
                is_last = call.ends_request and size == len(call.unsent)
                output += frame(DATA, END_STREAM if is_last else 0, call.stream, call.unsent[:size])
                call.unsent = call.unsent[size:]
                call.window_used += size
                self.connection_window -= size
        self.sending = [call for call in self.sending if call.unsent and call.stream in self.calls]
        if output:
            self.socket.sendall(output)

    def receive(self) -> None:
        received = self.socket.recv(1 << 20)
        require(received, "a member closed its connection")
        data = self.partial_frame + received
        offset = 0
        output = b""
        ended = []
        while offset + FRAME_HEADER_BYTES <= len(data):
            end = offset + FRAME_HEADER_BYTES + int.from_bytes(data[offset : offset + 3], "big")
            if end > len(data):
                break
            kind, flags, stream = struct.unpack_from(">BBI", data, offset + 3)
            output += self._handle_frame(kind, flags, stream, data[offset + FRAME_HEADER_BYTES : end])
            ends_stream = kind in (DATA, HEADERS) and flags & END_STREAM
            if stream in self.calls and (ends_stream or kind == RST_STREAM):
                ended.append(self.calls.pop(stream))
            offset = end
        self.partial_frame = data[offset:]
        self._send(output)
        for call in ended:
            call.done(call.response[MESSAGE_HEADER_BYTES:] if call.response else None)

    def _handle_frame(self, kind: int, flags: int, stream: int, body: bytes) -> bytes:
        """Returns the frames to send in reply."""
        call = self.calls.get(stream)
        if kind == DATA:
            if call and not (call.is_streaming and call.response):
                call.response += body
            self.unreported_bytes += len(body)
            if self.unreported_bytes > UNREPORTED_BYTES_MAX:
                update = window_update(self.unreported_bytes)
                self.unreported_bytes = 0
                return update
        elif kind == SETTINGS and not flags & ACK:
            settings = dict(struct.iter_unpack(">HI", body))
            self.stream_window = settings.get(SETTINGS_INITIAL_WINDOW_SIZE, self.stream_window)
            return frame(SETTINGS, ACK, 0, b"")
        elif kind == PING and not flags & ACK:
            return frame(PING, ACK, 0, body)
        elif kind == WINDOW_UPDATE and call:
            call.window_used -= int.from_bytes(body, "big")
        elif kind == WINDOW_UPDATE and stream == 0:
            self.connection_window += int.from_bytes(body, "big")
        return b""


def poll(connections: Sequence[Connection], seconds_max: float) -> None:
    """Waits until some connections have input, and handles it."""
    readable, _, _ = select.select(connections, [], [], max(seconds_max, 0))
    for connection in readable:
        connection.receive()
