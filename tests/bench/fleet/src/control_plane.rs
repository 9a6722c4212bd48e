//! Runs etcd and `kube-apiserver` in a network namespace of their own, with the CRDs and the chart's RBAC rules.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use quorate_harness::process::api_server::{Additions, ApiServer};
use quorate_harness::process::{Program, Server, tls};
use quorate_transport::KeyFiles;
use serde_json::json;

use crate::wait_until;

pub(crate) const OPERATOR_NAMESPACE: &str = "quorate-system";
/// The tokens are valid only inside the network namespace.
pub(crate) const OPERATOR_TOKEN: &str = "operator";
/// Names the network namespace that this program has left.
const OUTER_NETWORK: &str = "QUORATE_FLEET_OUTER_NETWORK";
const START_TIMEOUT: Duration = Duration::from_secs(120);
const API_SERVER_FLAGS: [&str; 2] = [
    // No controller creates ServiceAccounts or removes finalizers.
    "--disable-admission-plugins=ServiceAccount,StorageObjectInUseProtection",
    "--enable-garbage-collector=false",
];

/// Restarts this program in a new network namespace, unless it runs there already.
///
/// The ports of members are fixed, and the packet filter must affect no other program.
pub(crate) fn isolate_network() -> anyhow::Result<()> {
    let current = std::fs::read_link("/proc/self/ns/net")?;
    if std::env::var_os(OUTER_NETWORK).is_some_and(|outer| outer != current) {
        return run(Command::new("ip").args(["link", "set", "lo", "up"])).map(drop);
    }
    let mut command = Command::new("unshare");
    command.arg("--net").arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    Err(command.env(OUTER_NETWORK, current).exec()).context("cannot run unshare")
}

/// Runs a command to its end, and returns its output.
pub(crate) fn run(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {errors}");
    Ok(String::from_utf8(output.stdout)?)
}

/// A child process. Dropping the value kills the process.
pub(crate) struct Process(pub(crate) Child);

impl Process {
    pub(crate) fn spawn(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(Self(command.spawn().with_context(|| format!("cannot run {command:?}"))?))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if the process has exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) struct ControlPlane {
    tools: PathBuf,
    directory: PathBuf,
    /// Gets the logs of both servers when they stop.
    logs: PathBuf,
    api_server: ApiServer,
    etcd: Server,
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        for (name, log) in
            [("etcd.log", self.etcd.log()), ("kube-apiserver.log", self.api_server.log())]
        {
            if let Err(error) = std::fs::write(self.logs.join(name), log) {
                eprintln!("cannot write {name} to {}: {error}", self.logs.display());
            }
        }
    }
}

impl ControlPlane {
    /// Starts both servers, and installs the CRDs and the RBAC rules. `directory` gets the kubeconfigs.
    pub(crate) async fn start(directory: &Path, logs: &Path) -> anyhow::Result<Self> {
        let mut install = Command::new("tests/lab/install");
        let tools = PathBuf::from(run(install.args(["etcd", "kubernetes", "helm"]))?.trim());
        std::fs::write(directory.join("ca.crt"), &tls::CA.cert_pem)?;

        // Fewer garbage collections leave more CPU time to the operator.
        let program = Program::etcd(tools.join("etcd"))
            .wrapped(["env", "--ignore-environment", "GOGC=400"].map(str::to_owned).into())
            .with(&["--unsafe-no-fsync", "--quota-backend-bytes=8000000000"]);
        let etcd = Server::start(&program)?;
        let account = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:quorate-operator");
        let additions = Additions {
            flags: &API_SERVER_FLAGS,
            variables: &[("GOGC", "400"), ("GOMEMLIMIT", "8GiB")],
            tokens: &format!("{OPERATOR_TOKEN},{account},2,system:serviceaccounts\n"),
        };
        let api_server =
            ApiServer::spawn_with(&tools.join("kube-apiserver"), &[etcd.url()], &additions)?;

        let mut this = Self {
            tools,
            directory: directory.to_owned(),
            logs: logs.to_owned(),
            api_server,
            etcd,
        };
        this.api_server.wait_ready().await?;
        this.install().await?;
        Ok(this)
    }

    async fn install(&self) -> anyhow::Result<()> {
        let mut helm = tool(&self.tools.join("helm"), &self.directory);
        helm.args(["template", "quorate-operator", "--show-only=templates/rbac.yaml"]);
        helm.arg(std::path::absolute("charts/quorate-operator")?);
        let rules = run(helm.args(["--namespace", OPERATOR_NAMESPACE]))?;
        std::fs::write(self.directory.join("rbac.yaml"), rules)?;

        let kubeconfig = self.admin_kubeconfig()?;
        let kubectl = |args: &[&str]| {
            let mut kubectl = tool(&self.tools.join("kubectl"), &self.directory);
            run(kubectl.env("KUBECONFIG", &kubeconfig).args(args)).map(drop)
        };
        let crds = std::path::absolute("crds")?.display().to_string();
        kubectl(&["create", "namespace", OPERATOR_NAMESPACE])?;
        kubectl(&["create", "--validate=false", "-f", "rbac.yaml", "-f", &crds])?;
        // `kubectl wait` fails at once while a CRD has no conditions yet.
        let wait = ["wait", "--for=condition=Established", "--all", "crd"];
        wait_until("the CRDs", START_TIMEOUT, async || kubectl(&wait).is_ok()).await.map(drop)
    }

    /// Returns the certificate for 127.0.0.1 that each kubeconfig trusts.
    pub(crate) fn key_files(&self) -> KeyFiles {
        self.api_server.key_files()
    }

    /// Writes the kubeconfig for a token, and returns its path.
    pub(crate) fn kubeconfig(&self, url: &str, token: &str) -> anyhow::Result<PathBuf> {
        let cluster =
            json!({"server": url, "certificate-authority": self.directory.join("ca.crt")});
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "fleet",
            "contexts": [{"name": "fleet", "context": {"cluster": "fleet", "user": "fleet"}}],
            "clusters": [{"name": "fleet", "cluster": cluster}],
            "users": [{"name": "fleet", "user": {"token": token}}],
        });
        let path = self.directory.join(format!("{token}.kubeconfig"));
        std::fs::write(&path, config.to_string())?;
        Ok(path)
    }

    fn admin_kubeconfig(&self) -> anyhow::Result<PathBuf> {
        self.kubeconfig(&self.api_server.url(), self.api_server.token())
    }

    pub(crate) async fn admin(&self) -> anyhow::Result<Client> {
        Ok(Client::try_from(self.config().await?)?)
    }

    /// Returns a client that adds neither credentials nor retries to a request.
    pub(crate) async fn forwarder(&self) -> anyhow::Result<Client> {
        let mut config = self.config().await?;
        config.auth_info = Default::default();
        config.default_retry = false;
        Ok(Client::try_from(config)?)
    }

    async fn config(&self) -> anyhow::Result<Config> {
        let file = Kubeconfig::read_from(self.admin_kubeconfig()?)?;
        let mut config =
            Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
        config.proxy_url = None;
        // A watch may be silent for a long time.
        config.read_timeout = None;
        Ok(config)
    }
}

/// Returns a command that takes no proxy, kubeconfig or other setting from the caller's environment.
pub(crate) fn tool(binary: &Path, directory: &Path) -> Command {
    let mut command = Command::new(binary);
    command.env_clear().env("HOME", directory).current_dir(directory);
    command
}
