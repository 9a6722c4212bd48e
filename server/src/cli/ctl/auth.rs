//! `auth`, `user` and `role`: turn authentication on and off, and manage users and their permissions.

use bytes::Bytes;
use clap::{Args, Subcommand};
use prost::Message as _;
use quorate_member::config::KeyMistake;
use quorate_proto::authpb::permission::Type;
use quorate_proto::authpb::{Permission, UserAddOptions};
use quorate_proto::etcdserverpb::{self as pb, ResponseHeader};

use super::client::Client;
use super::kv::{NO_END, prefix_range, range_of};
use crate::cli::common::encode::{Json, quote};
use crate::cli::common::failure::{Failure, warn};
use crate::cli::common::flags::{ArgForms as _, CommandForms as _, Words};
use crate::cli::common::output::{self, Format, Reply, Text, WITHOUT_FIELDS};
use crate::cli::common::password;

const ROOT: &str = "root";
const NO_ROOT_ROLE: &str = "etcdserver: root user does not have root role";
const ROLE_EXISTS: &str = "etcdserver: role name already exists";

/// Sends a request to the Auth service by [`Client::call`] or [`Client::call_once`].
macro_rules! send {
    ($client:ident.$call:ident, $method:ident, $request:expr) => {{
        let request = $request;
        let action = stringify!($method).replace('_', " ");
        $client
            .$call(&action, async |member| member.auth().$method(Clone::clone(&request)).await)
            .await
    }};
}

/// Turns authentication on and off
#[derive(Subcommand)]
pub(super) enum AuthCommand {
    /// Demands a user for each request. The user root must exist
    #[command(operands(""))]
    Enable(Words),
    /// Allows every client everything
    #[command(operands(""))]
    Disable(Words),
    /// Tells whether authentication is on
    #[command(operands(""))]
    Status(Words),
}

/// Lists and changes users
#[derive(Subcommand)]
pub(super) enum UserCommand {
    Add(AddUserArgs),
    /// Deletes a user
    #[command(operands("USER"))]
    Delete(Words),
    Get(GetUserArgs),
    /// Lists the users
    #[command(operands(""))]
    List(Words),
    Passwd(PasswdArgs),
    /// Grants a role to a user
    #[command(operands("USER ROLE"))]
    GrantRole(Words),
    /// Revokes a role from a user
    #[command(operands("USER ROLE"))]
    RevokeRole(Words),
}

/// Adds a user
#[derive(Args)]
#[group(skip)]
#[command(operands("USER[:PASSWORD]"))]
pub(super) struct AddUserArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    #[command(flatten)]
    prompt: PasswordPrompt,
    /// Password of the new user
    #[arg(long, text(""))]
    new_user_password: String,
    /// Identify the user by its client certificate only
    #[arg(long, switch())]
    no_password: bool,
}

/// Prints the roles of a user
#[derive(Args)]
#[group(skip)]
#[command(operands("USER"))]
pub(super) struct GetUserArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Print the permissions of each role
    #[arg(long, switch())]
    detail: bool,
}

/// Changes the password of a user
#[derive(Args)]
#[group(skip)]
#[command(operands("USER"))]
pub(super) struct PasswdArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    #[command(flatten)]
    prompt: PasswordPrompt,
}

#[derive(Args)]
#[group(skip)]
struct PasswordPrompt {
    /// If false, read the password once, without a prompt
    #[arg(long, switch(), default_value = "true")]
    interactive: bool,
}

/// Lists and changes roles and their permissions
#[derive(Subcommand)]
pub(super) enum RoleCommand {
    /// Adds a role
    #[command(operands("ROLE"))]
    Add(Words),
    /// Deletes a role, and revokes it from all users
    #[command(operands("ROLE"))]
    Delete(Words),
    /// Prints the permissions of a role
    #[command(operands("ROLE"))]
    Get(Words),
    /// Lists the roles
    #[command(operands(""))]
    List(Words),
    /// Grants access to a key or a range
    #[command(operands("ROLE read|write|readwrite KEY [RANGE_END]"))]
    GrantPermission(PermissionArgs),
    /// Revokes a permission
    #[command(operands("ROLE KEY [RANGE_END]"))]
    RevokePermission(PermissionArgs),
}

