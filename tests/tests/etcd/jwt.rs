//! Quorate and etcd accept each other's JSON Web Tokens, with each method and each form of key from `openssl`.

use std::process::Command;

use anyhow::{Context as _, ensure};
use quorate_harness::load::connect;
use quorate_harness::process::{Program, Server, locate, run_to_end};
use quorate_harness::tool::{COMMAND_DEADLINE, Tool};
use quorate_proto::etcdserverpb::AuthenticateRequest;
use quorate_proto::etcdserverpb::auth_client::AuthClient;

use super::{Outcome, etcd, quorate, runtime};

const OPENSSL: [&str; 12] = [
    "rand -base64 -out secret 32",
    "genpkey -algorithm RSA -out rsa",
    "rsa -in rsa -traditional -out rsa.pkcs1",
    "rsa -in rsa -pubout -out rsa.pub",
    "rsa -in rsa -RSAPublicKey_out -out rsa.pkcs1.pub",
    "req -x509 -key rsa -subj /CN=jwt -out rsa.crt",
    "ecparam -genkey -noout -name prime256v1 -out p256",
    "req -x509 -key p256 -subj /CN=jwt -out p256.crt",
    "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out p384",
    "ecparam -genkey -noout -name secp521r1 -out p521",
    "genpkey -algorithm ed25519 -out ed",
    "pkey -in ed -pubout -out ed.pub",
];
const OPTIONS: [&str; 13] = [
    "HS256,priv-key=secret",
    "HS384,priv-key=secret",
    "HS512,priv-key=secret",
    "RS256,priv-key=rsa.pkcs1,pub-key=rsa.crt",
    "RS384,priv-key=rsa,pub-key=rsa.pub",
    "RS512,priv-key=rsa,pub-key=rsa.pkcs1.pub",
    "PS256,priv-key=rsa",
    "PS384,priv-key=rsa",
    "PS512,priv-key=rsa",
    "ES256,priv-key=p256,pub-key=p256.crt",
    "ES384,priv-key=p384",
    "ES512,priv-key=p521",
    "EdDSA,priv-key=ed,pub-key=ed.pub",
];

#[test]
fn tokens_pass_in_both_directions() -> Outcome {
    let keys = tempfile::tempdir()?;
    for line in OPENSSL {
        let mut command = Command::new(locate::required("openssl")?);
        let ended = run_to_end(command.current_dir(&keys).args(line.split(' ')), COMMAND_DEADLINE)?;
        ensure!(ended.code == Some(0), "{line}: {ended:?}");
    }
    let start = |program, options: &str| {
        start_with_root(
            program,
            &options.replace("key=", &format!("key={}/", keys.path().display())),
        )
    };
    let mut last_token = "none".to_owned();
    for options in OPTIONS {
        let (theirs, ours) = (start(etcd()?, options)?, start(quorate(), options)?);
        ensure!(!accepts(&ours, &last_token)?, "{options} accepts a token of another method");
        last_token = log_in(&theirs)?;
        ensure!(accepts(&ours, &last_token)?, "{options}: Quorate refuses etcd's token");
        ensure!(accepts(&theirs, &log_in(&ours)?)?, "{options}: etcd refuses Quorate's token");
    }
    let verifier = start(quorate(), "EdDSA,pub-key=ed.pub")?;
    ensure!(accepts(&verifier, &last_token)? && log_in(&verifier).is_err());
    Ok(())
}

fn start_with_root(program: Program, options: &str) -> anyhow::Result<Server> {
    let token = format!("--auth-token=jwt,sign-method={options}");
    let quick = ["--bcrypt-cost=4", "--heartbeat-interval=10", "--election-timeout=100"];
    let server = Server::start(&program.with(&quick).with(&[&token])).context(token)?;
    ensure!(succeeds(&server, "user add root:pw")? && succeeds(&server, "auth enable")?);
    Ok(server)
}

fn log_in(server: &Server) -> anyhow::Result<String> {
    runtime()?.block_on(async {
        let request = AuthenticateRequest { name: "root".into(), password: "pw".into() };
        let reply = AuthClient::new(connect(&server.url()).await?).authenticate(request).await?;
        Ok(reply.into_inner().token)
    })
}

fn accepts(server: &Server, token: &str) -> anyhow::Result<bool> {
    succeeds(server, &format!("get a --auth-jwt-token={token}"))
}

fn succeeds(server: &Server, line: &str) -> anyhow::Result<bool> {
    let words: Vec<&str> = ["ctl"].into_iter().chain(line.split(' ')).collect();
    let ended = Tool { path: quorate().path, endpoints: server.url() }.run(&words, "")?;
    print!("{}", ended.errors);
    Ok(ended.code == Some(0))
}
