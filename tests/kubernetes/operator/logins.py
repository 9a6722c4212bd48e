"""The scenario of suite.py for a QuorateUser with a name and a password."""

import contextlib

import pki
from kube import Failure, apply, check, events, get, kubectl, until
from security import AUTH, DENIED, OPERATOR, TLS, ctl, manifest, refused

NAME = "named"
SECRET = "named-password"
PASSWORDS = ["first-l0gin-s3cret", "second-l0gin-s3cret"]
WRONG = "authentication failed"


def declare(name, username):
    login = {"username": username, "passwordSecretRef": {"name": SECRET}}
    permissions = [{"prefix": f"{name}/", "access": "ReadWrite"}]
    apply(manifest("QuorateUser", name, NAME, secretName=name, login=login, permissions=permissions))


def reports(name, reason):
    """Waits until the status describes the newest spec with this reason."""

    def holds():
        found = get("qu", name)
        # A new object has no status yet.
        ready = (found.get("status", {}).get("conditions") or [{}])[0]
        if (ready.get("observedGeneration"), ready.get("reason")) != (found["metadata"]["generation"], reason):
            raise Failure(f"it reports {ready}")
        return True

    until(60, f"{name} reports {reason}", holds)


def nudge(name, value):
    """Starts a reconcile. The operator may not watch Secrets, and would notice a change only within a minute or two."""
    kubectl("annotate", "qu", name, "--overwrite", f"nudge={value}")


class LoginScenarios:
    def password_users(self):
        """A login follows its Secret, takes over no user, and ends with its object. No log or status has its password."""
        refused("cannot be root", declare, "gateway", "root")
        pki.write(SECRET, {"password": PASSWORDS[0]})
        with contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "secret", SECRET)
            undo.callback(kubectl, "delete", "qu", "gateway", "rival", "--ignore-not-found")
            undo.enter_context(self.cluster(NAME, replicas=1, tls=TLS | {"clientAuth": "Optional"}, auth=AUTH))
            anonymous = undo.enter_context(self.client(NAME, {"ca.crt": pki.read(f"{NAME}-client")["ca.crt"]}))
            first, second = (f"--user=apisix:{password}" for password in PASSWORDS)

            # The Secret must opt in.
            declare("gateway", "apisix")
            reports("gateway", "PasswordProblem")
            check("apisix" not in ctl(NAME, "user", "list").split(), "the Secret was used without its annotation")
            kubectl("annotate", "secret", SECRET, "quorate.io/password-for=gateway,rival")
            nudge("gateway", 1)
            reports("gateway", "PermissionsApplied")
            until(30, "the login works", lambda: anonymous(first, "put", "gateway/a", "1"))
            refused(DENIED, anonymous, first, "get", "rival/a")

            # Neither a person's user nor the login of another object is taken over.
            ctl(NAME, "user", "add", "alice:her-own")
            for username in ["alice", "apisix"]:
                declare("rival", username)
                reports("rival", "NameTaken")
            refused(DENIED, anonymous, "--user=alice:her-own", "get", "rival/a")

            pki.write(SECRET, {"password": PASSWORDS[1]})
            nudge("gateway", 2)
            until(60, "the new password works", lambda: anonymous(second, "put", "gateway/a", "2"))
            refused(WRONG, anonymous, first, "get", "gateway/a")

            shown = kubectl("logs", f"{NAME}-0") + kubectl("logs", "--tail=-1", "-l", OPERATOR)
            shown += str([events(NAME), get("qc", NAME), get("qu", "gateway"), get("qu", "rival")])
            check(not any(password in shown for password in PASSWORDS), "a password is shown")

            # The name passes to the waiting object without the former permissions, and ends with that object.
            kubectl("delete", "qu", "gateway")
            reports("rival", "PermissionsApplied")
            anonymous(second, "put", "rival/a", "1")
            refused(DENIED, anonymous, second, "get", "gateway/a")
            kubectl("delete", "qu", "rival")
            until(60, "only root has a role", lambda: ctl(NAME, "role", "list").split() == ["root"])
            check(ctl(NAME, "user", "list").split() == ["alice", "root"], "a login is left, or a person's user is gone")