#[derive(Args)]
#[group(skip)]
pub(super) struct PermissionArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// All keys that begin with KEY
    #[arg(long, switch())]
    prefix: bool,
    /// All keys from KEY on
    #[arg(long, switch())]
    from_key: bool,
}

pub(super) async fn auth(client: &Client, command: &AuthCommand) -> Result<(), Failure> {
    match command {
        AuthCommand::Enable(args) => {
            let [] = names(&args.words, "auth enable")?;
            enable(client).await?;
            output::write(b"Authentication Enabled\n")
        }
        AuthCommand::Disable(args) => {
            let [] = names(&args.words, "auth disable")?;
            send!(client.call_once, auth_disable, pb::AuthDisableRequest {})?;
            output::write(b"Authentication Disabled\n")
        }
        AuthCommand::Status(args) => {
            let [] = names(&args.words, "auth status")?;
            let output = client.options.output.check::<pb::AuthStatusResponse>()?;
            output.print(&send!(client.call, auth_status, pb::AuthStatusRequest {})?)
        }
    }
}

/// Enables authentication. If the user `root` lacks its role, creates and grants the role first.
async fn enable(client: &Client) -> Result<(), Failure> {
    match send!(client.call_once, auth_enable, pb::AuthEnableRequest {}) {
        Err(failure) if failure.is_caused_by(NO_ROOT_ROLE) => {}
        result => return result.map(drop),
    }
    match send!(client.call_once, role_add, pb::AuthRoleAddRequest { name: ROOT.into() }) {
        Err(failure) if !failure.is_caused_by(ROLE_EXISTS) => return Err(failure),
        _ => {}
    }
    let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
    send!(client.call_once, user_grant_role, grant)?;
    send!(client.call_once, auth_enable, pb::AuthEnableRequest {}).map(drop)
}

pub(super) async fn user(client: &Client, command: &UserCommand) -> Result<(), Failure> {
    let output = client.options.output.check::<Done>()?;
    // As in `etcdctl`, the prompt for a new password precedes the prompt for the login.
    if !matches!(command, UserCommand::Add(_) | UserCommand::Passwd(_)) {
        client.ask_password()?;
    }
    let (line, header) = match command {
        UserCommand::Add(args) => {
            let request = new_user(args)?;
            client.ask_password()?;
            let line = format!("User {} created", request.name);
            (line, send!(client.call_once, user_add, request)?.header)
        }
        UserCommand::Passwd(args) => {
            let [name] = names(&args.words, "user passwd USER")?;
            let password = new_password(&name, &args.prompt)?;
            client.ask_password()?;
            let request =
                pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            let reply = send!(client.call_once, user_change_password, request)?;
            ("Password updated".to_owned(), reply.header)
        }
        UserCommand::Delete(args) => {
            let [name] = names(&args.words, "user delete USER")?;
            let line = format!("User {name} deleted");
            (line, send!(client.call_once, user_delete, pb::AuthUserDeleteRequest { name })?.header)
        }
        UserCommand::GrantRole(args) => {
            let [user, role] = names(&args.words, "user grant-role USER ROLE")?;
            let line = format!("Role {role} is granted to user {user}");
            let request = pb::AuthUserGrantRoleRequest { user, role };
            (line, send!(client.call_once, user_grant_role, request)?.header)
        }
        UserCommand::RevokeRole(args) => {
            let [name, role] = names(&args.words, "user revoke-role USER ROLE")?;
            let line = format!("Role {role} is revoked from user {name}");
            let request = pb::AuthUserRevokeRoleRequest { name, role };
            (line, send!(client.call_once, user_revoke_role, request)?.header)
        }
        UserCommand::Get(args) => return print_user(client, args).await,
        UserCommand::List(args) => {
            let [] = names(&args.words, "user list")?;
            let output = output.check::<pb::AuthUserListResponse>()?;
            return output.print(&send!(client.call, user_list, pb::AuthUserListRequest {})?);
        }
    };
    output.print(&Done { header, line: line.into() })
}

