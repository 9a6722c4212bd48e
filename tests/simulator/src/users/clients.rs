//! An administrator, and the users whose access the administrator ends.
//!
//! Each round has a new user, role and key of one name. The administrator grants access, revokes it in one of five ways,
//! and then puts the key. No write, read or watch event of that user may have the revision of this put, or a later one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;

use quorate_member::api::InProcess;
use quorate_member::runtime::handle::Handle;
use quorate_proto::authpb::{Permission, permission};
use quorate_proto::etcdserverpb::auth_server::Auth as _;
use quorate_proto::etcdserverpb::kv_server::Kv as _;
use quorate_proto::etcdserverpb::*;
use tonic::{Code, Status};

use crate::clients::tasks::Pending;
use crate::clients::{RootToken, with_token};
use crate::invariants::Violation;
use crate::runner::Record;
use quorate_seeds::Rng;

const TIMEOUT_MS: u64 = 1500;
const WRITE: &str = "no write follows a revocation";
const READ: &str = "no read follows a revocation";
const EVENT: &str = "no watch event follows a revocation";

/// The state that the clients share with the scenario.
pub(crate) struct World {
    pub(crate) now_ms: Cell<u64>,
    pub(crate) processes: RefCell<Vec<Option<(Handle, InProcess)>>>,
    /// The last time at which each member has led, by its ID.
    pub(crate) led_ms: RefCell<BTreeMap<u64, u64>>,
    rounds: RefCell<Vec<Rc<Round>>>,
    /// New results of users: the round, the invariant of the access, and its revision.
    results: RefCell<Vec<(Rc<Round>, &'static str, i64)>>,
    rng: RefCell<Rng>,
    root: RootToken,
    /// The leases that puts may name.
    pub(crate) leases: RefCell<Vec<i64>>,
    /// The puts since the scenario has last taken them for its model.
    pub(crate) puts: RefCell<Vec<PutRequest>>,
}

#[derive(Default)]
struct Round {
    name: String,
    token: String,
    /// The revision of a put that began after the revocation was acknowledged.
    closed_at: Cell<Option<i64>>,
    /// The highest revision that the user has reached, with the invariant of that access.
    reached: Cell<(i64, &'static str)>,
}

/// Sends a request to a random member.
macro_rules! call {
    ($world:expr, $token:expr, $service:ident.$method:ident($message:expr)) => {
        $world
            .at_any(async |api| {
                api.$service().$method($crate::clients::with_token($token, $message)).await
            })
            .await
            .map(|reply| reply.into_inner())
    };
}
pub(crate) use call;

impl World {
    pub(crate) fn new(members: usize, root: RootToken, rng: Rng) -> Self {
        let (now_ms, rounds, results) = Default::default();
        Self {
            now_ms,
            processes: RefCell::new(vec![None; members]),
            led_ms: RefCell::default(),
            rounds,
            results,
            rng: RefCell::new(rng),
            root,
            leases: RefCell::default(),
            puts: RefCell::default(),
        }
    }

    pub(crate) fn set_process(&self, at: usize, process: Option<(Handle, InProcess)>) {
        let mut processes = self.processes.borrow_mut();
        let members = processes.len().max(at + 1);
        processes.resize(members, None);
        processes[at] = process;
    }

    pub(crate) fn clients(self: &Rc<Self>) -> Vec<Pending<()>> {
        let users = [WRITE, WRITE, READ, EVENT, EVENT]
            .map(|access| Box::pin(self.clone().user(access)) as _);
        let mut clients: Vec<Pending<()>> = users.into();
        clients.push(Box::pin(self.clone().administer()));
        clients
    }

