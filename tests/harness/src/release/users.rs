//! Reads the users and roles of a fixture back as text.

use std::fmt::Write as _;

use quorate_proto::etcdserverpb as pb;

use crate::login::{Login, verdict};

/// Returns the state of auth, each user with its roles, and each role with its permissions.
///
/// The fixtures contain this text, so its form must not change.
pub(super) fn describe(root: &Login, url: &str) -> anyhow::Result<String> {
    let mut text = String::new();
    let status: pb::AuthStatusResponse = root.call("Auth/AuthStatus", ())?;
    writeln!(text, "auth enabled {}, revision {}", status.enabled, status.auth_revision)?;
    for name in root.call::<pb::AuthUserListResponse>("Auth/UserList", ())?.users {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let user: pb::AuthUserGetResponse = root.call("Auth/UserGet", request)?;
        // The login checks the stored password hash, and the reads check that the permissions apply.
        let login = Login::of(&name, url)?;
        let read = |key: &'static str| {
            verdict(
                login.send("KV/Range", pb::RangeRequest { key: key.into(), ..Default::default() }),
            )
        };
        writeln!(
            text,
            "user {name}: {:?}, shop/a {}, key/0 {}",
            user.roles,
            read("shop/a"),
            read("key/0")
        )?;
    }
    for role in root.call::<pb::AuthRoleListResponse>("Auth/RoleList", ())?.roles {
        writeln!(text, "role {role}")?;
        let found: pb::AuthRoleGetResponse =
            root.call("Auth/RoleGet", pb::AuthRoleGetRequest { role })?;
        for permission in found.perm {
            let (key, end) = (permission.key.escape_ascii(), permission.range_end.escape_ascii());
            writeln!(text, "permission {} from {key} to {end}", permission.perm_type)?;
        }
    }
    Ok(text)
}