fn new_user(args: &AddUserArgs) -> Result<pb::AuthUserAddRequest, Failure> {
    let [word] = names(&args.words, "user add USER[:PASSWORD]")?;
    let no_password = args.no_password;
    let (name, password) = match (args.new_user_password.as_str(), word.split_once(':')) {
        _ if no_password => (&*word, String::new()),
        ("", Some(("", _))) => {
            return Err(Failure::arguments("the name before the colon is empty"));
        }
        ("", Some((_, ""))) => return Err(Failure::arguments(password::EMPTY)),
        ("", Some((name, password))) => (name, password.to_owned()),
        ("", None) => (&*word, new_password(&word, &args.prompt)?),
        (password, _) => (&*word, password.to_owned()),
    };
    let options = Some(UserAddOptions { no_password });
    Ok(pb::AuthUserAddRequest { name: name.to_owned(), password, options, ..Default::default() })
}

fn new_password(user: &str, prompt: &PasswordPrompt) -> Result<String, Failure> {
    password::ask_new(user, prompt.interactive).map_err(Failure::arguments)
}

async fn print_user(client: &Client, args: &GetUserArgs) -> Result<(), Failure> {
    let [name] = names(&args.words, "user get USER")?;
    let reply = send!(client.call, user_get, pb::AuthUserGetRequest { name: name.clone() })?;
    if !args.detail {
        return client.options.output.check::<User>()?.print(&User { name, reply });
    }
    output::write(format!("User: {name}\n").as_bytes())?;
    for role in reply.roles {
        output::write(b"\n")?;
        print_role(client, role).await?;
    }
    Ok(())
}

pub(super) async fn role(client: &Client, command: &RoleCommand) -> Result<(), Failure> {
    let output = client.options.output.check::<Done>()?;
    let (line, header) = match command {
        RoleCommand::Add(args) => {
            let [name] = names(&args.words, "role add ROLE")?;
            let line = format!("Role {name} created");
            (line, send!(client.call_once, role_add, pb::AuthRoleAddRequest { name })?.header)
        }
        RoleCommand::Delete(args) => {
            let [role] = names(&args.words, "role delete ROLE")?;
            let line = format!("Role {role} deleted");
            (line, send!(client.call_once, role_delete, pb::AuthRoleDeleteRequest { role })?.header)
        }
        RoleCommand::GrantPermission(args) => return output.print(&grant(client, args).await?),
        RoleCommand::RevokePermission(args) => return output.print(&revoke(client, args).await?),
        RoleCommand::Get(args) => {
            let [name] = names(&args.words, "role get ROLE")?;
            return print_role(client, name).await;
        }
        RoleCommand::List(args) => {
            let [] = names(&args.words, "role list")?;
            return output.print(&send!(client.call, role_list, pb::AuthRoleListRequest {})?);
        }
    };
    output.print(&Done { header, line: line.into() })
}

async fn grant(client: &Client, args: &PermissionArgs) -> Result<Done, Failure> {
    let misuse = || usage("role grant-permission ROLE read|write|readwrite KEY [RANGE_END]");
    let [role, access, key, end @ ..] = &args.words[..] else { return Err(misuse()) };
    let access = Type::from_str_name(&name(access)?.to_uppercase()).ok_or_else(misuse)?;
    let (key, range_end) = permission_range(args, key, end.first())?;
    let warning =
        permission_warning(&String::from_utf8_lossy(&key), &String::from_utf8_lossy(&range_end));
    let perm = Some(Permission { perm_type: access.into(), key, range_end });
    let request = pb::AuthRoleGrantPermissionRequest { name: name(role)?, perm };
    let line = format!("Role {} updated", request.name).into();
    let header = send!(client.call_once, role_grant_permission, request)?.header;
    warning.iter().for_each(|warning| warn(warning));
    Ok(Done { header, line })
}