    pub(crate) fn check(&self, record: &mut Record) -> Result<(), Violation> {
        for (round, invariant, revision) in self.results.take() {
            record.requests += 1;
            record
                .trace
                .line(format_args!("{} reaches revision {revision} ({invariant})", round.name));
            round.reached.set(round.reached.get().max((revision, invariant)));
        }
        for round in &*self.rounds.borrow() {
            let (revision, invariant) = round.reached.get();
            if let Some(closed_at) =
                round.closed_at.get().filter(|closed_at| revision >= *closed_at)
            {
                let text = format!(
                    "{} lost access before revision {closed_at}, and reached {revision}",
                    round.name
                );
                return Err(Violation::new(invariant, text));
            }
        }
        Ok(())
    }

    /// Ends once each member has served a write and a linearizable read of `root`.
    pub(super) async fn probe(self: Rc<Self>) {
        let members = self.processes.borrow().len();
        for at in 0..members {
            while self.within(TIMEOUT_MS, self.write_and_read(at)).await.flatten().is_none() {
                self.pause(100).await;
            }
        }
    }

    async fn write_and_read(&self, at: usize) -> Option<()> {
        let root = self.root.get()?;
        let (_, api) = self.processes.borrow()[at].clone()?;
        let put = PutRequest { key: "probe".into(), ..Default::default() };
        api.kv().put(with_token(root, put)).await.ok()?;
        let range = RangeRequest { key: "probe".into(), ..Default::default() };
        api.kv().range(with_token(root, range)).await.ok().map(drop)
    }

    pub(crate) fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    /// Returns `None` after `timeout_ms`. The scenario polls clients without being woken.
    pub(crate) async fn within<T>(
        &self,
        timeout_ms: u64,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let (end_ms, mut future) = (self.now_ms.get() + timeout_ms, pin!(future));
        poll_fn(|cx| {
            if self.now_ms.get() > end_ms {
                Poll::Ready(None)
            } else {
                future.as_mut().poll(cx).map(Some)
            }
        })
        .await
    }

    pub(crate) async fn pause(&self, ms_max: u64) {
        self.within(self.below(ms_max), std::future::pending::<()>()).await;
    }

    pub(crate) async fn any_process(&self) -> (Handle, InProcess) {
        loop {
            self.pause(1).await;
            if let Some(process) = self.rng.borrow_mut().pick(&self.processes.borrow()) {
                return process.clone();
            }
        }
    }

    pub(crate) async fn at_any<T>(
        &self,
        call: impl AsyncFnOnce(InProcess) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let reply = self.within(TIMEOUT_MS, call(self.any_process().await.1)).await;
        reply.unwrap_or_else(|| Err(Status::deadline_exceeded("the client gave up")))
    }

    /// Lets each started member serve once it has caught up, as the server does.
    pub(super) async fn open_members(self: Rc<Self>) {
        loop {
            let (handle, _) = self.any_process().await;
            let ready = &handle.status().ready;
            if !ready.load(Relaxed)
                && self.within(TIMEOUT_MS, handle.linearize()).await == Some(Ok(()))
            {
                ready.store(true, Relaxed);
            }
        }
    }

    async fn put(&self, token: &str, key: &str) -> Result<i64, Status> {
        let lease = self.leases.borrow().get(self.below(4) as usize).copied().unwrap_or(0);
        let value = self.below(u64::MAX).to_string().into();
        let put = PutRequest { key: key.to_owned().into(), value, lease, ..Default::default() };
        self.puts.borrow_mut().push(put.clone());
        Ok(call!(self, token, kv.put(put))?.header.unwrap_or_default().revision)
    }

    async fn log_in(&self, name: &str) -> Result<String, Status> {
        let login = AuthenticateRequest { name: name.into(), password: name.into() };
        Ok(call!(self, "", auth.authenticate(login))?.token)
    }

    /// Adds a user with the role of the same name. Tries the second step even if the first one fails.
    async fn add_user(&self, root: &str, name: &str) -> Result<(), Status> {
        let user =
            AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
        let grant = AuthUserGrantRoleRequest { user: name.into(), role: name.into() };
        call!(self, root, auth.user_add(user))
            .and(call!(self, root, auth.user_grant_role(grant)))
            .map(drop)
    }

