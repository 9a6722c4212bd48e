//! Judges commands by the permissions at their place in the Raft log, and applies changes of users.
//!
//! The member that takes a write may lag, and the write may wait long for its leader. Only a check in apply ensures
//! that no write takes effect after its permission was revoked.

use std::sync::Arc;

use super::apply::StateMachine;
use super::command::{Command, Request};
use super::flush::Table;
use crate::auth::{Access, AuthError, AuthStore, Author, Change, SharedAuth};
use crate::mvcc::Mutation;

impl StateMachine {
    /// Returns the users and roles for other threads. Later changes appear there too.
    pub fn shared_auth(&self) -> SharedAuth {
        self.shared_auth.clone()
    }

    pub(super) fn set_auth(&mut self, store: AuthStore) {
        self.auth = Arc::new(store);
        self.shared_auth.set(self.auth.clone());
    }

    pub(super) fn change_auth(&mut self, change: &Change) -> Result<(), AuthError> {
        let store = self.auth.after(change)?;
        let revision_before = self.auth.revision();
        for (key, value) in store.records_since(&self.auth) {
            let record = [&key[..], value.as_deref().unwrap_or_default()].concat();
            self.digest.add(Mutation::AuthRecord, &[value.is_some().into()], &record);
            self.mark(Table::Auth, key, value);
        }
        self.set_auth(store);
        let growth = self.auth.revision().wrapping_sub(revision_before).cast_signed();
        self.digest.add(Mutation::AuthRevision, &[growth], &[]);
        Ok(())
    }

    pub(super) fn check_permission(&self, request: &Request) -> Result<(), AuthError> {
        let rights = || self.auth.rights(&request.author);
        match &request.command {
            Command::Put(put) => rights()?.put(put, &self.lessor),
            Command::DeleteRange(delete) => rights()?.delete(delete),
            Command::Txn(txn) => rights()?.txn(txn, &self.lessor),
            Command::LeaseGrant { .. } => rights().map(drop),
            Command::LeaseRevoke { id } => rights()?.lease(Access::Write, *id, &self.lessor),
            // No RPC passes these commands on from a client.
            Command::LeaseExpire(_)
            | Command::LeaseCheckpoint(_)
            | Command::SetAttributes(_)
            | Command::SetClusterVersion(_)
            | Command::Auth(Change::SetTokenKey(_)) => Ok(()),
            // A client's command always has a request ID. So the replica has proposed this one itself.
            Command::Compact { .. } | Command::Alarm(_) if request.id == 0 => Ok(()),
            Command::Compact { .. } | Command::Alarm(_) | Command::Auth(_) => rights()?.root(),
        }
    }

    /// Checks that `author` has `access` to all keys of the leases.
    ///
    /// # Errors
    /// The reason for the client.
    pub fn check_leases(
        &self,
        author: &Author,
        access: Access,
        leases: &[i64],
    ) -> Result<(), AuthError> {
        let rights = self.auth.rights(author)?;
        leases.iter().try_for_each(|lease| rights.lease(access, *lease, &self.lessor))
    }
}