/// Returns a warning if a permission seems to cover other keys than its user means.
fn permission_warning(key: &str, range_end: &str) -> Option<String> {
    let is_single = range_end.is_empty();
    let is_like_prefix = |text: &str| text.ends_with(['/', ':']);
    let (cause, remedy) = match KeyMistake::of(key) {
        Some(KeyMistake::Wildcard) => {
            ("a key has no wildcards", "grant the start of the keys with --prefix")
        }
        Some(KeyMistake::Quotes) => {
            ("the quotes are part of the key", "grant it without the quotes")
        }
        Some(KeyMistake::CarriageReturn) => (
            "the key ends in a carriage return",
            "grant it from a script without Windows line endings",
        ),
        None if is_like_prefix(key) && is_like_prefix(range_end) => {
            return Some(format!(
                "the second key ends a range, so this permission covers every key from {key:?} up to {range_end:?}; if you \
                 meant two prefixes, revoke it with `role revoke-permission`, and grant each one with --prefix"
            ));
        }
        None if is_single && is_like_prefix(key) => {
            ("--prefix is missing", "grant it again with that flag")
        }
        None => return None,
    };
    let covered = if is_single { "only the one key" } else { "a range that begins with exactly" };
    Some(format!(
        "{cause}, so this permission covers {covered} {key:?}; if you meant other keys, revoke it with \
         `role revoke-permission`, and {remedy}"
    ))
}

async fn revoke(client: &Client, args: &PermissionArgs) -> Result<Done, Failure> {
    let [role, start, end @ ..] = &args.words[..] else {
        return Err(usage("role revoke-permission ROLE KEY [RANGE_END]"));
    };
    let (key, range_end) = permission_range(args, start, end.first())?;
    let subject = format!("Permission of {} ", if range_end.is_empty() { "key" } else { "range" });
    let keys = interval(start, &range_end);
    let line = [subject.as_bytes(), &keys, b" is revoked from role ", role].concat();
    let request = pb::AuthRoleRevokePermissionRequest { role: name(role)?, key, range_end };
    Ok(Done { header: send!(client.call_once, role_revoke_permission, request)?.header, line })
}

fn permission_range(
    args: &PermissionArgs,
    key: &Bytes,
    end: Option<&Bytes>,
) -> Result<(Bytes, Bytes), Failure> {
    // `etcdctl` ignores the end after an empty key. The same script must not grant more here.
    let end = end.filter(|_| !key.is_empty()).cloned();
    let (key, end) = range_of(key.clone(), end, args.prefix, args.from_key)?;
    Ok((if key.is_empty() { NO_END } else { key }, end))
}

async fn print_role(client: &Client, name: String) -> Result<(), Failure> {
    let reply = send!(client.call, role_get, pb::AuthRoleGetRequest { role: name.clone() })?;
    client.options.output.check::<Role>()?.print(&Role { name, reply })
}

/// Returns the arguments of a command that takes exactly `N` names.
fn names<const N: usize>(words: &[Bytes], form: &str) -> Result<[String; N], Failure> {
    let names = words.iter().map(name).collect::<Result<Vec<_>, _>>()?;
    names.try_into().map_err(|_| usage(form))
}

fn name(word: &Bytes) -> Result<String, Failure> {
    String::from_utf8(word.to_vec()).map_err(|_| Failure::arguments("a name must be UTF-8"))
}

fn usage(form: &str) -> Failure {
    Failure::arguments(format!("wrong arguments; use `{form}`"))
}

fn interval(key: &[u8], end: &[u8]) -> Vec<u8> {
    match end {
        [] => key.to_vec(),
        [0] => [b"[", key, b", <open ended>"].concat(),
        _ => [b"[", key, b", ", end, b")"].concat(),
    }
}

fn names_json(header: Option<&ResponseHeader>, field: &'static str, names: &[String]) -> Json {
    Json::message([
        ("header", output::header(header)),
        (field, Json::list(names, |name| name.into())),
    ])
}

/// The reply to a change.
struct Done {
    header: Option<ResponseHeader>,
    line: Vec<u8>,
}

struct User {
    name: String,
    reply: pb::AuthUserGetResponse,
}

