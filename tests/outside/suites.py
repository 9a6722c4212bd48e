"""Compiles the outside suites from their pinned Go modules, and lists their tests."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("QUORATE_CI_CACHE", Path.home() / ".cache/quorate-ci")).absolute() / "outside"

ETCD_TESTS = "go.etcd.io/etcd/tests/v3"
APISERVER = "k8s.io/apiserver"
KUBERNETES_PACKAGES = ("pkg/storage/etcd3", "pkg/storage/cacher", "pkg/registry/generic/registry")
SUITES = ("common", "robustness", "kubernetes")


@dataclass(frozen=True)
class Test:
    suite: str
    # The last part of the Go package's path, which for etcd's suites equals `suite`.
    package: str
    go_name: str
    # The test binary, with the arguments that all its tests need.
    command: tuple[str, ...]
    # The package's source. Tests read fixtures by paths that are relative to it.
    source: Path

    @property
    def name(self) -> str:
        return f"{self.package}/{self.go_name}"


def go(*arguments: str | Path) -> str:
    # With the settings of `tests/lab/install`, Go reuses the packages that it has compiled for etcd.
    environment = os.environ | {"CGO_ENABLED": "0"}
    done = subprocess.run(["go", *arguments], cwd=HERE, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.strip()


def download(module: str) -> Path:
    """Returns the read-only source of a module, which Go has checked against `go.sum`."""
    go("mod", "download", module)
    return Path(go("list", "-mod=readonly", "-m", "-f", "{{.Dir}}", module))


def copy_writable(source: Path, copy: Path) -> None:
    subprocess.run(["cp", "--recursive", "--no-preserve=mode", source, copy], check=True)


def compile_tests(package: str, into: Path, *flags: str) -> None:
    go("test", "-c", "-mod=readonly", "-trimpath", "-vet=off", "-ldflags=-s -w", *flags, "-o", f"{into}/", package)


def compile_suite(suite: str, into: Path) -> None:
    match suite:
        case "common":
            # Without this tag, the tests would not start a binary.
            compile_tests(f"{ETCD_TESTS}/common", into, "-tags=e2e")
        case "robustness":
            compile_tests(f"{ETCD_TESTS}/robustness", into)
            compile_tests("./scenarios", into)
            go("build", "-mod=readonly", "-buildvcs=false", "-trimpath", "-o", into / "nofail", "./nofail")
        case "kubernetes":
            # Go refuses an overlay for a file in its module cache, so the launcher is replaced in a copy of the module.
            copy = into / "apiserver"
            copy_writable(download(APISERVER), copy)
            shutil.copy(HERE / "testserver/launcher.go", copy / "pkg/storage/etcd3/testserver/test_server.go")
            shutil.copy(HERE / "go.mod", into)
            shutil.copy(HERE / "go.sum", into)
            go("mod", "edit", f"-replace={APISERVER}={copy}", into / "go.mod")
            for package in KUBERNETES_PACKAGES:
                compile_tests(f"{APISERVER}/{package}", into, f"-modfile={into / 'go.mod'}")


def compiled(suite: str) -> Path:
    """Returns the directory with the binaries of a suite. Compiles them if one of their inputs has changed."""
    digest = hashlib.sha256(go("version").encode())
    for path in [HERE / "go.mod", HERE / "go.sum", Path(__file__), *sorted(HERE.rglob("*.go"))]:
        digest.update(path.read_bytes())
    directory = CACHE / f"{suite}-{digest.hexdigest()[:12]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        # Another run may be compiling the same suite.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "complete").exists():
            print(f"compiling the suite {suite}; the first time takes minutes", file=sys.stderr)
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            compile_suite(suite, directory)
            (directory / "complete").touch()
    return directory


def printed_names(*command: str) -> list[str]:
    # The scenarios depend on variables, so they are listed in an environment as empty as that of the tests.
    environment = {"PATH": os.environ["PATH"]}
    output = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    return [line for line in output.splitlines() if line.startswith("Test")]


def tests_of(suite: str, binaries: Path) -> list[Test]:
    """Lists all tests of a suite. `binaries` holds `etcdctl`, `etcdutl`, and the server under the name `etcd`."""
    built = compiled(suite)
    command: tuple[str, ...]
    if suite == "kubernetes":
        tests = []
        for package in map(Path, KUBERNETES_PACKAGES):
            command = (f"{built}/{package.name}.test",)
            for name in printed_names(*command, "-test.list=."):
                tests.append(Test(suite, package.name, name, command, built / "apiserver" / package))
        return tests

    bin_dir = f"-bin-dir={binaries}"
    if suite == "common":
        command = (f"{built}/common.test", bin_dir)
        names = printed_names(*command, "-test.list=.")
    else:
        command = (f"{built}/nofail", f"{built}/robustness.test", bin_dir)
        names = printed_names(f"{built}/scenarios.test", bin_dir)
    source = download(ETCD_TESTS) / suite
    return [Test(suite, suite, name, command, source) for name in names]
