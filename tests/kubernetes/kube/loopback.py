"""Members and a `kube-apiserver` as processes on loopback, without nodes or controllers."""

from harness.kubernetes import ApiServer
from harness.members import start_cluster
from harness.processes import Sandbox

WAIT_SECONDS_MAX = 180


class ControlPlane:
    """Starts the members at once. The caller starts `api`."""

    def __init__(self, sandbox: Sandbox, quorate: str, members: int = 1) -> None:
        self.sandbox = sandbox
        self.members = start_cluster(sandbox, quorate, [f"member-{number}" for number in range(members)])
        self.api = ApiServer(sandbox, [member.url for member in self.members])

    def kubectl(self, *arguments: str, text: str = "") -> str:
        return self.sandbox.check("kubectl", *arguments, input=text)

    def ctl(self, *arguments: str) -> str:
        first = self.members[0]
        return self.sandbox.check(first.binary, "ctl", f"--endpoints={first.url}", "--command-timeout=60s", *arguments)