struct Role {
    name: String,
    reply: pb::AuthRoleGetResponse,
}

impl Reply for Done {
    fn simple(&self, text: &mut Text) {
        text.line(&self.line);
    }

    fn json(&self, _: bool) -> Json {
        Json::message([("header", output::header(self.header.as_ref()))])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
    }

    fn protobuf(&self) -> Vec<u8> {
        // Each reply to a change has only a header.
        pb::AuthUserAddResponse { header: self.header }.encode_to_vec()
    }
}

impl Reply for pb::AuthStatusResponse {
    const FORMATS: &'static [Format] = WITHOUT_FIELDS;

    fn simple(&self, text: &mut Text) {
        text.line(format!("Authentication Status: {}", self.enabled));
        text.line(format!("AuthRevision: {}", self.auth_revision));
    }

    fn json(&self, _: bool) -> Json {
        Json::message([
            ("header", output::header(self.header.as_ref())),
            ("enabled", self.enabled.into()),
            ("authRevision", self.auth_revision.into()),
        ])
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl Reply for User {
    const FORMATS: &'static [Format] = WITHOUT_FIELDS;

    fn simple(&self, text: &mut Text) {
        text.line(format!("User: {}", self.name));
        text.line(
            self.reply.roles.iter().fold("Roles:".to_owned(), |line, role| line + " " + role),
        );
    }

    fn json(&self, _: bool) -> Json {
        names_json(self.reply.header.as_ref(), "roles", &self.reply.roles)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.reply.encode_to_vec()
    }
}

impl Reply for pb::AuthUserListResponse {
    const FORMATS: &'static [Format] = WITHOUT_FIELDS;

    fn simple(&self, text: &mut Text) {
        self.users.iter().for_each(|user| text.line(user));
    }

    fn json(&self, _: bool) -> Json {
        names_json(self.header.as_ref(), "users", &self.users)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl Reply for pb::AuthRoleListResponse {
    fn simple(&self, text: &mut Text) {
        self.roles.iter().for_each(|role| text.line(role));
    }

    fn json(&self, _: bool) -> Json {
        names_json(self.header.as_ref(), "roles", &self.roles)
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.header.as_ref());
        let roles = self.roles.iter().map(|role| quote(role.as_bytes()));
        text.line(roles.fold("\"Roles\" :".to_owned(), |line, role| line + " " + &role));
    }

    fn protobuf(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl Reply for Role {
    fn simple(&self, text: &mut Text) {
        text.line(format!("Role {}", self.name));
        for (title, access) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            text.line(title);
            if self.name == ROOT && self.reply.perm.is_empty() {
                text.line("\t[, <open ended>");
            }
            let granting = [access, Type::Readwrite].map(i32::from);
            let granted = self.reply.perm.iter().filter(|one| granting.contains(&one.perm_type));
            for Permission { key, range_end, .. } in granted {
                let mut line = [b"\t", &interval(key, range_end)[..]].concat();
                if !key.is_empty() && prefix_range(key.clone()).1 == *range_end {
                    line.extend([b" (prefix ", &key[..], b")"].concat());
                }
                text.line(line);
            }
        }
    }

    fn json(&self, _: bool) -> Json {
        let permission = |permission: &Permission| {
            Json::message([
                ("permType", permission.perm_type.into()),
                ("key", Json::bytes(&permission.key)),
                ("range_end", Json::bytes(&permission.range_end)),
            ])
        };
        Json::message([
            ("header", output::header(self.reply.header.as_ref())),
            ("perm", Json::list(&self.reply.perm, permission)),
        ])
    }

    fn fields(&self, text: &mut Text) {
        text.header(self.reply.header.as_ref());
        for permission in &self.reply.perm {
            text.field("PermType", format_args!(" {}", permission.perm_type().as_str_name()));
            text.quoted("Key", &permission.key);
            text.quoted("RangeEnd", &permission.range_end);
        }
    }

    fn protobuf(&self) -> Vec<u8> {
        self.reply.encode_to_vec()
    }
}
