"""The hosts of one test, and the router between them. Needs the namespaces that `run.py` creates.

Each member has a network namespace, and the clients use this process's. Every packet passes through a TUN device to
the router, which delays or drops it. The kernel therefore needs neither netem nor a firewall.

The router is also the load balancer. All members have the shared address, and a connection stays with its first member.
"""

import fcntl
import os
import select
import socket
import struct
import threading
import time
from collections import deque

from harness.processes import Sandbox

MEMBERS = {"a": "192.0.2.1", "b": "192.0.2.2", "c": "192.0.2.3"}
CLIENTS = "clients"
ADDRESSES = {**MEMBERS, CLIENTS: "192.0.2.10"}
HOSTS = {address: host for host, address in ADDRESSES.items()}
SHARED_ADDRESS = "192.0.2.100"
# As on Kubernetes, one name has the shared address, and one name has the addresses of all members.
SHARED_NAME = "demo"
ALL_MEMBERS_NAME = "demo-peers"

TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_PACKET_INFO = 0x1001
PACKET_BYTES_MAX = 1500
IPV4_WITHOUT_OPTIONS = 0x45
TCP_SYN = 0x02
IDLE_SECONDS = 0.1


class Network:
    def __init__(self, sandbox: Sandbox, round_trip_seconds: float) -> None:
        self.sandbox = sandbox
        self.delay_seconds = round_trip_seconds / 2
        # This member reaches only the clients.
        self.cut_off: str | None = None
        # This member gets the new connections to the shared address.
        self.backend = "a"
        self.backends_by_port: dict[bytes, str] = {}

        # `ip netns` keeps its names in /run.
        self.mount("--types=tmpfs", "tmpfs", "/run")
        hosts = sandbox.directory / "hosts"
        lines = [f"{address} {name}\n{address} {ALL_MEMBERS_NAME}\n" for name, address in MEMBERS.items()]
        hosts.write_text(f"127.0.0.1 localhost\n{SHARED_ADDRESS} {SHARED_NAME}\n" + "".join(lines))
        self.mount("--bind", str(hosts), "/etc/hosts")
        self.devices = {host: self.add_host(host) for host in ADDRESSES}

        self.ending = threading.Event()
        router = threading.Thread(target=self.forward)
        router.start()
        sandbox.callback(router.join)
        sandbox.callback(self.ending.set)

    def mount(self, option: str, source: str, target: str) -> None:
        self.sandbox.check("mount", option, source, target)
        self.sandbox.callback(self.sandbox.check, "umount", "--lazy", target)

    def add_host(self, host: str) -> int:
        """Returns the file descriptor of the host's TUN device."""
        link = f"tun-{host}"
        device = os.open("/dev/net/tun", os.O_RDWR)
        self.sandbox.callback(os.close, device)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", link.encode(), IFF_TUN_WITHOUT_PACKET_INFO))
        ip = ["ip"]
        if host in MEMBERS:
            self.sandbox.check("ip", "netns", "add", host)
            self.sandbox.check("ip", "link", "set", link, "netns", host)
            ip += ["-netns", host]
            self.sandbox.check(*ip, "address", "add", SHARED_ADDRESS, "dev", "lo")
        self.sandbox.check(*ip, "address", "add", f"{ADDRESSES[host]}/24", "dev", link)
        for name in ("lo", link):
            self.sandbox.check(*ip, "link", "set", name, "up")
        return device

    def forward(self) -> None:
        senders = {device: host for host, device in self.devices.items()}
        in_flight: deque[tuple[float, str, bytes]] = deque()
        while not self.ending.is_set():
            timeout = max(in_flight[0][0] - time.monotonic(), 0) if in_flight else IDLE_SECONDS
            for device in select.select(senders, [], [], timeout)[0]:
                packet = os.read(device, PACKET_BYTES_MAX)
                if receiver := self.route(senders[device], packet):
                    in_flight.append((time.monotonic() + self.delay_seconds, receiver, packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, receiver, packet = in_flight.popleft()
                os.write(self.devices[receiver], packet)

    def route(self, sender: str, packet: bytes) -> str | None:
        """Returns the host that receives a packet, or None to drop the packet."""
        if packet[0] != IPV4_WITHOUT_OPTIONS or packet[9] != socket.IPPROTO_TCP:
            return None
        destination = socket.inet_ntoa(packet[16:20])
        if destination == SHARED_ADDRESS:
            source_port = packet[20:22]
            if packet[33] & TCP_SYN:
                self.backends_by_port[source_port] = self.backend
            return self.backends_by_port.get(source_port)
        receiver = HOSTS.get(destination)
        ends = (sender, receiver)
        return None if self.cut_off in ends and CLIENTS not in ends else receiver