    async fn administer(self: Rc<Self>) {
        let root = loop {
            self.pause(500).await;
            let _ = self.add_user("", "root").await;
            let _ = call!(self, "", auth.auth_enable(AuthEnableRequest {}));
            if let Ok(token) = self.log_in("root").await {
                break token;
            }
        };
        let root = self.root.get_or_init(|| root);
        for number in 0..u64::MAX {
            // A failed grant may still be applied after a revocation, so its round is given up.
            let _ = self.round(root, format!("u{number}")).await;
        }
    }

    async fn round(&self, root: &str, name: String) -> Result<(), Status> {
        call!(self, root, auth.role_add(AuthRoleAddRequest { name: name.clone() }))?;
        let (perm_type, key) = (permission::Type::Readwrite.into(), name.clone().into());
        let perm = Some(Permission { perm_type, key, ..Default::default() });
        let grant = AuthRoleGrantPermissionRequest { name: name.clone(), perm };
        call!(self, root, auth.role_grant_permission(grant))?;
        self.add_user(root, &name).await?;
        let round = Rc::new(Round { token: self.log_in(&name).await?, name, ..Round::default() });
        self.rounds.borrow_mut().push(round.clone());
        self.pause(600).await;
        let way = self.below(5);
        while self
            .revoke(root, round.name.clone(), way)
            .await
            .is_err_and(|status| !is_revoked_already(&status))
        {}
        round.closed_at.set(Some(self.put(root, &round.name).await?));
        Ok(())
    }

    async fn revoke(&self, root: &str, name: String, way: u64) -> Result<(), Status> {
        let role = name.clone();
        match way {
            0 => call!(self, root, auth.user_delete(AuthUserDeleteRequest { name })).map(drop),
            1 => call!(self, root, auth.role_delete(AuthRoleDeleteRequest { role })).map(drop),
            2 => call!(self, root, auth.user_revoke_role(AuthUserRevokeRoleRequest { name, role }))
                .map(drop),
            3 => {
                let change = AuthUserChangePasswordRequest {
                    name,
                    password: "new".into(),
                    ..Default::default()
                };
                call!(self, root, auth.user_change_password(change)).map(drop)
            }
            _ => {
                let revoke = AuthRoleRevokePermissionRequest {
                    role,
                    key: name.into(),
                    ..Default::default()
                };
                call!(self, root, auth.role_revoke_permission(revoke)).map(drop)
            }
        }
    }

    /// Tries one kind of access again and again, as the user of the newest round.
    async fn user(self: Rc<Self>, access: &'static str) {
        loop {
            self.pause(60).await;
            let Some(round) = self.rounds.borrow().last().cloned() else { continue };
            // Most failures are denials.
            let _ = self.access(&round, access).await;
        }
    }

    async fn access(&self, round: &Rc<Round>, access: &'static str) -> Result<(), Status> {
        let reach = |revision| self.results.borrow_mut().push((round.clone(), access, revision));
        let (token, key) = (&round.token, round.name.clone().into());
        match access {
            WRITE => reach(self.put(token, &round.name).await?),
            READ => {
                let range =
                    RangeRequest { key, serializable: self.below(2) == 0, ..Default::default() };
                reach(call!(self, token, kv.range(range))?.header.unwrap_or_default().revision);
            }
            _ => {
                let create = WatchCreateRequest {
                    key,
                    start_revision: self.below(2).cast_signed(),
                    ..Default::default()
                };
                let mut watch = self.any_process().await.1.watch(with_token(token, create));
                while let Some(Ok(Some((_, event)))) = self.within(TIMEOUT_MS, watch.next()).await {
                    reach(event.kv.unwrap_or_default().mod_revision);
                }
            }
        }
        Ok(())
    }
}

/// Returns whether an earlier attempt has succeeded. A learner refuses with the same code, but has revoked nothing.
fn is_revoked_already(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && !status.message().ends_with("for learner")
}
