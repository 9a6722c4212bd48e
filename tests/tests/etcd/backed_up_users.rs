//! Snapshots carry users from etcd to Quorate and back.

use std::process::Command;

use quorate_harness::blocking::succeed;
use quorate_harness::login::{Login, password, verdict};
use quorate_harness::process::{Program, Server};

use super::{Outcome, etcd, quorate};

/// Saves a snapshot of `from`, restores it with `tool`, and starts `program` on the result.
fn moved(from: &Server, tool: &str, program: &Program) -> anyhow::Result<Server> {
    let file = from.folder().join("snapshot.db");
    let login =
        [format!("--endpoints={}", from.url()), format!("--user=root:{}", password("root"))];
    succeed(Command::new("etcdctl").args(login).args(["snapshot", "save"]).arg(&file))?;
    Server::start_on(program, |data_dir, ports| {
        let peer = ports.peer_url();
        let member = [
            format!("--initial-cluster=default={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
        ];
        succeed(
            Command::new(tool)
                .args(["snapshot", "restore"])
                .arg(&file)
                .arg("--data-dir")
                .arg(data_dir)
                .args(member),
        )
        .map(drop)
    })
}

#[test]
fn logins_and_permissions_survive_both_directions() -> Outcome {
    let check = |server: &Server, user: &str| {
        let (login, own) = (Login::of(user, &server.url())?, format!("{user}/a"));
        assert_eq!(
            [&*own, "other"].map(|key| verdict(login.put(key, ""))),
            ["ok", "permission denied"]
        );
        anyhow::Ok(login)
    };
    let ours = env!("CARGO_BIN_EXE_tested-quorate");
    let first = Server::start(&etcd()?)?;
    Login::secure(&first.url())?;
    let second = moved(&first, ours, &quorate())?;
    let shop = check(&second, "shop")?;
    Login::of("root", &second.url())?.add_user("later")?;
    let third = moved(&second, "etcdutl", &etcd()?)?;
    check(&third, "shop")?;
    check(&third, "later")?;

    // A snapshot lacks the key of the tokens.
    let copy = moved(&second, ours, &quorate())?;
    assert_eq!(verdict(shop.at(&copy.url())?.put("shop/a", "")), "invalid auth token");

    Login::of("root", &copy.url())?.send("Auth/AuthDisable", ())?;
    let disabled = moved(&copy, ours, &quorate())?;
    Login::anonymous(&disabled.url())?.send("Auth/AuthEnable", ())?;
    check(&disabled, "later").map(drop)
}
